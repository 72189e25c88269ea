package robustness

import (
	"maps"
	"slices"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/tests/v3/robustness/model"
	"go.etcd.io/etcd/tests/v3/robustness/report"
)

// persistedRequests rebuilds what etcd's validation would read from etcd's log, given one change for each revision.
//
// The validation replays these requests on its model, to learn which events and old values the clients must have
// seen. So wherever a client knows that its request has made a revision, that request is taken, and the model says
// what it does. A watch that is wrong in the same way on all members is then still found. Only the other revisions
// are rebuilt from their events.
//
// The validation also drops an unanswered write that is not among these requests. One that is among them must take
// effect before those that follow it. A watch cannot decide that for two kinds of request:
//
//   - A compaction leaves no event.
//   - The delete of the only key of a lease has the same event as the revocation of that lease.
//
// Such requests are put at the end. They may then take effect at any time after their call, also after all others.
func persistedRequests(changes []clientv3.WatchResponse, reports []report.ClientReport) []model.EtcdRequest {
	answered, unanswered := writesOf(reports)
	var persisted []model.EtcdRequest
	leases := leaseTable{}
	revokedKeys := map[string]bool{}
	for _, change := range changes {
		request, isKnown := answered[change.Events[0].Kv.ModRevision]
		if !isKnown {
			request = txnOf(change.Events)
			// The keys would be deleted either way, but the validation would blame a delete that may never have run.
			if lease := leases.emptiedBy(change.Events); lease != 0 {
				request = model.EtcdRequest{Type: model.LeaseRevoke, LeaseRevoke: &model.LeaseRevokeRequest{LeaseID: lease}}
				revokedKeys[string(change.Events[0].Kv.Key)] = true
			}
		}
		// A grant leaves no event either, and the model ignores a put whose lease it lacks.
		for _, lease := range leases.apply(change.Events) {
			persisted = append(persisted, model.EtcdRequest{Type: model.LeaseGrant, LeaseGrant: &model.LeaseGrantRequest{LeaseID: lease}})
		}
		persisted = append(persisted, request)
	}

	for _, request := range unanswered {
		if request.Type == model.Compact || revokedKeys[onlyDeletedKey(request)] {
			persisted = append(persisted, request)
		}
	}
	return persisted
}

// writesOf returns the transactions that have made a revision, by that revision, and the writes without an answer.
func writesOf(reports []report.ClientReport) (answered map[int64]model.EtcdRequest, unanswered []model.EtcdRequest) {
	answered = map[int64]model.EtcdRequest{}
	for _, one := range reports {
		for _, operation := range one.KeyValue {
			request := operation.Input.(model.EtcdRequest)
			response := operation.Output.(model.MaybeEtcdResponse)
			switch {
			case request.IsRead():
			case response.Error != "":
				unanswered = append(unanswered, request)
			case request.Type == model.Txn && hasWritten(request.Txn, response.Txn):
				answered[response.Revision] = request
			}
		}
	}
	return answered, unanswered
}

func hasWritten(request *model.TxnRequest, response *model.TxnResponse) bool {
	branch := request.OperationsOnSuccess
	if response.Failure {
		branch = request.OperationsOnFailure
	}
	hasDeleted := slices.ContainsFunc(response.Results, func(each model.EtcdOperationResult) bool { return each.Deleted > 0 })
	return hasDeleted || slices.ContainsFunc(branch, isPut)
}

func isPut(operation model.EtcdOperation) bool {
	return operation.Type == model.PutOperation
}

// onlyDeletedKey returns the key of a plain delete, and otherwise nothing.
func onlyDeletedKey(request model.EtcdRequest) string {
	if request.Type != model.Txn || len(request.Txn.OperationsOnSuccess) != 1 {
		return ""
	}
	return request.Txn.OperationsOnSuccess[0].Delete.Key
}

// txnOf returns a transaction that has these events.
func txnOf(events []*clientv3.Event) model.EtcdRequest {
	var operations []model.EtcdOperation
	for _, event := range events {
		key := string(event.Kv.Key)
		if event.Type == clientv3.EventTypeDelete {
			operations = append(operations, model.EtcdOperation{Type: model.DeleteOperation, Delete: model.DeleteOptions{Key: key}})
			continue
		}
		put := model.PutOptions{Key: key, Value: model.ToValueOrHash(string(event.Kv.Value)), LeaseID: event.Kv.Lease}
		operations = append(operations, model.EtcdOperation{Type: model.PutOperation, Put: put})
	}
	return model.EtcdRequest{Type: model.Txn, Txn: &model.TxnRequest{OperationsOnSuccess: operations}}
}

// A leaseTable has the lease of each key that has one.
type leaseTable map[string]int64

// apply returns the leases that the events use. The model takes a repeated grant.
func (l leaseTable) apply(events []*clientv3.Event) (used []int64) {
	for _, event := range events {
		delete(l, string(event.Kv.Key))
		if event.Type == clientv3.EventTypePut && event.Kv.Lease != 0 {
			l[string(event.Kv.Key)] = event.Kv.Lease
			used = append(used, event.Kv.Lease)
		}
	}
	return used
}

// emptiedBy returns the lease whose keys the events delete, if they do nothing else, and otherwise 0.
func (l leaseTable) emptiedBy(events []*clientv3.Event) int64 {
	lease := l[string(events[0].Kv.Key)]
	remaining := maps.Clone(l)
	for _, event := range events {
		if event.Type != clientv3.EventTypeDelete || l[string(event.Kv.Key)] != lease {
			return 0
		}
		delete(remaining, string(event.Kv.Key))
	}
	if slices.Contains(slices.Collect(maps.Values(remaining)), lease) {
		return 0
	}
	return lease
}
