package robustness

import (
	"math"
	"slices"

	"github.com/anishathalye/porcupine"
	"go.etcd.io/etcd/tests/v3/robustness/model"
	"go.etcd.io/etcd/tests/v3/robustness/report"
)

// The nanoseconds that lie between two revisions at least.
const revisionSpacing = 4

// A moment after all calls.
const afterAll = math.MaxInt64 / 2

// narrow returns the reports with shorter calls, or false if their revisions contradict their times.
//
// Porcupine's search is exponential in the calls that overlap. On a busy machine all do, and a history of a few seconds
// takes minutes. But each answer names its revision. So this gives each revision a span of time, and clips each call
// to the span of its answer. A write without an answer has no end, and begins with a revision that it may have made.
//
// That cannot hide a bug. Each clipped call lies within the real one, so an order that explains the clipped history
// also explains the real one. The reverse need not hold, so a failure must be judged again with the real times.
func narrow(reports []report.ClientReport, changes []model.WatchResponse) ([]report.ClientReport, bool) {
	begins := latestBegins(reports)
	narrowed := slices.Clone(reports)
	for place := range narrowed {
		operations := slices.Clone(narrowed[place].KeyValue)
		narrowed[place].KeyValue = operations
		for index := range operations {
			operation := &operations[index]
			if !isAnswered(*operation) {
				operation.Call = max(operation.Call, earliestEffect(*operation, changes, begins))
				operation.Return = max(operation.Return, operation.Call+1)
				continue
			}
			revision := operation.Output.(model.MaybeEtcdResponse).Revision
			if revision < firstRevision {
				continue
			}
			operation.Call = max(operation.Call, begins[revision])
			operation.Return = min(operation.Return, begins[revision+1]-1)
			if operation.Call >= operation.Return {
				return nil, false
			}
		}
	}
	return narrowed, true
}

// latestBegins returns the latest moment at which each revision can have been made. Late moments leave the most room
// for writes without an answer, which may take effect at any time after their call.
func latestBegins(reports []report.ClientReport) []int64 {
	last := max(firstRevision, report.OperationsMaxRevision(reports))
	begins := slices.Repeat([]int64{afterAll}, int(last)+2)
	var operations, compactions []porcupine.Operation
	for _, one := range reports {
		operations = append(operations, one.KeyValue...)
	}
	for _, operation := range operations {
		if operation.Output.(model.MaybeEtcdResponse).Compact != nil {
			compactions = append(compactions, operation)
		}
	}

	madeBefore := func(revision, moment int64) {
		if revision >= firstRevision && revision <= last {
			begins[revision] = min(begins[revision], moment)
		}
	}
	for _, compaction := range compactions {
		madeBefore(compaction.Input.(model.EtcdRequest).Compact.Revision, compaction.Return)
	}
	for _, operation := range operations {
		madeBefore(operation.Output.(model.MaybeEtcdResponse).Revision, latestEffect(operation, compactions))
	}
	for revision := last; revision > firstRevision; revision-- {
		begins[revision] = min(begins[revision], begins[revision+1]) - revisionSpacing
	}
	begins[firstRevision] = 0
	return begins
}

// earliestEffect returns the begin of the first revision that a call without an answer may have made, or 0.
func earliestEffect(operation porcupine.Operation, changes []model.WatchResponse, begins []int64) int64 {
	request := operation.Input.(model.EtcdRequest)
	for _, change := range changes {
		begin := begins[min(int(change.Events[0].Revision), len(begins)-1)]
		if begin >= operation.Call && mayHaveMade(request, change.Events) {
			return begin
		}
	}
	// etcd may insist that such a transaction has run, because another has deleted one of its keys.
	if request.Type == model.Txn && slices.ContainsFunc(request.Txn.OperationsOnSuccess, isPut) {
		return afterAll
	}
	return 0
}

func mayHaveMade(request model.EtcdRequest, events []model.WatchEvent) bool {
	has := func(wanted model.Event) bool {
		return slices.ContainsFunc(events, func(event model.WatchEvent) bool { return event.Event == wanted })
	}
	onlyDeletes := !slices.ContainsFunc(events, func(event model.WatchEvent) bool { return event.Type == model.PutOperation })
	if request.Type != model.Txn {
		return request.Type == model.LeaseRevoke && onlyDeletes
	}
	operations := request.Txn.OperationsOnSuccess
	if place := slices.IndexFunc(operations, isPut); place >= 0 {
		put := operations[place].Put
		return has(model.Event{Type: model.PutOperation, Key: put.Key, Value: put.Value})
	}
	return onlyDeletes && has(model.Event{Type: model.DeleteOperation, Key: onlyDeletedKey(request)})
}

// latestEffect is the end of a call. But a read of a past revision also precedes the compactions that remove it.
func latestEffect(operation porcupine.Operation, compactions []porcupine.Operation) int64 {
	latest := operation.Return
	read := operation.Input.(model.EtcdRequest).Range
	if read == nil || read.Revision == 0 {
		return latest
	}
	for _, compaction := range compactions {
		if compaction.Input.(model.EtcdRequest).Compact.Revision > read.Revision {
			latest = min(latest, compaction.Return)
		}
	}
	return latest
}
