// Package cluster runs three members on loopback, and breaks them.
//
// The members get etcd's flags only. The variable ETCD_UNDER_TEST names their program: a link named etcd to Calamus,
// or etcd itself, which shows whose fault a failure is.
package cluster

import (
	"cmp"
	"context"
	"crypto/tls"
	"fmt"
	"os"
	"testing"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
)

const (
	founderCount = 3
	// Patience limits every wait. It is long because test machines are busy.
	Patience     = 60 * time.Second
	pollInterval = 20 * time.Millisecond
	callTimeout  = 2 * time.Second
)

// Options describe a cluster. The zero value has no TLS, and etcd's defaults.
type Options struct {
	// Program is a link named etcd that the members run in place of ETCD_UNDER_TEST.
	Program string
	// Folder returns the folder that gets the data directory of the member of this name.
	Folder func(name string) string
	// Flags returns further flags for the member of this name.
	Flags func(name string) []string
	// Environment returns its variables, for the settings that only Calamus has.
	Environment func(name string) map[string]string
	// ClientTLS is what clients connect with. If it is set, the client URLs begin with https.
	ClientTLS *tls.Config
	// PeerTLS makes the peer URLs begin with https.
	PeerTLS bool
	// CommandFlags are those with which [Cluster.Calamus] is let in at the peer URLs.
	CommandFlags []string
}

// Cluster begins as three running members. They end with the test.
type Cluster struct {
	Members []*Member
	// named counts the members that it has ever had.
	named   int
	bed     bed
	options Options
	t       testing.TB
}

// Start starts the members at the same time, and returns once all of them vote and serve.
func Start(t testing.TB, options Options) *Cluster {
	t.Helper()
	options.Program = cmp.Or(options.Program, os.Getenv("ETCD_UNDER_TEST"))
	if options.Program == "" {
		t.Fatal("ETCD_UNDER_TEST names no program: run these tests by tests/go/run")
	}
	cluster := &Cluster{bed: bedOf(t), options: options, t: t}
	for range founderCount {
		cluster.Members = append(cluster.Members, cluster.newMember())
	}
	for _, member := range cluster.Members {
		cluster.prepare(member)
	}
	for _, member := range cluster.Members {
		member.Start()
	}
	cluster.AwaitHealth()
	return cluster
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
	return c.Connect(c.ClientURLs())
}

// Connect returns a new client of these endpoints. It is closed with the test.
func (c *Cluster) Connect(endpoints []string) *clientv3.Client {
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
		Eventually(c.t, member.Name+" knows all voters", member.knowsVoters(len(c.Members)))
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

// Without returns the other members.
func (c *Cluster) Without(absent *Member) []*Member {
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
	eventually(t, what, callTimeout, attempt)
}

// eventually gives each attempt this much time.
func eventually(t testing.TB, what string, timeout time.Duration, attempt func(context.Context) error) {
	t.Helper()
	deadline := time.Now().Add(Patience)
	for {
		ctx, cancel := context.WithTimeout(context.Background(), timeout)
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
