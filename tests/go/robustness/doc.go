// Package robustness lets etcd's own judge decide: go.etcd.io/etcd/tests/v3/robustness supplies the traffic, the
// recording clients, the model and the validation. This package supplies the cluster and the faults.
//
// One history takes these steps:
//
//  1. A seed chooses a plan: the database, the workload and the faults (plan.go).
//  2. Three members start, with TLS (stage.go), and for power cuts on disks of their own (disk.go).
//  3. etcd's traffic runs (recording.go) before, during and after each fault (faults.go).
//  4. etcd reads the persisted requests from its log. Here they are rebuilt (persisted.go) from a complete watch
//     (witness.go), which no compaction may overtake (gate.go).
//  5. etcd's validation judges the history, and a failure keeps its report (verdict.go). The revisions in the
//     answers shorten its search (narrow.go).
//
// etcd's traffic has no seed, so a seed repeats the plan, but not the calls.
package robustness

import "testing"

func check(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}
