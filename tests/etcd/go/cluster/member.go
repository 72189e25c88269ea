package integration

import (
	"context"
	"crypto/tls"
	"fmt"
	"io"
	"net"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"go.etcd.io/etcd/clientv3"
	"go.etcd.io/etcd/etcdserver/api/v3rpc/rpctypes"
	pb "go.etcd.io/etcd/etcdserver/etcdserverpb"
	"go.etcd.io/etcd/pkg/transport"
	"go.etcd.io/etcd/pkg/types"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"

	"calamus/tests/testbed"
)

// ServerConfig is the settings of a member that tests read or change.
type ServerConfig struct {
	Name, DataDir     string
	PeerURLs          types.URLs
	ElectionTicks     int
	QuotaBackendBytes int64
	CorruptCheckTime  time.Duration
}

// ReqTimeout is how long a request may take.
func (*ServerConfig) ReqTimeout() time.Duration { return 5*time.Second + 2*electionTimeout }

// A route leads from the address that a member advertises to the one on which it listens.
type route struct{ address, target string }

// A member is one process. Clients reach it through a proxy at its front, and its peers through a relay at its back.
type member struct {
	ServerConfig
	// ClientTLSInfo and DialOptions are for new clients.
	ClientTLSInfo *transport.TLSInfo
	DialOptions   []grpc.DialOption

	// s is what etcd's tests call the server.
	s *member

	cluster     *cluster
	learner     bool
	tls         *tls.Config
	front, back route
	// id is its name in the testbed. A test may have several clusters.
	id      string
	started atomic.Bool
}

func (c *cluster) newMember(t testing.TB, advertise string) *member {
	m := &member{cluster: c, ClientTLSInfo: c.config.ClientTLS}
	m.s = m
	m.Name = fmt.Sprint("m", len(c.Members))
	m.PeerURLs = types.MustNewURLs([]string{"http://" + advertise})
	m.ElectionTicks = electionTicks
	m.QuotaBackendBytes = c.config.QuotaBackendBytes
	var err error
	m.DataDir, err = os.MkdirTemp("", m.Name+"-")
	check(t, err)
	if m.ClientTLSInfo != nil {
		m.tls, err = m.ClientTLSInfo.ClientConfig()
		check(t, err)
	}
	m.id = filepath.Base(m.DataDir)

	m.front.target = freeAddress()
	check(t, bed().Ask("proxy", testbed.Fields{"target": m.front.target}, &m.front.address))
	m.connections("refuse")
	m.back = route{address: advertise, target: product().peerAddress(m.front.target)}
	check(t, bed().Do("relay", testbed.Fields{"name": m.id, "address": m.back.address, "target": m.back.target}))
	return m
}

// Launch starts the process, and waits until it takes connections.
func (m *member) Launch() error {
	start := testbed.Fields{"name": m.id, "program": serverBinary(), "arguments": product().arguments(m)}
	if err := bed().Do("start", start); err != nil {
		return err
	}
	m.started.Store(true)

	err := until(m.Name+" to listen", func() error {
		if !m.runs() {
			return nil
		}
		link, err := net.Dial("tcp", m.front.target)
		if err == nil {
			link.Close()
		}
		return err
	})
	if err != nil {
		return err
	}
	if !m.runs() {
		return fmt.Errorf("%s ended at its start:\n%s", m.Name, bed().Log(m.id))
	}
	m.connections("pass")
	return nil
}

func (m *member) runs() bool {
	return m.started.Load() && bed().Do("check", testbed.Fields{"name": m.id}) == nil
}

func (m *member) StopNotify() <-chan struct{} {
	ended := make(chan struct{})
	go func() {
		for m.runs() {
			time.Sleep(tickDuration)
		}
		close(ended)
	}()
	return ended
}

// Stop kills the process: in etcd's tests a member that stops does not hand over its leadership.
func (m *member) Stop(testing.TB) {
	m.connections("refuse")
	// A member that a test has removed may have ended by itself.
	_ = bed().Do("kill", testbed.Fields{"name": m.id})
	m.started.Store(false)
}

func (m *member) Restart(t testing.TB) error {
	// Most tests ignore the result.
	check(t, m.Launch())
	return nil
}

// Terminate stops the member for good. A panic in its log fails the test.
func (m *member) Terminate(t testing.TB) {
	m.Stop(t)
	check(t, os.RemoveAll(m.DataDir))
	if _, rest, found := strings.Cut(bed().Log(m.id), "panicked at"); found && t != nil {
		t.Errorf("%s panicked at%.2000s", m.Name, rest)
	}
}

// GRPCAddr is the endpoint for clients. Without TLS it has no scheme, since "http" would override a client's TLS.
func (m *member) GRPCAddr() string {
	if m.tls != nil {
		return "https://" + m.front.address
	}
	return m.front.address
}

func NewClientV3(m *member) (client *clientv3.Client, err error) {
	config := clientv3.Config{Endpoints: []string{m.GRPCAddr()}, DialTimeout: 5 * time.Second}
	config.DialOptions = append([]grpc.DialOption{grpc.WithBlock()}, m.DialOptions...)
	config.MaxCallSendMsgSize = m.cluster.config.ClientMaxCallSendMsgSize
	config.MaxCallRecvMsgSize = m.cluster.config.ClientMaxCallRecvMsgSize
	if m.ClientTLSInfo != nil {
		if config.TLS, err = m.ClientTLSInfo.ClientConfig(); err != nil {
			return nil, err
		}
	}
	return clientv3.New(config)
}

// ask makes a call on a new connection, past the proxies.
func (m *member) ask(call func(context.Context, *grpc.ClientConn) error) error {
	security := grpc.WithInsecure()
	if m.tls != nil {
		security = grpc.WithTransportCredentials(credentials.NewTLS(m.tls))
	}
	link, err := grpc.Dial(m.front.target, security)
	if err != nil {
		return err
	}
	defer link.Close()
	ctx, cancel := context.WithTimeout(context.Background(), 2*time.Second)
	defer cancel()
	return call(ctx, link)
}

func (m *member) status() (status *pb.StatusResponse, err error) {
	err = m.ask(func(ctx context.Context, link *grpc.ClientConn) (err error) {
		status, err = pb.NewMaintenanceClient(link).Status(ctx, &pb.StatusRequest{})
		return err
	})
	return status, err
}

// read succeeds if the member answers a read, or asks for a user.
func (m *member) read(serializable bool) error {
	return m.ask(func(ctx context.Context, link *grpc.ClientConn) error {
		_, err := pb.NewKVClient(link).Range(ctx, &pb.RangeRequest{Key: []byte("/"), Serializable: serializable})
		if rpctypes.Error(err) == rpctypes.ErrUserEmpty {
			return nil
		}
		return err
	})
}

func (m *member) WaitStarted(t testing.TB) {
	check(t, until(m.Name+" to answer", func() error { return m.read(true) }))
}

func (m *member) WaitOK(t testing.TB) {
	check(t, until(m.Name+" to have a leader", func() error { return m.read(false) }))
}

func (m *member) ReadyNotify() <-chan struct{} {
	m.WaitStarted(nil)
	ready := make(chan struct{})
	close(ready)
	return ready
}

func (m *member) ID() types.ID {
	status, err := m.status()
	check(nil, err)
	return types.ID(status.Header.MemberId)
}

// checkLeaderTransition waits until m follows another leader than old, and returns that one.
func checkLeaderTransition(m *member, old uint64) (leader uint64) {
	check(nil, until("another leader", func() error {
		status, err := m.status()
		if err != nil {
			return err
		}
		if leader = status.Leader; leader == 0 || leader == old {
			return fmt.Errorf("%s follows %x", m.Name, leader)
		}
		return nil
	}))
	return leader
}

// TransferLeadership has no counterpart in the API. The tests that call it are left out.
func (m *member) TransferLeadership() error { return fmt.Errorf("not a call of the API") }

func (m *member) Alarm(_ context.Context, request *pb.AlarmRequest) (answer *pb.AlarmResponse, err error) {
	err = m.ask(func(ctx context.Context, link *grpc.ClientConn) (err error) {
		answer, err = pb.NewMaintenanceClient(link).Alarm(ctx, request)
		return err
	})
	return answer, err
}

// Metric returns the value of a series, or 0 if the member has none of that name.
func (m *member) Metric(name string) (string, error) {
	client := http.Client{Transport: &http.Transport{DisableKeepAlives: true}, Timeout: patience}
	answer, err := client.Get("http://" + m.front.target + "/metrics")
	if err != nil {
		return "", err
	}
	defer answer.Body.Close()
	page, err := io.ReadAll(answer.Body)
	_, rest, found := strings.Cut(string(page), "\n"+product().series(name)+" ")
	if !found {
		return "0", err
	}
	value, _, _ := strings.Cut(rest, "\n")
	return value, err
}
