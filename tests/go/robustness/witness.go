package robustness

import (
	"context"
	"fmt"
	"slices"
	"sync"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/tests/v3/robustness/client"
	"go.etcd.io/etcd/tests/v3/robustness/model"
	"go.etcd.io/etcd/tests/v3/robustness/report"
)

// The revision of an empty database.
const firstRevision = 1

const pollInterval = 20 * time.Millisecond

// A witness has the events of every revision. It watches all members, and takes each revision from the first that
// delivers it. So it keeps up as long as any member does.
type witness struct {
	mu sync.Mutex
	// changes has one response for each revision after the first.
	changes []clientv3.WatchResponse
	// gap is set once a watch has skipped a revision.
	gap error
}

// follow watches one member until ctx ends.
func (w *witness) follow(ctx context.Context, member *clientv3.Client) {
	for ctx.Err() == nil {
		// The watch ends if this member has lagged behind a compaction.
		for response := range member.Watch(ctx, "", clientv3.WithPrefix(), clientv3.WithRev(w.revision()+1)) {
			w.add(response)
		}
		time.Sleep(pollInterval)
	}
}

func (w *witness) add(response clientv3.WatchResponse) {
	w.mu.Lock()
	defer w.mu.Unlock()
	events := response.Events
	for len(events) > 0 {
		revision := events[0].Kv.ModRevision
		count := slices.IndexFunc(events, func(event *clientv3.Event) bool { return event.Kv.ModRevision != revision })
		if count < 0 {
			count = len(events)
		}
		next := firstRevision + int64(len(w.changes)) + 1
		if revision == next {
			w.changes = append(w.changes, clientv3.WatchResponse{Header: response.Header, Events: events[:count]})
		}
		if revision > next && w.gap == nil {
			w.gap = fmt.Errorf("a watch of all keys has delivered revision %d, but not %d", revision, next)
		}
		events = events[count:]
	}
}

// revision returns the newest one that it has.
func (w *witness) revision() int64 {
	w.mu.Lock()
	defer w.mu.Unlock()
	return firstRevision + int64(len(w.changes))
}

// await returns once it has a revision.
func (w *witness) await(ctx context.Context, revision int64) error {
	for w.revision() < revision {
		if _, gap := w.history(); gap != nil {
			return gap
		}
		select {
		case <-ctx.Done():
			return fmt.Errorf("the complete watch is at revision %d, before %d: %w", w.revision(), revision, ctx.Err())
		case <-time.After(pollInterval):
		}
	}
	return nil
}

func (w *witness) history() (changes []clientv3.WatchResponse, gap error) {
	w.mu.Lock()
	defer w.mu.Unlock()
	return w.changes, w.gap
}

// reportOf presents the changes as the watch of one more client, so that etcd's validation judges them too.
func reportOf(changes []clientv3.WatchResponse, clients *client.ClientSet) report.ClientReport {
	watch := model.WatchOperation{Request: model.WatchRequest{WithPrefix: true, Revision: firstRevision + 1}}
	for _, change := range changes {
		watch.Responses = append(watch.Responses, client.ToWatchResponse(change, clients.BaseTime()))
	}
	return report.ClientReport{ClientID: clients.IdentityProvider().NewClientID(), Watch: []model.WatchOperation{watch}}
}
