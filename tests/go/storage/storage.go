// Package storage gives Kubernetes' own storage tests a cluster of three members, in place of their embedded etcd.
//
// tests/go/run copies the module k8s.io/apiserver, and changes one call in the copy: its test server calls [Start]
// instead of embed.StartEtcd. The tests themselves stay as they are. The types here have the methods that this test
// server uses.
package storage

import (
	"testing"

	"go.etcd.io/etcd/server/v3/embed"

	"calamus/tests/cluster"
)

// Etcd stands in for embed.Etcd.
type Etcd struct {
	Server Server
	errors chan error
}

// Server stands in for etcd's server, and for its list of members.
type Server struct {
	cluster *cluster.Cluster
}

// Start starts a cluster with those settings of the configuration that Kubernetes' tests change.
func Start(t testing.TB, config *embed.Config) (*Etcd, error) {
	var options cluster.Options
	var flags []string
	if config.WatchProgressNotifyInterval != 0 {
		flags = append(flags, "--watch-progress-notify-interval="+config.WatchProgressNotifyInterval.String())
	}
	if files := config.ClientTLSInfo; !files.Empty() {
		clientTLS, err := files.ClientConfig()
		if err != nil {
			return nil, err
		}
		options.ClientTLS = clientTLS
		flags = append(flags,
			"--cert-file="+files.CertFile, "--key-file="+files.KeyFile, "--trusted-ca-file="+files.TrustedCAFile)
	}
	options.Flags = func(string) []string { return flags }
	members := cluster.Start(t, options)
	t.Cleanup(func() { recordStreams(t, members) })
	return &Etcd{Server: Server{members}, errors: make(chan error)}, nil
}

// Close ends the wait for an error. The members end with the test.
func (e *Etcd) Close() { close(e.errors) }

// Err never delivers an error: a member that ends by itself fails the test directly.
func (e *Etcd) Err() <-chan error { return e.errors }

// ReadyNotify is ready at once, because [Start] has waited for all members.
func (Server) ReadyNotify() <-chan struct{} {
	ready := make(chan struct{})
	close(ready)
	return ready
}

// Stop kills all members.
func (s Server) Stop() {
	for _, member := range s.cluster.Members {
		member.Kill()
	}
}

// Cluster returns the members. The tests' client spreads its calls over all of them.
func (s Server) Cluster() *cluster.Cluster { return s.cluster }
