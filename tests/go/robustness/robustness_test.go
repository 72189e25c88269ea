package robustness

import (
	"errors"
	"flag"
	"fmt"
	"log"
	"math/rand/v2"
	"os"
	"sync"
	"testing"
	"time"

	"go.etcd.io/etcd/tests/v3/robustness/traffic"
)

var (
	histories  = flag.Uint64("histories", 100, "the number of histories")
	faultCount = flag.Uint("faults", 1, "the number of faults in each history, at least 1")
	seed       = flag.Uint64("seed", uint64(rand.Uint32()), "the seed of the first history; the others count on from it")
)

// shortPlans replace the drawn ones with -short.
var shortPlans = []plan{
	{workload: etcdLeases.withFewClients(), faults: []fault{cutLeader, replaceLeader}},
	{workload: kubernetesLow.withFewClients(), faults: []fault{killLeader, unplugAll}, isNamed: true, hasCheckpoints: true},
}

func TestMain(m *testing.M) {
	// etcd's 200 ms would leave a busy machine with more unknown outcomes than Porcupine can decide.
	traffic.RequestTimeout = time.Second
	folder, err := os.MkdirTemp(os.Getenv("GOTMPDIR"), "certificate-")
	if err != nil {
		log.Fatal(err)
	}
	defer os.RemoveAll(folder)
	if err := trustNewCertificate(folder); err != nil {
		log.Fatal(err)
	}
	m.Run()
}

func TestHistoriesPassValidation(t *testing.T) {
	var mu sync.Mutex
	var passed tally
	planned := 0
	t.Cleanup(func() { t.Logf("%d of %d histories have passed, with %v", passed.histories, planned, passed) })
	run := func(name string, plan plan) {
		t.Run(name, func(t *testing.T) {
			planned++
			// Two clusters of slow programs would starve each other.
			if !testing.Short() {
				t.Parallel()
			}
			recorded := record(t, plan)
			var own tally
			own.add(recorded)
			t.Log(own)
			check(t, recorded.judge(t))
			check(t, recorded.checkSize())
			if !t.Failed() {
				mu.Lock()
				defer mu.Unlock()
				passed.add(recorded)
			}
		})
	}

	if testing.Short() {
		for _, plan := range shortPlans {
			run(plan.String(), plan)
		}
		return
	}
	t.Logf("-seed N -histories 1 -faults %d repeats the plan of one history", *faultCount)
	for each := *seed; each < *seed+*histories; each++ {
		plan := planOf(each, *faultCount)
		run(fmt.Sprintf("seed=%d,%v", each, plan), plan)
	}
}

func TestValidationFindsStaleReads(t *testing.T) {
	findFailPoint(t, plan{workload: etcdHigh.withFewClients(), faults: []fault{cutLeader}, failPoints: "read_index_without_quorum"})
}

func TestValidationFindsLostWrites(t *testing.T) {
	if testing.Short() {
		t.Skip("it is long")
	}
	findFailPoint(t, plan{workload: etcdHigh.withFewClients(), faults: []fault{unplugAll}, failPoints: "acknowledge_before_sync"})
}

// findFailPoint repeats a plan until a history is refuted, because a bug need not show in each.
func findFailPoint(t *testing.T, plan plan) {
	const attempts = 20
	for attempt := 1; attempt <= attempts; attempt++ {
		isOver := false
		t.Run(fmt.Sprint(attempt), func(t *testing.T) {
			// A skipped or broken attempt ends the search too.
			isOver = true
			verdict := record(t, plan).judge(t)
			t.Log("the verdict:", verdict)
			isOver = errors.Is(verdict, errRefuted)
		})
		if isOver {
			return
		}
	}
	t.Errorf("%d histories have not shown the fail point %s", attempts, plan.failPoints)
}
