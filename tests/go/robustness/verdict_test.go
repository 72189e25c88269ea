package robustness

import (
	"errors"
	"strings"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/tests/v3/robustness/client"
	"go.etcd.io/etcd/tests/v3/robustness/identity"
	"go.etcd.io/etcd/tests/v3/robustness/model"
	"go.etcd.io/etcd/tests/v3/robustness/report"
)

const lease = 7

var errNoAnswer = errors.New("no answer")

// A script is the history of one client, and what the witness has seen beside it.
type script struct {
	calls   *model.AppendableHistory
	clients *client.ClientSet
	witness witness
	now     time.Duration
}

func newScript() *script {
	ids := identity.NewIDProvider()
	s := &script{calls: model.NewAppendableHistory(ids), clients: client.NewSet(ids, time.Now())}
	s.readNothing(firstRevision)
	return s
}

func (s *script) tick() time.Duration {
	s.now += time.Second
	return s.now
}

func at(revision int64) *pb.ResponseHeader {
	return &pb.ResponseHeader{Revision: revision}
}

func (s *script) readNothing(revision int64) {
	s.calls.AppendRange("a", "", 0, 0, false, s.tick(), s.tick(), &clientv3.GetResponse{Header: at(revision)}, nil)
}

// create puts a new key, with the lease if it is not 0.
func (s *script) create(key string, lease, revision int64) {
	s.calls.AppendPutWithLease(key, key, lease, s.tick(), s.tick(), &clientv3.PutResponse{Header: at(revision)}, nil)
	s.see(created(key, lease, revision))
}

func (s *script) grant() {
	s.calls.AppendLeaseGrant(s.tick(), s.tick(), &clientv3.LeaseGrantResponse{ResponseHeader: at(firstRevision), ID: lease}, nil)
}

func (s *script) see(events ...*clientv3.Event) {
	s.witness.add(clientv3.WatchResponse{Header: at(events[0].Kv.ModRevision), Events: events})
}

func created(key string, lease, revision int64) *clientv3.Event {
	pair := &mvccpb.KeyValue{Key: []byte(key), Value: []byte(key), Lease: lease, CreateRevision: revision, ModRevision: revision}
	return &clientv3.Event{Type: clientv3.EventTypePut, Kv: pair}
}

func deleted(key string, revision int64) *clientv3.Event {
	return &clientv3.Event{Type: clientv3.EventTypeDelete, Kv: &mvccpb.KeyValue{Key: []byte(key), ModRevision: revision}}
}

func (s *script) history() *history {
	recorded := &history{}
	recorded.fill([]report.ClientReport{{KeyValue: s.calls.Operations()}}, s.witness.changes, s.clients)
	return recorded
}

func TestVerdicts(t *testing.T) {
	cases := []struct {
		name string
		// complaint is part of the verdict, or empty for a pass.
		complaint string
		write     func(*script)
	}{
		{"a write without an answer has happened", "", func(s *script) {
			s.calls.AppendPut("a", "a", s.tick(), s.tick(), nil, errNoAnswer)
			s.see(created("a", 0, 2))
			s.create("b", 0, 3)
		}},
		{"a compaction without an answer has happened", "", func(s *script) {
			s.create("a", 0, 2)
			s.create("b", 0, 3)
			s.calls.AppendCompact(3, s.tick(), s.tick(), nil, errNoAnswer)
			s.calls.AppendCompact(2, s.tick(), s.tick(), nil, rpctypes.ErrCompacted)
		}},
		{"a delete without an answer has taken the only key of a lease", "", func(s *script) {
			s.grant()
			s.create("a", lease, 2)
			s.calls.AppendDelete("a", s.tick(), s.tick(), nil, errNoAnswer)
			s.see(deleted("a", 3))
			s.create("b", lease, 4)
		}},
		{"a revocation has taken that key before the delete", "", func(s *script) {
			s.grant()
			s.create("a", lease, 2)
			s.calls.AppendLeaseRevoke(lease, s.tick(), s.tick(), nil, errNoAnswer)
			s.see(deleted("a", 3))
			s.create("b", 0, 4)
			s.calls.AppendDelete("a", s.tick(), s.tick(), nil, errNoAnswer)
		}},
		{"a read is stale", "linearization: Failure", func(s *script) {
			s.create("a", 0, 2)
			s.readNothing(firstRevision)
		}},
		{"a write without an answer has happened twice", "linearization: Failure", func(s *script) {
			s.calls.AppendPut("a", "a", s.tick(), s.tick(), nil, errNoAnswer)
			s.see(created("a", 0, 2))
			s.see(created("a", 0, 3))
			s.create("b", 0, 4)
		}},
		{"all watches lack an event of a transaction", "broke Reliable", func(s *script) {
			put := &pb.ResponseOp{Response: &pb.ResponseOp_ResponsePut{ResponsePut: &pb.PutResponse{}}}
			answer := &clientv3.TxnResponse{Header: at(2), Succeeded: true, Responses: []*pb.ResponseOp{put, put}}
			puts := []clientv3.Op{clientv3.OpPut("a", "a"), clientv3.OpPut("b", "b")}
			s.calls.AppendTxn(nil, puts, nil, s.tick(), s.tick(), answer, nil)
			s.see(created("a", 0, 2))
		}},
		{"a read of the past lacks a key", "serializable", func(s *script) {
			s.create("a", 0, 2)
			s.create("b", 0, 3)
			s.calls.AppendRange("a", "", 2, 0, false, s.tick(), s.tick(), &clientv3.GetResponse{Header: at(3)}, nil)
		}},
		{"nothing was written", "skipped", func(*script) {}},
	}
	for _, each := range cases {
		t.Run(each.name, func(t *testing.T) {
			s := newScript()
			each.write(s)
			verdict := s.history().judge(t)
			if each.complaint == "" {
				check(t, verdict)
			} else if verdict == nil || !strings.Contains(verdict.Error(), each.complaint) {
				t.Errorf("the verdict is %v, and should say %q", verdict, each.complaint)
			}
		})
	}
}

func TestEachPhaseNeedsCalls(t *testing.T) {
	s := newScript()
	for range 2 * minimumCalls {
		s.readNothing(firstRevision)
	}
	recorded := s.history()
	recorded.faultsBegan = []time.Duration{s.now / 2}
	check(t, recorded.checkSize())
	recorded.faultsBegan = []time.Duration{s.now}
	if recorded.checkSize() == nil {
		t.Error("a history counts although no call follows its fault")
	}
}

func TestWitnessNoticesAGap(t *testing.T) {
	s := newScript()
	s.see(created("a", 0, 2))
	s.see(created("b", 0, 4))
	if s.witness.await(t.Context(), 4) == nil {
		t.Error("the witness has a revision without the one before")
	}
}
