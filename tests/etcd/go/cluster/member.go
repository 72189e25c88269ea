package integration

import (
	"context"
	"crypto/tls"
	"fmt"
	"io"
	"net"
	"net/http"
	"os"
	"os/exec"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"

	"go.etcd.io/etcd/clientv3"
	"go.etcd.io/etcd/etcdserver/api/v3rpc/rpctypes"
	pb "go.etcd.io/etcd/etcdserver/etcdserverpb"
	"go.etcd.io/etcd/pkg/transport"
	"go.etcd.io/etcd/pkg/types"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"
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

// A member is one process. Clients reach it through one proxy, and its peers through another.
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
	front, back *proxy

	mu      sync.Mutex
	process *os.Process
	ended   chan struct{}
}

func (c *cluster) newMember(t testing.TB, advertise string) *member {
	m := &member{cluster: c, ClientTLSInfo: c.config.ClientTLS, ended: make(chan struct{})}
	close(m.ended)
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
	m.front = &proxy{address: freeAddress(), target: freeAddress()}
	m.back = &proxy{address: advertise, target: product().peerAddress(m.front.target)}
	m.back.holds = func(link net.Conn) bool { return c.network.separates(m, link) }
	return m
}

// Launch starts the process, and waits until it takes connections. Its output goes to a file beside its directory.
func (m *member) Launch() error {
	if m.runs() {
		return fmt.Errorf("%s runs already", m.Name)
	}
	output, err := os.OpenFile(m.DataDir+".log", os.O_CREATE|os.O_APPEND|os.O_WRONLY, 0o600)
	if err != nil {
		return err
	}
	defer output.Close()
	child := command(context.Background(), serverBinary(), product().arguments(m)...)
	child.Stdout, child.Stderr = output, output
	if err := m.back.open(); err != nil {
		return err
	}
	if err := child.Start(); err != nil {
		return err
	}
	ended := make(chan struct{})
	m.mu.Lock()
	m.process, m.ended = child.Process, ended
	m.mu.Unlock()
	go func() {
		child.Wait()
		close(ended)
	}()

	err = until(m.Name+" to listen", func() error {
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
		return fmt.Errorf("%s ended at its start:\n%s", m.Name, m.output())
	}
	return m.front.open()
}

// command prepares a child that ends with the test, and takes no settings from the environment.
func command(ctx context.Context, program string, arguments ...string) *exec.Cmd {
	child := exec.CommandContext(ctx, program, arguments...)
	child.Env = []string{"RUST_BACKTRACE=1"}
	child.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL}
	return child
}

func (m *member) output() string {
	text, _ := os.ReadFile(m.DataDir + ".log")
	return string(text)
}

func (m *member) StopNotify() <-chan struct{} {
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.ended
}

func (m *member) runs() bool {
	select {
	case <-m.StopNotify():
		return false
	default:
		return true
	}
}

// Stop kills the process: in etcd's tests a member that stops does not hand over its leadership.
func (m *member) Stop(testing.TB) {
	m.front.close()
	m.mu.Lock()
	if m.process != nil {
		m.process.Kill()
	}
	m.mu.Unlock()
	<-m.StopNotify()
	m.back.close()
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
	if _, rest, found := strings.Cut(m.output(), "panicked at"); found && t != nil {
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

// These act on the connections of clients.

func (m *member) DropConnections()    { m.front.drop() }
func (m *member) PauseConnections()   { m.front.paused.Store(true) }
func (m *member) UnpauseConnections() { m.front.paused.Store(false) }
func (m *member) Blackhole()          { m.front.silent.Store(true) }
func (m *member) Unblackhole() {
	m.front.drop()
	m.front.silent.Store(false)
}

// These act on the connections between members.

func (m *member) InjectPartition(_ testing.TB, others ...*member) {
	m.cluster.network.set(m, others, true)
}
func (m *member) RecoverPartition(_ testing.TB, others ...*member) {
	m.cluster.network.set(m, others, false)
}
func (m *member) Pause()  { m.InjectPartition(nil, m.cluster.Members...) }
func (m *member) Resume() { m.RecoverPartition(nil, m.cluster.Members...) }
