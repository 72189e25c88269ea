package robustness

import (
	"context"
	"crypto/tls"
	"errors"
	"net"
	"os"
	"strings"
	"testing"

	clientv3 "go.etcd.io/etcd/client/v3"

	"calamus/tests/cluster"
)

const databaseName = "tenant"

// A stage is the cluster of one history, and the database that gets its traffic.
type stage struct {
	*cluster.Cluster
	t    *testing.T
	plan plan
	// databaseID is empty for `default`.
	databaseID string
	// These are by the name of the member.
	namedAddresses map[string]string
	disks          map[string]*disk
	clients        map[string]*clientv3.Client
	// removed are the former members.
	removed []*cluster.Member
}

func newStage(t *testing.T, plan plan) *stage {
	s := &stage{
		t:              t,
		plan:           plan,
		namedAddresses: map[string]string{},
		disks:          map[string]*disk{},
		clients:        map[string]*clientv3.Client{},
	}
	options := cluster.Options{
		Flags:        memberFlags,
		Environment:  s.environment,
		ClientTLS:    &tls.Config{},
		PeerTLS:      true,
		CommandFlags: []string{"--tls-ca=" + certFile, "--tls-cert=" + certFile, "--tls-key=" + keyFile},
	}
	if plan.cutsPower() {
		requireMounts(t)
		options.Folder = s.newDisk
	}
	if plan.failPoints != "" {
		options.Program = os.Getenv("ETCD_WITH_FAIL_POINTS")
		if options.Program == "" {
			t.Skip("LEFT OUT: a fail point needs CALAMUS_FAULT, the path of a calamus-fault")
		}
	}
	s.Cluster = cluster.Start(t, options)
	if plan.isNamed {
		s.databaseID = s.Calamus("database", "create", databaseName, s.route())["id"].(string)
		s.awaitHealth()
	}
	return s
}

func memberFlags(string) []string {
	return []string{
		"--cert-file=" + certFile,
		"--key-file=" + keyFile,
		"--peer-cert-file=" + certFile,
		"--peer-key-file=" + keyFile,
		"--peer-trusted-ca-file=" + certFile,
		"--peer-client-cert-auth=true",
		"--election-timeout=500",
		// The watches of etcd's traffic last half a second.
		"--watch-progress-notify-interval=100ms",
		// That check would delay each change of the members by seconds.
		"--strict-reconfig-check=false",
	}
}

func (s *stage) environment(name string) map[string]string {
	environment := map[string]string{"CALAMUS_MUTANTS": s.plan.failPoints}
	if s.plan.isNamed {
		s.namedAddresses[name] = cluster.FreeAddress(s.t)
		environment["CALAMUS_ETCD_DATABASES_LISTEN"] = s.namedAddresses[name]
	}
	if s.plan.hasCheckpoints {
		environment["CALAMUS_CHECKPOINT_MIB"] = "1"
		environment["CALAMUS_RETENTION_MIB"] = "0"
	}
	return environment
}

func (s *stage) newDisk(name string) string {
	s.disks[name] = newDisk(s.t)
	return s.disks[name].folder()
}

// route returns the flag that leads each member's port to the named database.
func (s *stage) route() string {
	var ports []string
	for _, member := range s.Members {
		_, port, _ := strings.Cut(s.namedAddresses[member.Name], ":")
		ports = append(ports, port)
	}
	return "--etcd-port=" + strings.Join(ports, ",")
}

// endpoint returns the URL at which a member serves the database.
func (s *stage) endpoint(member *cluster.Member) string {
	if s.plan.isNamed {
		return "https://" + s.namedAddresses[member.Name]
	}
	return member.ClientURL
}

func (s *stage) endpoints() []string {
	var urls []string
	for _, member := range s.Members {
		urls = append(urls, s.endpoint(member))
	}
	return urls
}

// client returns a client of the database that calls one member, and is not recorded.
func (s *stage) client(member *cluster.Member) *clientv3.Client {
	if s.clients[member.Name] == nil {
		s.clients[member.Name] = s.Connect([]string{s.endpoint(member)})
	}
	return s.clients[member.Name]
}

// namedDatabases returns the database, unless it is `default`.
func (s *stage) namedDatabases() []cluster.Database {
	if !s.plan.isNamed {
		return nil
	}
	return []cluster.Database{{ID: s.databaseID, URLs: s.endpoints()}}
}

// awaitPorts returns once all members take connections, which may be before they can serve.
func (s *stage) awaitPorts() {
	for _, url := range s.endpoints() {
		cluster.Eventually(s.t, url+" listens", func(ctx context.Context) error {
			connection, err := new(net.Dialer).DialContext(ctx, "tcp", strings.TrimPrefix(url, "https://"))
			if err != nil {
				return err
			}
			return connection.Close()
		})
	}
}

func (s *stage) awaitHealth() {
	s.AwaitHealth()
	for _, database := range s.namedDatabases() {
		s.AwaitCopies(database)
	}
}

// leader returns the member that leads the database.
func (s *stage) leader() (leader *cluster.Member) {
	cluster.Eventually(s.t, "a member leads the database", func(ctx context.Context) error {
		for _, member := range s.Members {
			status, err := s.client(member).Status(ctx, s.endpoint(member))
			if err != nil {
				return err
			}
			if status.Leader == status.Header.MemberId {
				leader = member
				return nil
			}
		}
		return errors.New("none leads")
	})
	return leader
}

// follower returns another member. For a named database, it may lead `default`.
func (s *stage) follower() *cluster.Member {
	return s.Without(s.leader())[0]
}

// revisionAt returns the revision that a member has applied. That needs no peer.
func (s *stage) revisionAt(member *cluster.Member) (revision int64) {
	cluster.Eventually(s.t, member.Name+" serves a local read", func(ctx context.Context) error {
		read, err := s.client(member).Get(ctx, "any", clientv3.WithSerializable())
		if err == nil {
			revision = read.Header.Revision
		}
		return err
	})
	return revision
}

// add returns a new voter. It gets a copy of a named database when another member is removed.
func (s *stage) add() *cluster.Member {
	added := s.Add()
	if s.plan.isNamed {
		s.Calamus("database", "set", databaseName, s.route())
	}
	return added
}

func (s *stage) remove(member *cluster.Member) {
	s.removed = append(s.removed, member)
	s.Remove(member)
}
