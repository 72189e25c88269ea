package robustness

import (
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"sync"
	"testing"
	"time"

	"github.com/anishathalye/porcupine"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/tests/v3/robustness/client"
	"go.etcd.io/etcd/tests/v3/robustness/model"
	"go.etcd.io/etcd/tests/v3/robustness/report"
	"go.etcd.io/etcd/tests/v3/robustness/validate"
	"go.uber.org/zap"
	"go.uber.org/zap/zaptest"

	"calamus/tests/cluster"
)

const (
	judgingTime = 2 * time.Minute
	// A history needs this many answered calls before its first fault, and from each fault to the next or to the end.
	minimumCalls = roundRevisions / 2
)

// errRefuted is the verdict that a history breaks etcd's guarantees. An undecided one has another error.
var errRefuted = errors.New("the history is refuted")

// judging admits one validation at a time, because etcd's has its deadline in a global variable.
var judging sync.Mutex

// A history is what etcd's validation judges.
type history struct {
	config    validate.Config
	reports   []report.ClientReport
	persisted []model.EtcdRequest

	// changes has the events of each revision.
	changes     []model.WatchResponse
	faultsBegan []time.Duration
	// linearization is set by validate.
	linearization *validate.LinearizationResult
}

// fill takes what the clients and the witness have seen.
func (h *history) fill(reports []report.ClientReport, changes []clientv3.WatchResponse, clients *client.ClientSet) {
	witnessed := reportOf(changes, clients)
	h.reports = append([]report.ClientReport{witnessed}, reports...)
	h.persisted = persistedRequests(changes, reports)
	h.changes = witnessed.Watch[0].Responses
}

// judge returns nil only if each of etcd's validations has run and has succeeded.
func (h *history) judge(t *testing.T) error {
	judging.Lock()
	defer judging.Unlock()
	began := time.Now()
	defer func() { t.Log("the validation has taken", time.Since(began).Round(time.Millisecond)) }()
	if narrowed, isPossible := narrow(h.reports, h.changes); isPossible && h.validate(t, narrowed) == nil {
		return nil
	}
	t.Log("the history does not pass with narrowed calls, so their real times decide")
	return h.validate(t, h.reports)
}

func (h *history) validate(t *testing.T, reports []report.ClientReport) (verdict error) {
	// It panics for an event that the persisted requests lack.
	defer func() {
		if cause := recover(); cause != nil {
			verdict = fmt.Errorf("the validation has panicked: %v", cause)
		}
	}()
	log := zaptest.NewLogger(t, zaptest.Level(zap.WarnLevel))
	result := validate.ValidateAndReturnVisualize(log, h.config, reports, h.persisted, judgingTime)
	if result.Linearization.Status != validate.Unknown {
		h.linearization = &result.Linearization
	}
	statuses := []validate.ResultStatus{result.Linearization.Status, result.Watch.Status, result.Serializable.Status}
	if slices.Contains(statuses, validate.Failure) {
		return fmt.Errorf("%w: %w", errRefuted, result.Error())
	}
	if err := result.Error(); err != nil {
		return err
	}
	// To etcd, a validation that it has skipped is no error.
	if slices.Contains(statuses, validate.Unknown) {
		return errors.New("etcd has skipped a part of its validation")
	}
	return nil
}

// A tally says how much one or more histories contain.
type tally struct {
	histories, faults, answered, pastReads, unknownWrites, revisions, events int
}

func (c *tally) add(h *history) {
	c.histories++
	c.faults += len(h.faultsBegan)
	c.revisions += len(h.changes)
	for _, one := range h.reports {
		c.events += one.WatchEventCount()
		for _, operation := range one.KeyValue {
			request := operation.Input.(model.EtcdRequest)
			if !isAnswered(operation) {
				if !request.IsRead() {
					c.unknownWrites++
				}
				continue
			}
			c.answered++
			if request.Type == model.Range && request.Range.Revision != 0 {
				c.pastReads++
			}
		}
	}
}

func (c tally) String() string {
	return fmt.Sprintf("%d faults, %d answered calls (%d read a past revision), %d writes with an unknown outcome, %d revisions, %d watched events",
		c.faults, c.answered, c.pastReads, c.unknownWrites, c.revisions, c.events)
}

func isAnswered(operation porcupine.Operation) bool {
	return operation.Output.(model.MaybeEtcdResponse).Error == ""
}

// checkSize returns an error if a phase has too few answered calls to prove anything.
func (h *history) checkSize() error {
	calls := make([]int, len(h.faultsBegan)+1)
	for _, one := range h.reports {
		for _, operation := range one.KeyValue {
			if isAnswered(operation) {
				phase, _ := slices.BinarySearch(h.faultsBegan, time.Duration(operation.Call))
				calls[phase]++
			}
		}
	}
	if slices.Min(calls) < minimumCalls {
		return fmt.Errorf("the phases have only %v answered calls, and each needs %d", calls, minimumCalls)
	}
	return nil
}

// keep writes a report in etcd's format, and adds the persisted requests, the members' logs and a picture.
func (h *history) keep(t *testing.T, members []*cluster.Member) {
	folder, err := os.MkdirTemp("", "robustness-")
	check(t, err)
	t.Logf("the report is in %s", folder)
	detail := &report.TrafficDetail{ExpectUniqueRevision: h.config.ExpectRevisionUnique}
	kept, err := report.NewTestReport(zap.NewNop(), folder, nil, detail)
	check(t, err)
	kept.SetClientReports(h.reports)
	check(t, kept.SaveEtcdData())

	persisted, err := json.Marshal(h.persisted)
	check(t, err)
	check(t, os.WriteFile(filepath.Join(folder, "persisted.json"), persisted, 0o600))
	for _, member := range members {
		check(t, os.WriteFile(filepath.Join(folder, member.Name+".log"), []byte(member.Log()), 0o600))
	}
	// etcd itself draws only a history that has passed.
	if result := h.linearization; result != nil && result.Status != validate.DeadlineExceeded {
		check(t, porcupine.VisualizePath(result.Model, result.Info, filepath.Join(folder, "history.html")))
	}
}
