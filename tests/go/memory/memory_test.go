// Package memory overloads a node that has default settings, and the memory of a small pod.
package memory

import (
	"context"
	"crypto/rand"
	"flag"
	"fmt"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	api "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"

	"calamus/tests/cluster"
)

var limitMiB = flag.Int("limit-mib", 512, "the limit of the node's cgroup")

const (
	writersPerDatabase = 4
	keysPerDatabase    = 800
	putsPerPhase       = 30_000
	// A client pauses this long after a refusal.
	backoff = 50 * time.Millisecond
)

var valueSizes = []int{200, 4000, 4000, 60_000}

type load struct {
	t     *testing.T
	group cgroup
	puts  atomic.Int64
}

func (l *load) dial(address string) *grpc.ClientConn {
	connection, err := grpc.NewClient(address,
		grpc.WithTransportCredentials(insecure.NewCredentials()),
		grpc.WithDefaultCallOptions(grpc.MaxCallRecvMsgSize(1<<30)),
		// What the client does not read then stays in the node.
		grpc.WithInitialWindowSize(64<<10))
	check(l.t, err)
	l.t.Cleanup(func() { _ = connection.Close() })
	return connection
}

// repeat makes a call again and again, until the test ends.
func (l *load) repeat(call func(ctx context.Context, round int) error) {
	ctx := l.t.Context()
	go func() {
		for round := 0; ctx.Err() == nil; round++ {
			if call(ctx, round) != nil {
				time.Sleep(backoff)
			}
		}
	}()
}

func (l *load) write(address string) {
	client := api.NewKVClient(l.dial(address))
	for writer := range writersPerDatabase {
		l.repeat(func(ctx context.Context, round int) error {
			key := fmt.Sprint("k", (round*writersPerDatabase+writer)%keysPerDatabase)
			value := make([]byte, valueSizes[round%len(valueSizes)])
			_, _ = rand.Read(value)
			_, err := client.Put(ctx, &api.PutRequest{Key: []byte(key), Value: value})
			if err == nil {
				l.puts.Add(1)
			}
			return err
		})
	}
}

func (l *load) list(address string) {
	client := api.NewKVClient(l.dial(address))
	l.repeat(func(ctx context.Context, _ int) error {
		_, err := client.Range(ctx, &api.RangeRequest{Key: []byte("k"), RangeEnd: []byte("l")})
		return err
	})
}

// stall opens a connection with two watch streams that nobody reads.
func (l *load) stall(address string) {
	client := api.NewWatchClient(l.dial(address))
	create := &api.WatchCreateRequest{Key: []byte("k"), RangeEnd: []byte("l")}
	for range 2 {
		go func() {
			if stream, err := client.Watch(l.t.Context()); err == nil {
				_ = stream.Send(&api.WatchRequest{RequestUnion: &api.WatchRequest_CreateRequest{CreateRequest: create}})
			}
		}()
	}
}

// endure returns once the node has taken the puts of one phase.
func (l *load) endure(phase string) {
	began, goal, peakMiB := time.Now(), l.puts.Load()+putsPerPhase, 0
	for l.puts.Load() < goal {
		usedMiB, lives := l.group.anonymousMiB()
		if !lives {
			l.t.Fatalf("%s: the node was killed, at %d MiB or more", phase, peakMiB)
		}
		if time.Since(began) > 5*cluster.Patience {
			l.t.Fatalf("%s: the writes have stopped", phase)
		}
		peakMiB = max(peakMiB, usedMiB)
		time.Sleep(10 * time.Millisecond)
	}
	l.t.Logf("%s: at most %d MiB, and %.0f s", phase, peakMiB, time.Since(began).Seconds())
}

// startNode returns the addresses of etcd's API in this many new databases.
func startNode(t *testing.T, group cgroup, databases int) []string {
	program, err := filepath.EvalSymlinks(os.Getenv("ETCD_UNDER_TEST"))
	check(t, err)
	own := cluster.FreeAddress(t)
	var addresses []string
	for range databases {
		addresses = append(addresses, cluster.FreeAddress(t))
	}
	// Most containers refuse io_uring.
	cluster.NewProcess(t, "node", "/bin/sh", group.shellArguments(program, "serve", "--bootstrap", "--name=n1", "--no-io-uring",
		"--dir="+t.TempDir(), "--listen="+own, "--etcd", "--etcd-databases-listen="+strings.Join(addresses, ","))).Start()

	operate := func(arguments ...string) {
		if output, err := exec.Command(program, append(arguments, "--endpoints="+own)...).CombinedOutput(); err != nil {
			t.Fatalf("calamus %v: %v: %s", arguments, err, output)
		}
	}
	operate("cluster", "wait", "--ready")
	for number, address := range addresses {
		_, port, _ := net.SplitHostPort(address)
		operate("database", "create", fmt.Sprint("d", number), "--etcd-port="+port)
	}
	return addresses
}

func TestANodeAtAllItsLimitsIsNotKilled(t *testing.T) {
	// These follow the budget, as docs/operations/memory.md says.
	budgetMiB := *limitMiB / 4 * 3
	databases, connections := budgetMiB/8-1, budgetMiB*6

	l := &load{t: t, group: newCgroup(t, *limitMiB)}
	addresses := startNode(t, l.group, databases)
	for _, address := range addresses {
		l.write(address)
	}
	l.endure("writes")
	for _, address := range addresses {
		l.list(address)
	}
	l.endure("writes and lists")
	for number := range connections {
		l.stall(addresses[number%databases])
	}
	l.endure("writes, lists and stalled watchers")
}
