package cluster

import (
	"context"
	"fmt"
	"path/filepath"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc"
	"google.golang.org/grpc/backoff"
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

func (c *Cluster) newMember(home, name string) *Member {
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

func (m *Member) knowsAllVoters(ctx context.Context) error {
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
	if voters != size {
		return fmt.Errorf("%d members have started and vote", voters)
	}
	return nil
}
