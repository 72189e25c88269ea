// Package cluster runs three members on loopback, and breaks them.
//
// The members get etcd's flags only. The variable ETCD_UNDER_TEST names their program: a link named etcd to Calamus,
// or etcd itself, which shows whose fault a failure is.
package cluster

import (
	"context"
	"crypto/tls"
	"fmt"
	"os"
	"strings"
	"testing"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"

	"calamus/tests/testbed"
)

const (
	size = 3
	// Patience limits every wait. It is long because test machines are busy.
	Patience     = 60 * time.Second
	pollInterval = 20 * time.Millisecond
	callTimeout  = 2 * time.Second
)

// Options describe a cluster. The zero value has no TLS, and etcd's defaults.
type Options struct {
	// Flags returns further flags for the member of this name.
	Flags func(name string) []string
	// Environment returns its variables, for the settings that only Calamus has.
	Environment func(name string) map[string]string
	// ClientTLS is what clients connect with. If it is set, the client URLs begin with https.
	ClientTLS *tls.Config
	// PeerTLS makes the peer URLs begin with https.
	PeerTLS bool
}

// Cluster is three running members. They end with the test.
type Cluster struct {
	Members []*Member
	bed     bed
	options Options
	t       testing.TB
}

// Start starts the members at the same time, and returns once all of them vote and serve.
func Start(t testing.TB, options Options) *Cluster {
	t.Helper()
	program := os.Getenv("ETCD_UNDER_TEST")
	if program == "" {
		t.Fatal("ETCD_UNDER_TEST names no program: run these tests by tests/go/run")
	}
	cluster := &Cluster{bed: bedOf(t), options: options, t: t}
	home := t.TempDir()
	var founders []string
	for number := 1; number <= size; number++ {
		member := cluster.newMember(home, fmt.Sprintf("n%d", number))
		cluster.Members = append(cluster.Members, member)
		founders = append(founders, member.Name+"="+member.peerURL)
	}
	for _, member := range cluster.Members {
		arguments := append(cluster.flags(member), "--initial-cluster="+strings.Join(founders, ","))
		member.Process = NewProcess(t, member.Name, program, arguments)
		if options.Environment != nil {
			member.environment = options.Environment(member.Name)
		}
		relay := testbed.Fields{"name": member.id, "address": member.relayAddress, "target": member.peerListenAddress}
		cluster.bed.do("relay", relay)
	}
	for _, member := range cluster.Members {
		member.Start()
	}
	for _, member := range cluster.Members {
		member.client = cluster.connect([]string{member.ClientURL})
	}
	cluster.AwaitHealth()
	return cluster
}

func (c *Cluster) flags(member *Member) []string {
	flags := []string{
		"--name=" + member.Name,
		"--data-dir=" + member.dataDir,
		"--listen-client-urls=" + member.ClientURL,
		"--advertise-client-urls=" + member.ClientURL,
		"--listen-peer-urls=" + url(c.options.PeerTLS, member.peerListenAddress),
		"--initial-advertise-peer-urls=" + member.peerURL,
		"--listen-metrics-urls=" + member.MetricsURL,
	}
	if c.options.Flags != nil {
		flags = append(flags, c.options.Flags(member.Name)...)
	}
	return flags
}

// ClientURLs returns the address of each member for clients.
func (c *Cluster) ClientURLs() []string {
	var urls []string
	for _, member := range c.Members {
		urls = append(urls, member.ClientURL)
	}
	return urls
}

// Client returns a new client of all members. It is closed with the test.
func (c *Cluster) Client() *clientv3.Client {
	return c.connect(c.ClientURLs())
}

func (c *Cluster) connect(endpoints []string) *clientv3.Client {
	client, err := clientv3.New(clientv3.Config{
		Endpoints:   endpoints,
		TLS:         c.options.ClientTLS,
		DialOptions: quickReconnects(),
		Logger:      zap.NewNop(),
	})
	if err != nil {
		c.t.Fatal(err)
	}
	c.t.Cleanup(func() { _ = client.Close() })
	return client
}

// AwaitHealth returns once all members vote, and each serves a linearizable read.
func (c *Cluster) AwaitHealth() {
	c.t.Helper()
	for _, member := range c.Members {
		Eventually(c.t, member.Name+" serves", member.read)
		Eventually(c.t, member.Name+" knows three voters", member.knowsAllVoters)
	}
}

// Leader waits until a member says that it leads, and returns it.
func (c *Cluster) Leader() *Member {
	c.t.Helper()
	return c.leaderAmong(c.Members)
}

func (c *Cluster) leaderAmong(members []*Member) *Member {
	c.t.Helper()
	var leader *Member
	Eventually(c.t, "a member leads", func(ctx context.Context) error {
		for _, member := range members {
			status, err := member.status(ctx)
			if err != nil {
				return err
			}
			if status.Leader == status.Header.MemberId {
				leader = member
				return nil
			}
		}
		return fmt.Errorf("none of %d members leads", len(members))
	})
	return leader
}

func (c *Cluster) without(absent *Member) []*Member {
	var others []*Member
	for _, member := range c.Members {
		if member != absent {
			others = append(others, member)
		}
	}
	return others
}

// ids returns the names that the testbed has for these members.
func ids(members ...*Member) []string {
	var names []string
	for _, member := range members {
		names = append(names, member.id)
	}
	return names
}

// Eventually repeats an attempt until it succeeds, and fails the test after [Patience].
func Eventually(t testing.TB, what string, attempt func(context.Context) error) {
	t.Helper()
	deadline := time.Now().Add(Patience)
	for {
		ctx, cancel := context.WithTimeout(context.Background(), callTimeout)
		err := attempt(ctx)
		cancel()
		if err == nil {
			return
		}
		if time.Now().After(deadline) {
			t.Fatalf("waited %v until %s; the last attempt: %v", Patience, what, err)
		}
		time.Sleep(pollInterval)
	}
}
