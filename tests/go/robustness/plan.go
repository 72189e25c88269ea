package robustness

import (
	"math/rand/v2"
	"slices"
	"strings"

	"go.etcd.io/etcd/tests/v3/robustness/traffic"
)

// A workload is one of etcd's kinds of traffic, with one of its profiles.
type workload struct {
	name       string
	kind       traffic.Traffic
	rate       traffic.KeyValue
	watch      traffic.Watch
	compaction traffic.Compaction
}

// The first four are those of etcd's exploratory scenarios. The others are from its regression scenarios.
var (
	etcdHigh          = workload{"etcd-high", traffic.EtcdPut, traffic.KeyValueHigh, traffic.WatchDefault, traffic.CompactionDefault}
	etcdLeases        = workload{"etcd-leases", traffic.EtcdPutDeleteLease, traffic.KeyValueMedium, traffic.WatchDefault, traffic.CompactionDefault}
	kubernetesHigh    = workload{"kubernetes-high", traffic.Kubernetes, traffic.KeyValueHigh, traffic.WatchDefault, traffic.CompactionDefault}
	kubernetesLow     = workload{"kubernetes-low", traffic.Kubernetes, traffic.KeyValueMedium, traffic.WatchDefault, traffic.CompactionDefault}
	etcdDeletes       = workload{"etcd-deletes", traffic.EtcdDelete, traffic.KeyValueMedium, traffic.WatchDefault, traffic.CompactionFrequent}
	kubernetesDeletes = workload{"kubernetes-deletes", traffic.KubernetesCreateDelete, traffic.KeyValueMedium, traffic.WatchDefault, traffic.CompactionFrequent}

	workloads = []workload{etcdHigh, etcdLeases, kubernetesHigh, kubernetesLow, etcdDeletes, kubernetesDeletes}
)

// withFewClients leaves one client of each kind for each member. Slow programs then still answer in time. And to refute
// a history, Porcupine must try all orders of its overlapping calls, which takes too long with more.
func (w workload) withFewClients() workload {
	w.rate.MemberClientCount, w.rate.ClusterClientCount = 3, 0
	w.watch.MemberClientCount, w.watch.ClusterClientCount = 3, 0
	return w
}

// A plan says what happens in one history.
type plan struct {
	// isNamed sends the traffic to a named database instead of `default`.
	isNamed  bool
	workload workload
	// faults happen one after the other.
	faults []fault
	// hasCheckpoints adds large values, so that the members write a checkpoint about every second.
	hasCheckpoints bool
	// failPoints are planted in all members.
	failPoints string
}

// planOf draws a plan. Consecutive seeds begin with each fault in turn, on each kind of database.
func planOf(seed uint64, faultCount uint) plan {
	random := rand.New(rand.NewPCG(seed, 0))
	drawn := plan{
		isNamed:        seed%2 == 1,
		workload:       workloads[random.IntN(len(workloads))],
		faults:         []fault{faults[seed/2%uint64(len(faults))]},
		hasCheckpoints: random.IntN(2) == 0,
	}
	for uint(len(drawn.faults)) < faultCount {
		drawn.faults = append(drawn.faults, faults[random.IntN(len(faults))])
	}
	return drawn
}

func (p plan) String() string {
	words := []string{"default", p.workload.name}
	if p.isNamed {
		words[0] = "named"
	}
	if p.hasCheckpoints {
		words = append(words, "checkpoints")
	}
	for _, each := range p.faults {
		words = append(words, each.name)
	}
	return strings.Join(words, ",")
}

func (p plan) cutsPower() bool {
	return slices.ContainsFunc(p.faults, func(each fault) bool { return each.cutsPower })
}
