package integration

import (
	"context"
	"os"
	"strings"
	"testing"
	"time"
)

// runner runs etcd's stress program against three members, and returns its output and whether it was still running.
func runner(t *testing.T, limit time.Duration, arguments ...string) (output string, stopped bool) {
	c := NewClusterV3(t, &ClusterConfig{Size: 3, SkipCreatingClient: true})
	defer c.Terminate(t)
	var endpoints []string
	for _, m := range c.Members {
		endpoints = append(endpoints, m.GRPCAddr())
	}
	ctx, cancel := context.WithTimeout(context.Background(), limit)
	defer cancel()
	arguments = append(arguments, "--req-rate=500", "--endpoints="+strings.Join(endpoints, ","))
	text, err := command(ctx, os.Getenv("ETCD_RUNNER"), arguments...).CombinedOutput()
	if err != nil && ctx.Err() == nil {
		t.Fatalf("%v:\n%s", err, text)
	}
	return string(text), err != nil
}

func runToEnd(t *testing.T, arguments ...string) {
	if output, stopped := runner(t, 50*time.Second, arguments...); stopped {
		t.Fatalf("it did not finish:\n%s", output)
	}
}

func TestRunnerElection(t *testing.T)  { runToEnd(t, "election", "--rounds=20") }
func TestRunnerLockRacer(t *testing.T) { runToEnd(t, "lock-racer", "--rounds=15") }
func TestRunnerWatcher(t *testing.T)   { runToEnd(t, "watcher", "--rounds=1", "--total-keys=300") }

// The renewer never ends by itself. It renews a lease of 3 seconds once a second.
func TestRunnerLeaseRenewer(t *testing.T) {
	if output, _ := runner(t, 10*time.Second, "lease-renewer", "--ttl=3"); strings.Count(output, "renewed lease") < 6 {
		t.Fatalf("too few renewals:\n%s", output)
	}
}
