// Package integration takes the place of etcd's package of that name. etcd's tests find the names that they use, and
// get real processes on loopback instead of servers inside the test.
//
//	cluster.go  forms a cluster and finds its leader
//	member.go   starts, stops and asks one member
//	server.go   the command lines of Calamus and, for comparison, of etcd
//	faults.go   drops and holds connections, and makes partitions
//	testbed.go  the testbed, which has the processes, ports and proxies
package integration

import (
	"context"
	"fmt"
	"log"
	"math/rand"
	"net/url"
	"os"
	"sync"
	"testing"
	"time"

	"go.etcd.io/etcd/clientv3"
	"go.etcd.io/etcd/etcdserver/api/v3election/v3electionpb"
	"go.etcd.io/etcd/etcdserver/api/v3lock/v3lockpb"
	pb "go.etcd.io/etcd/etcdserver/etcdserverpb"
	"go.etcd.io/etcd/pkg/transport"
	"google.golang.org/grpc"
)

const (
	// RequestWaitTimeout is how long the tests wait for an answer, or for a member to miss its leader.
	RequestWaitTimeout = 4 * time.Second
	// ThroughProxy would mean etcd's gRPC proxy.
	ThroughProxy = false

	tickDuration = 10 * time.Millisecond

	// patience limits each wait of this package.
	patience = 40 * time.Second

	defaultTokenJWT = "jwt"
)

// electionTimeout comes from `run`. Tests count it in ticks.
var (
	electionTimeout, _ = time.ParseDuration(os.Getenv("ELECTION_MS") + "ms")
	electionTicks      = int(electionTimeout / tickDuration)
)

var (
	testTLSInfo          = certificates("fixtures", "server")
	testTLSInfoIP        = certificates("fixtures", "server-ip")
	testTLSInfoExpired   = certificates("fixtures-expired", "server")
	testTLSInfoExpiredIP = certificates("fixtures-expired", "server-ip")
)

func certificates(folder, name string) transport.TLSInfo {
	stem := folder + "/" + name
	return transport.TLSInfo{CertFile: stem + ".crt", KeyFile: stem + ".key.insecure", TrustedCAFile: folder + "/ca.crt"}
}

// ClusterConfig is what a test asks for.
type ClusterConfig struct {
	Size               int
	SkipCreatingClient bool

	ClientMaxCallSendMsgSize, ClientMaxCallRecvMsgSize int

	// These become flags of the server, where it has them.
	ClientTLS                                *transport.TLSInfo
	MaxTxnOps, MaxRequestBytes, AuthTokenTTL uint
	QuotaBackendBytes                        int64
	WatchProgressNotifyInterval              time.Duration

	// These have no effect.
	PeerTLS                                       *transport.TLSInfo
	AuthToken                                     string
	UseGRPC, UseIP                                bool
	SnapshotCount, SnapshotCatchUpEntries         uint64
	EnableLeaseCheckpoint, LeaseCheckpointPersist bool
	LeaseCheckpointInterval, GRPCKeepAliveMinTime time.Duration
	CorruptCheckTime                              time.Duration
}

// check ends the test if err is set. Some tests pass no t.
func check(t testing.TB, err error) {
	if err == nil {
		return
	}
	if t == nil {
		log.Fatal(err)
	}
	t.Helper()
	t.Fatal(err)
}

// until repeats attempt until it succeeds, or patience ends.
func until(what string, attempt func() error) error {
	for end := time.Now().Add(patience); ; time.Sleep(tickDuration) {
		err := attempt()
		if err == nil {
			return nil
		}
		if time.Now().After(end) {
			return fmt.Errorf("waited in vain for %s: %w", what, err)
		}
	}
}

type cluster struct {
	Members []*member
	config  *ClusterConfig
}

// NewClusterByConfig prepares the members, and starts none.
func NewClusterByConfig(t testing.TB, config *ClusterConfig) *cluster {
	c := &cluster{config: config}
	for len(c.Members) < config.Size {
		c.Members = append(c.Members, c.newMember(t, freeAddress()))
	}
	return c
}

// Launch starts all members, and waits until they vote and agree on a leader.
func (c *cluster) Launch(t testing.TB) {
	for _, m := range c.Members {
		check(t, m.Launch())
	}
	check(t, product().awaitVoters(c))
	c.WaitLeader(t)
}

func (c *cluster) Terminate(t testing.TB) {
	for _, m := range c.Members {
		m.Terminate(t)
	}
}

// Only a test that is left out calls these two.

func (c *cluster) AddMember(t testing.TB)              { t.Fatal("not implemented") }
func (c *cluster) RemoveMember(t testing.TB, _ uint64) { t.Fatal("not implemented") }

func (c *cluster) WaitLeader(t testing.TB) int { return c.waitLeader(t, c.Members) }

// waitLeader waits until those of members that run follow one of them, which answers a read. It returns its index.
func (c *cluster) waitLeader(t testing.TB, members []*member) (index int) {
	check(t, until("a leader", func() error {
		index = -1
		leaders := map[uint64]bool{}
		for i, m := range members {
			if !m.runs() {
				continue
			}
			status, err := m.status()
			if err != nil {
				return err
			}
			leaders[status.Leader] = true
			if status.Leader == status.Header.MemberId {
				index = i
			}
		}
		if index < 0 || len(leaders) != 1 {
			return fmt.Errorf("the members follow %v", leaders)
		}
		return members[index].read(false)
	}))
	return index
}

// ClusterV3 is a cluster with a client for each member.
type ClusterV3 struct {
	*cluster
	mu      sync.Mutex
	clients []*clientv3.Client
}

func NewClusterV3(t testing.TB, config *ClusterConfig) *ClusterV3 {
	c := &ClusterV3{cluster: NewClusterByConfig(t, config)}
	c.Launch(t)
	for i := 0; i < config.Size && !config.SkipCreatingClient; i++ {
		client, err := NewClientV3(c.Members[i])
		check(t, err)
		c.clients = append(c.clients, client)
	}
	return c
}

func (c *ClusterV3) Client(i int) *clientv3.Client { return c.clients[i] }
func (c *ClusterV3) RandClient() *clientv3.Client  { return c.Client(rand.Intn(len(c.clients))) }

// TakeClient leaves closing a client to the test.
func (c *ClusterV3) TakeClient(i int) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.clients[i] = nil
}

func (c *ClusterV3) Terminate(t testing.TB) {
	c.mu.Lock()
	defer c.mu.Unlock()
	for _, client := range c.clients {
		if client != nil {
			client.Close()
		}
	}
	c.cluster.Terminate(t)
}

// AddAndLaunchLearnerMember adds a learner in the server's own way.
func (c *ClusterV3) AddAndLaunchLearnerMember(t testing.TB) {
	m := c.newMember(t, freeAddress())
	m.learner = true
	check(t, product().announce(c.Client(0), m))
	c.Members = append(c.Members, m)
	check(t, m.Launch())
	m.WaitStarted(t)
	check(t, until("the learner in the list of members", func() error {
		learners, err := c.GetLearnerMembers()
		if err == nil && (len(learners) == 0 || learners[0].Name == "") {
			err = fmt.Errorf("the learners are %v", learners)
		}
		return err
	}))
}

// MustNewMember prepares the member that a call of MemberAdd has announced.
func (c *ClusterV3) MustNewMember(t testing.TB, added *clientv3.MemberAddResponse) *member {
	address, err := url.Parse(added.Member.PeerURLs[0])
	check(t, err)
	m := c.newMember(t, address.Host)
	m.learner = added.Member.IsLearner
	return m
}

func (c *ClusterV3) GetLearnerMembers() (learners []*pb.Member, err error) {
	list, err := c.Client(0).MemberList(context.Background())
	for i := 0; err == nil && i < len(list.Members); i++ {
		if list.Members[i].IsLearner {
			learners = append(learners, list.Members[i])
		}
	}
	return learners, err
}

// WaitClientV3 waits until kv answers a read.
func WaitClientV3(t testing.TB, kv clientv3.KV) {
	ctx, cancel := context.WithTimeout(context.Background(), patience)
	defer cancel()
	check(t, until("a read", func() error {
		_, err := kv.Get(ctx, "/")
		return err
	}))
}

// waitForReady is for an edit that `run` makes.
var waitForReady = grpc.WaitForReady(true)

// grpcAPI is the services without the client's retries.
type grpcAPI struct {
	Auth        pb.AuthClient
	Election    v3electionpb.ElectionClient
	KV          pb.KVClient
	Lease       pb.LeaseClient
	Lock        v3lockpb.LockClient
	Maintenance pb.MaintenanceClient
	Watch       pb.WatchClient
}

func toGRPC(client *clientv3.Client) grpcAPI {
	link := client.ActiveConnection()
	return grpcAPI{
		Auth:        pb.NewAuthClient(link),
		Election:    v3electionpb.NewElectionClient(link),
		KV:          pb.NewKVClient(link),
		Lease:       pb.NewLeaseClient(link),
		Lock:        v3lockpb.NewLockClient(link),
		Maintenance: pb.NewMaintenanceClient(link),
		Watch:       pb.NewWatchClient(link),
	}
}
