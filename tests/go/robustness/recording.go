package robustness

import (
	"context"
	"crypto/rand"
	"errors"
	"sync"
	"testing"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/tests/v3/robustness/client"
	"go.etcd.io/etcd/tests/v3/robustness/identity"
	"go.etcd.io/etcd/tests/v3/robustness/traffic"
	"go.etcd.io/etcd/tests/v3/robustness/validate"
	"go.uber.org/zap"
	"golang.org/x/time/rate"

	"calamus/tests/cluster"
)

const (
	// The revisions of one round of writes. There is a round before, during and after each fault.
	roundRevisions = 40
	// As in etcd's own scenarios.
	keyCount  = 10
	keyPrefix = "key"
	// The key that marks the end of the traffic.
	lastKey = "last"

	// etcd's values have a few bytes, and would not fill the MiB after which a checkpoint begins.
	ballastBytes    = 256 << 10
	ballastInterval = 250 * time.Millisecond
)

// A recording is etcd's traffic on a stage.
//
// It stands in for etcd's SimulateTraffic, which needs etcd's own processes. That also measures its phases in seconds,
// and demands a rate. Here they are counted in revisions, so a slow machine gives a longer history, not a thinner one.
type recording struct {
	*stage
	clients *client.ClientSet
	witness *witness
	gate    *gate
	// shared is the state of the traffic, which outlives each set of clients.
	shared traffic.RunTrafficLoopParam

	// traffic counts the clients that call. stopClients and stopCompactions let them end.
	traffic         sync.WaitGroup
	stopClients     func()
	stopCompactions func()

	// watching counts the watchers, which are listed by the name of their member.
	watching sync.WaitGroup
	watchers map[string]*watcher
}

// A watcher is etcd's watch of all keys on one member, together with that of the witness. Both outlast the faults.
type watcher struct {
	cancel context.CancelFunc
	// last takes the revision at which etcd's watch ends. result then says whether it has reached it.
	last   chan int64
	result chan error
}

// record runs a plan. If the test fails, now or later, the history is kept in a report.
func record(t *testing.T, plan plan) *history {
	r := &recording{
		stage:    newStage(t, plan),
		clients:  client.NewSet(identity.NewIDProvider(), time.Now()),
		witness:  &witness{},
		watchers: map[string]*watcher{},
	}
	recorded := &history{config: validate.Config{ExpectRevisionUnique: plan.workload.kind.ExpectUniqueRevision()}}
	t.Cleanup(func() {
		if t.Failed() {
			recorded.keep(t, append(r.removed, r.Members...))
		}
	})
	defer r.end(recorded)

	r.begin()
	r.awaitTraffic()
	for _, fault := range plan.faults {
		recorded.faultsBegan = append(recorded.faultsBegan, time.Since(r.clients.BaseTime()))
		r.suffer(fault)
	}
	r.note("the traffic ends")
	r.stopTraffic()
	r.conclude()
	r.end(recorded)
	if plan.failPoints == "" {
		r.CompareReplicas(r.namedDatabases()...)
	}
	return recorded
}

// note logs a step with the time of day, as the members' logs have it.
func (r *recording) note(step string) {
	r.t.Helper()
	r.t.Logf("%s, revision %d: %s", time.Now().UTC().Format("15:04:05.000"), r.witness.revision(), step)
}

func (r *recording) begin() {
	r.note("the traffic begins")
	first := r.newClient(r.endpoints()...)
	cluster.Eventually(r.t, "the empty database is read", func(ctx context.Context) error {
		_, err := first.Get(ctx, lastKey)
		return err
	})
	r.gate = openGate(r.t, r.Connect(r.endpoints()), r.witness)
	for _, member := range r.Members {
		r.watch(member)
	}

	workload := r.plan.workload
	r.shared = traffic.RunTrafficLoopParam{
		QPSLimiter:                         rate.NewLimiter(rate.Limit(workload.rate.MaximalQPS), workload.rate.BurstableQPS),
		IDs:                                r.clients.IdentityProvider(),
		LeaseIDStorage:                     identity.NewLeaseIDStorage(),
		NonUniqueRequestConcurrencyLimiter: traffic.NewConcurrencyLimiter(workload.rate.MaxNonUniqueRequestConcurrency),
		KeyStore:                           traffic.NewKeyStore(keyCount, keyPrefix),
		Storage:                            traffic.NewKubernetesStorage(),
	}
	r.renewClients()

	ctx, finish, stop := newShift()
	r.stopCompactions = stop
	loop := traffic.RunCompactLoopParam{Period: workload.compaction.Period, Finish: finish}
	err := traffic.SimulateCompactionTraffic(ctx, &r.traffic, &workload.compaction, []string{r.gate.url}, r.clients, workload.kind, loop)
	check(r.t, err)
}

// newShift returns what ends etcd's loops. After stop they begin no further call. The last one is cancelled if it
// takes too long, because some have no timeout.
func newShift() (ctx context.Context, finish chan struct{}, stop func()) {
	ctx, cancel := context.WithCancel(context.Background())
	finish = make(chan struct{})
	return ctx, finish, sync.OnceFunc(func() {
		close(finish)
		time.AfterFunc(traffic.RequestTimeout, cancel)
	})
}

// renewClients replaces the clients by new ones of the present members. These call a restarted member at once, while
// the old ones would pause for seconds before they connect again.
func (r *recording) renewClients() {
	if r.stopClients != nil {
		r.stopClients()
	}
	ctx, finish, stop := newShift()
	r.stopClients = stop
	r.gate.members.SetEndpoints(r.endpoints()...)

	workload := r.plan.workload
	calls := r.shared
	calls.Finish = finish
	check(r.t, traffic.SimulateKeyValueTraffic(ctx, &r.traffic, &workload.rate, r.endpoints(), r.clients, workload.kind, calls))
	watches := traffic.RunWatchLoopParam{
		Config:     workload.watch,
		QPSLimiter: calls.QPSLimiter,
		KeyStore:   calls.KeyStore,
		Storage:    calls.Storage,
		Finish:     finish,
		Logger:     zap.NewNop(),
	}
	check(r.t, traffic.SimulateWatchTraffic(ctx, &r.traffic, &watches.Config, r.endpoints(), r.clients, workload.kind, watches))
	if r.plan.hasCheckpoints {
		writer := r.newClient(r.endpoints()...)
		r.traffic.Go(func() { writeBallast(ctx, finish, writer) })
	}
}

func writeBallast(ctx context.Context, finish <-chan struct{}, writer *client.RecordingClient) {
	value := make([]byte, ballastBytes)
	pause := ballastInterval
	for {
		select {
		case <-finish:
			return
		case <-time.After(pause):
		}
		rand.Read(value)
		began := time.Now()
		call, cancel := context.WithTimeout(ctx, traffic.RequestTimeout)
		// The client records the outcome.
		_, _ = writer.Put(call, "ballast", string(value))
		cancel()
		// A slow cluster keeps most of its time for etcd's traffic.
		pause = max(ballastInterval, 3*time.Since(began))
	}
}

func (r *recording) newClient(endpoints ...string) *client.RecordingClient {
	created, err := r.clients.NewClient(endpoints)
	check(r.t, err)
	return created
}

func (r *recording) watch(member *cluster.Member) {
	ctx, cancel := context.WithCancel(context.Background())
	w := &watcher{cancel: cancel, last: make(chan int64, 1), result: make(chan error, 1)}
	r.watchers[member.Name] = w
	plain := r.client(member)
	r.watching.Go(func() { r.witness.follow(ctx, plain) })
	parameters := client.CollectClusterWatchEventsParam{
		Lg:              zap.NewNop(),
		Endpoints:       []string{r.endpoint(member)},
		MaxRevisionChan: w.last,
		ClientSet:       r.clients,
	}
	r.watching.Go(func() { w.result <- client.CollectClusterWatchEvents(ctx, parameters) })
}

func (r *recording) unwatch(member *cluster.Member) {
	r.watchers[member.Name].stop()
	delete(r.watchers, member.Name)
}

func (w *watcher) stop() {
	// etcd's watch ignores its context until it has passed its last revision.
	select {
	case w.last <- firstRevision:
	default:
	}
	w.cancel()
}

// awaitWrites waits for a round of writes, and returns the revision at its end.
func (r *recording) awaitWrites() int64 {
	revision := r.witness.revision() + roundRevisions
	r.awaitRevision(revision)
	return revision
}

func (r *recording) awaitRevision(revision int64) {
	ctx, cancel := context.WithTimeout(context.Background(), cluster.Patience)
	defer cancel()
	check(r.t, r.witness.await(ctx, revision))
}

// awaitTraffic waits for a round of writes, and for a compaction.
func (r *recording) awaitTraffic() {
	before := r.gate.compactions.Load()
	r.awaitWrites()
	cluster.Eventually(r.t, "a compaction succeeds", func(context.Context) error {
		if r.gate.compactions.Load() == before {
			return errors.New("none has")
		}
		return nil
	})
}

func (r *recording) stopTraffic() {
	for _, stop := range []func(){r.stopClients, r.stopCompactions} {
		if stop != nil {
			stop()
		}
	}
	r.traffic.Wait()
}

// conclude reads all keys on each member, at the present and at a past revision, and lets all watches catch up.
func (r *recording) conclude() {
	writer := r.newClient(r.endpoints()...)
	// A compaction that is still on its way is at most one ahead of the witness, so it spares the first of these.
	past := r.put(writer, "past")
	last := r.put(writer, "present")
	for _, member := range r.Members {
		reader := r.newClient(r.endpoint(member))
		for _, revision := range []int64{0, past} {
			cluster.Eventually(r.t, member.Name+" lists all keys", func(ctx context.Context) error {
				_, err := reader.Get(ctx, "\x01", clientv3.WithRange("\x7f"), clientv3.WithRev(revision))
				return err
			})
		}
	}
	for name, w := range r.watchers {
		w.last <- last
		select {
		case err := <-w.result:
			check(r.t, err)
		case <-time.After(cluster.Patience):
			r.t.Fatalf("the watch of %s has not reached revision %d", name, last)
		}
	}
	// A write with an unknown outcome may have come later still, and the clients may have seen it.
	r.clients.Close()
	for _, member := range r.Members {
		r.awaitRevision(r.revisionAt(member))
	}
}

func (r *recording) put(writer *client.RecordingClient, value string) (revision int64) {
	cluster.Eventually(r.t, "a write follows the traffic", func(ctx context.Context) error {
		written, err := writer.Put(ctx, lastKey, value)
		if err == nil {
			revision = written.Header.Revision
		}
		return err
	})
	return revision
}

// end stops all clients, and hands over what they have seen. It may be repeated.
func (r *recording) end(recorded *history) {
	r.stopTraffic()
	for _, w := range r.watchers {
		w.stop()
	}
	r.watching.Wait()

	changes, gap := r.witness.history()
	if gap != nil {
		r.t.Error(gap)
	}
	recorded.fill(r.clients.Reports(), changes, r.clients)
}
