package apiserver

import (
	"context"
	"flag"
	"fmt"
	"io"
	"math/rand/v2"
	"net/http"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"calamus/tests/cluster"
)

var (
	minutes = flag.Int("minutes", 0, "the length of the soak")
	seed    = flag.Uint64("seed", rand.Uint64(), "chooses the faults of the soak")
)

const (
	// The soak has this many rounds, each with one fault.
	roundsPerMinute = 2
	// A backup that a kill has interrupted is repeated after a minute.
	healingLimit = 3 * time.Minute
	mib          = 1 << 20
)

// usage is the most that any member uses.
type usage struct {
	memoryMiB float64
	files     float64
}

// Three control planes write and watch through a fault in each round, while backups are taken, tested and expired.
// Members end only in the first half, so that a leak can build up in the second.
func TestSoakOfThreeControlPlanes(t *testing.T) {
	if *minutes < 4 {
		t.Fatal("the soak needs -minutes 4 or more")
	}
	length := time.Duration(*minutes) * time.Minute
	t.Logf("-seed %d", *seed)
	random := rand.New(rand.NewPCG(*seed, 0))

	backups := t.TempDir()
	tenants := []*tenant{{name: "red"}, {name: "green"}, {name: "blue"}}
	members := startSharedCluster(t, tenants, schedule(backups, t.TempDir(), length))
	// The API server drops the fraction of a second, and its events would then seem to expire early.
	eventTTL := (length / 8).Truncate(time.Second)
	for _, each := range tenants {
		each.start(t, members, eventTTL)
	}
	for _, each := range tenants {
		each.listsAtStart = each.lists()
	}

	var usages []usage
	pace := time.NewTicker(time.Minute / roundsPerMinute)
	defer pace.Stop()
	for began := time.Now(); time.Since(began) < length; <-pace.C {
		isFirstHalf := time.Since(began) < length/2
		what := causeFault(members, random, isFirstHalf)
		keepTheirWatches(t, tenants)
		awaitHealthyDatabases(t, members)
		now := usageOf(t, members)
		if !isFirstHalf {
			usages = append(usages, now)
		}
		t.Logf("%v: %s; at most %.0f MiB and %.0f open files", time.Since(began).Round(time.Second), what, now.memoryMiB, now.files)
	}

	requireNoLeak(t, usages)
	for _, each := range tenants {
		each.stopWriting()
		each.reportObjects()
		members.Calamus("backup", "verify", "--deep", "--at="+backups, "--database="+each.name)
	}
	stopAndCompare(members, tenants)
}

// schedule begins, tests and expires several chains within the soak.
func schedule(backups, scratch string, length time.Duration) string {
	seconds := int(length.Seconds())
	return fmt.Sprintf(`url = %q
test_dir = %q
incremental_every = "20s"
full_every = "%ds"
test_every = "%ds"
keep_chains = 2
`, backups, scratch, seconds/8, seconds/4)
}

// causeFault returns once the fault is over, and says what it was.
func causeFault(members *cluster.Cluster, random *rand.Rand, mayEndMember bool) string {
	faults := slices.DeleteFunc(slices.Clone(cluster.Faults), func(fault cluster.Fault) bool {
		endsMember := fault.Name == "kill" || fault.Name == "restart"
		return endsMember && !mayEndMember
	})
	fault := faults[random.IntN(len(faults))]
	// Either may lead some of the named databases.
	if random.IntN(2) == 0 {
		members.Failover(fault)
		return fault.Name + " the leader of default"
	}
	members.BreakFollower(fault)
	return fault.Name + " a follower of default"
}

// awaitHealthyDatabases also covers the backups: health has findings for failed, overdue and missing ones.
func awaitHealthyDatabases(t *testing.T, members *cluster.Cluster) {
	t.Helper()
	deadline := time.Now().Add(healingLimit)
	for poll := time.Tick(time.Second); ; <-poll {
		health := members.Calamus("cluster", "status")["health"].(map[string]any)
		if health["level"] == "healthy" {
			return
		}
		if time.Now().After(deadline) {
			t.Fatalf("the cluster is not healthy after %v: %v", healingLimit, health)
		}
	}
}

func usageOf(t *testing.T, members *cluster.Cluster) usage {
	var most usage
	for _, member := range members.Members {
		page := metricsOf(t, member)
		most.memoryMiB = max(most.memoryMiB, gauge(t, page, "process_resident_memory_bytes")/mib)
		most.files = max(most.files, gauge(t, page, "process_open_fds"))
	}
	return most
}

func metricsOf(t *testing.T, member *cluster.Member) string {
	var page []byte
	cluster.Eventually(t, member.Name+" serves its metrics", func(context.Context) error {
		response, err := http.Get(member.MetricsURL + "/metrics")
		if err != nil {
			return err
		}
		defer response.Body.Close()
		page, err = io.ReadAll(response.Body)
		return err
	})
	return string(page)
}

func gauge(t *testing.T, page, name string) float64 {
	for line := range strings.Lines(page) {
		if text, isFound := strings.CutPrefix(line, name+" "); isFound {
			value, err := strconv.ParseFloat(strings.TrimSpace(text), 64)
			check(t, err)
			return value
		}
	}
	t.Fatalf("a member has no metric %s", name)
	return 0
}

// requireNoLeak compares the last quarter of the soak with the third. The data grows by a third meanwhile.
func requireNoLeak(t *testing.T, secondHalf []usage) {
	middle := len(secondHalf) / 2
	earlier, later := lowest(secondHalf[:middle]), lowest(secondHalf[middle:])
	t.Logf("the lowest usage was %+v in the third quarter, and %+v in the last", earlier, later)
	if later.memoryMiB > 1.5*earlier.memoryMiB+32 || later.files > earlier.files+30 {
		t.Error("a member uses more and more")
	}
}

// lowest leaves out the peaks, such as those of backups.
func lowest(usages []usage) usage {
	least := usages[0]
	for _, each := range usages {
		least.memoryMiB = min(least.memoryMiB, each.memoryMiB)
		least.files = min(least.files, each.files)
	}
	return least
}

// reportObjects fails the test unless each watch of events has seen some expire.
func (n *tenant) reportObjects() {
	var received, expired int64
	for _, each := range n.watches {
		received += each.received.Load()
		expired += each.expired.Load()
		if each.resource.lifetime > 0 && each.expired.Load() == 0 {
			n.t.Errorf("a watch of %s has seen no event expire", n.name)
		}
	}
	n.t.Logf("the %d watches of %s have received %d new objects and %d expiries", len(n.watches), n.name, received, expired)
}
