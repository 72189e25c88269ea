// Package histories records what clients see through every kind of failover, and has Porcupine judge it.
package histories

import (
	"context"
	"flag"
	"math"
	"math/rand/v2"
	"os"
	"slices"
	"sync"
	"testing"
	"time"

	"github.com/anishathalye/porcupine"
	clientv3 "go.etcd.io/etcd/client/v3"

	"calamus/tests/cluster"
)

var (
	failovers = flag.Int("failovers", 5, "failovers of each kind")
	seed      = flag.Uint64("seed", rand.Uint64(), "the seed of the clients' calls")
)

const (
	clientCount = 6
	judgingTime = 5 * time.Minute
)

func TestHistoriesAreLinearizable(t *testing.T) {
	t.Logf("seed %d; -seed repeats the calls", *seed)
	for _, fault := range cluster.Faults {
		t.Run(fault.Name, func(t *testing.T) { trial(t, fault) })
	}
}

func trial(t *testing.T, fault cluster.Fault) {
	members := cluster.Start(t, cluster.Options{})
	var watches []clientv3.WatchChan
	for range clientCount {
		watches = append(watches, watchAll(t.Context(), members.Client()))
	}
	recorders := recordDuring(members, func() {
		for range *failovers {
			members.Failover(fault)
		}
		members.BreakFollower(fault)
	})

	client := members.Client()
	last := writeLast(t, client)
	events := readUpTo(t, watchAll(t.Context(), client), last)
	for _, watch := range watches {
		if !slices.Equal(readUpTo(t, watch, last), events) {
			t.Error("a watch that lived through the failovers has other events than one that began afterwards")
		}
	}
	judge(t, operations(t, recorders, events))
	members.CompareReplicas()
}

func recordDuring(members *cluster.Cluster, faults func()) []*recorder {
	var running sync.WaitGroup
	defer running.Wait()
	stop, cancel := context.WithCancel(context.Background())
	defer cancel()

	var recorders []*recorder
	began := time.Now()
	for id := range clientCount {
		random := rand.New(rand.NewPCG(*seed, uint64(id)))
		one := &recorder{id: id, client: members.Client(), random: random, began: began}
		recorders = append(recorders, one)
		running.Go(func() { one.run(stop) })
	}
	faults()
	return recorders
}

// writeLast makes a write after all answered calls, and returns its revision.
func writeLast(t *testing.T, client *clientv3.Client) int64 {
	var revision int64
	cluster.Eventually(t, "the last write is committed", func(ctx context.Context) error {
		written, err := client.Put(ctx, "last", "")
		if err == nil {
			revision = written.Header.Revision
		}
		return err
	})
	return revision
}

type event struct {
	key      string
	value    string
	revision int64
}

// watchAll watches as Kubernetes does: the watch requires a leader.
func watchAll(ctx context.Context, client *clientv3.Client) clientv3.WatchChan {
	return client.Watch(clientv3.WithRequireLeader(ctx), "", clientv3.WithPrefix(), clientv3.WithRev(1))
}

func readUpTo(t *testing.T, watch clientv3.WatchChan, last int64) []event {
	t.Helper()
	var events []event
	for {
		select {
		case batch, open := <-watch:
			if !open || batch.Err() != nil {
				t.Fatalf("a watch has ended after %d events: %v", len(events), batch.Err())
			}
			for _, change := range batch.Events {
				if change.Kv.ModRevision >= last {
					return events
				}
				events = append(events, event{string(change.Kv.Key), string(change.Kv.Value), change.Kv.ModRevision})
			}
		case <-time.After(cluster.Patience):
			t.Fatalf("a watch is silent after %d events", len(events))
		}
	}
}

// operations joins the clients' calls into one history. The events decide about each write with an unknown outcome:
// either it has a revision there, and took effect at some time after its call, or it changed nothing.
func operations(t *testing.T, recorders []*recorder, events []event) []porcupine.Operation {
	revisionOf := map[string]int64{}
	for _, change := range events {
		if change.value == "" {
			continue
		}
		if earlier, twice := revisionOf[change.value]; twice {
			t.Errorf("the write %s has run twice, at revisions %d and %d", change.value, earlier, change.revision)
		}
		revisionOf[change.value] = change.revision
	}
	var history []porcupine.Operation
	unknown := 0
	for _, one := range recorders {
		history = append(history, one.answered...)
		unknown += len(one.unknown)
		for _, operation := range one.unknown {
			if revision, happened := revisionOf[operation.Input.(request).value]; happened {
				operation.Output = response{revision: revision}
				operation.Return = math.MaxInt64
				history = append(history, operation)
			}
		}
	}
	t.Logf("%d calls to judge, %d writes with an unknown outcome, %d events", len(history), unknown, len(events))
	if len(events) == 0 {
		t.Fatal("the clients have written nothing")
	}
	return history
}

func judge(t *testing.T, history []porcupine.Operation) {
	if porcupine.CheckOperationsTimeout(model, history, judgingTime) == porcupine.Ok {
		return
	}
	verdict, details := porcupine.CheckOperationsVerbose(model, history, judgingTime)
	page, err := os.CreateTemp("", "history-*.html")
	if err != nil {
		t.Fatal(err)
	}
	defer page.Close()
	if err := porcupine.Visualize(model, details, page); err != nil {
		t.Error(err)
	}
	t.Errorf("Porcupine's verdict is %s; %s shows the history", verdict, page.Name())
}
