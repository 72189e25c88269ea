package cluster

import (
	"context"
	"fmt"
	"path/filepath"
	"strings"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc"
	"google.golang.org/grpc/backoff"

	"calamus/tests/testbed"
)

// Member is one process of a cluster.
type Member struct {
	*Process
	Name       string
	ClientURL  string
	MetricsURL string

	dataDir string
	// The peers know only peerURL. There the relay listens, at relayAddress, and passes on to peerListenAddress.
	peerURL           string
	relayAddress      string
	peerListenAddress string
	// client talks to this member alone.
	client *clientv3.Client
}

func (c *Cluster) newMember() *Member {
	c.named++
	name := fmt.Sprintf("n%d", c.named)
	home := c.t.TempDir()
	if c.options.Folder != nil {
		home = c.options.Folder(name)
	}
	relayAddress := FreeAddress(c.t)
	return &Member{
		Name:              name,
		ClientURL:         url(c.options.ClientTLS != nil, FreeAddress(c.t)),
		MetricsURL:        url(false, FreeAddress(c.t)),
		dataDir:           filepath.Join(home, name),
		peerURL:           url(c.options.PeerTLS, relayAddress),
		relayAddress:      relayAddress,
		peerListenAddress: FreeAddress(c.t),
	}
}

// prepare gives a listed member its process, its relay and its client, and does not start it.
func (c *Cluster) prepare(member *Member, flags ...string) {
	member.Process = NewProcess(c.t, member.Name, c.options.Program, append(c.flags(member), flags...))
	if c.options.Environment != nil {
		member.environment = c.options.Environment(member.Name)
	}
	c.bed.do("relay", testbed.Fields{"name": member.id, "address": member.relayAddress, "target": member.peerListenAddress})
	member.client = c.Connect([]string{member.ClientURL})
}

func (c *Cluster) flags(member *Member) []string {
	var peers []string
	for _, peer := range c.Members {
		peers = append(peers, peer.Name+"="+peer.peerURL)
	}
	flags := []string{
		"--name=" + member.Name,
		"--data-dir=" + member.dataDir,
		"--listen-client-urls=" + member.ClientURL,
		"--advertise-client-urls=" + member.ClientURL,
		"--listen-peer-urls=" + url(c.options.PeerTLS, member.peerListenAddress),
		"--initial-advertise-peer-urls=" + member.peerURL,
		"--listen-metrics-urls=" + member.MetricsURL,
		"--initial-cluster=" + strings.Join(peers, ","),
	}
	if c.options.Flags != nil {
		flags = append(flags, c.options.Flags(member.Name)...)
	}
	return flags
}

func url(secure bool, address string) string {
	if secure {
		return "https://" + address
	}
	return "http://" + address
}

// quickReconnects shortens gRPC's pause of a second after a failed connection, which would be most of a test's time.
func quickReconnects() []grpc.DialOption {
	pauses := backoff.Config{BaseDelay: 20 * time.Millisecond, Multiplier: 1.5, MaxDelay: 200 * time.Millisecond}
	return []grpc.DialOption{grpc.WithConnectParams(grpc.ConnectParams{Backoff: pauses, MinConnectTimeout: Patience})}
}

func (m *Member) read(ctx context.Context) error {
	_, err := m.client.Get(ctx, "any")
	return err
}

func (m *Member) status(ctx context.Context) (*clientv3.StatusResponse, error) {
	maintenance := clientv3.RetryMaintenanceClient(m.client, m.client.ActiveConnection())
	return clientv3.NewMaintenanceFromMaintenanceClient(maintenance, m.client).Status(ctx, m.ClientURL)
}

// knowsVoters returns an attempt that succeeds once the member lists this many voters that have started.
func (m *Member) knowsVoters(expected int) func(context.Context) error {
	return func(ctx context.Context) error {
		list, err := m.client.MemberList(ctx)
		if err != nil {
			return err
		}
		voters := 0
		for _, member := range list.Members {
			if !member.IsLearner && len(member.ClientURLs) > 0 {
				voters++
			}
		}
		if voters != expected {
			return fmt.Errorf("%d members have started and vote", voters)
		}
		return nil
	}
}
