package apiserver

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"encoding/json"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"

	"calamus/tests/cluster"
)

// A host is the cluster of docs/operations/hosting.md: three nodes with an authority of their own, and access control.
type host struct {
	t       *testing.T
	program string
	certs   string
	nodes   []hostNode
}

type hostNode struct {
	own string
	// ofDefault is its address of --etcd-listen.
	ofDefault string
	// ofNamed has an address of --etcd-databases-listen for each name of a database.
	ofNamed map[string]string
}

// startHost starts nodes that listen for these databases, and creates none of them.
func startHost(t *testing.T, databases ...string) *host {
	program, err := filepath.EvalSymlinks(os.Getenv("ETCD_UNDER_TEST"))
	check(t, err)
	home := t.TempDir()
	h := &host{t: t, program: program, certs: filepath.Join(home, "certs")}
	_, err = h.run(t.Context(), "pki", "init", h.certs, "--user=admin",
		"--node=n1=127.0.0.1", "--node=n2=127.0.0.1", "--node=n3=127.0.0.1")
	check(t, err)

	for _, name := range []string{"n1", "n2", "n3"} {
		node := hostNode{own: cluster.FreeAddress(t), ofDefault: cluster.FreeAddress(t), ofNamed: map[string]string{}}
		var addresses []string
		for _, database := range databases {
			node.ofNamed[database] = cluster.FreeAddress(t)
			addresses = append(addresses, node.ofNamed[database])
		}
		founding := "--bootstrap"
		if len(h.nodes) > 0 {
			founding = "--join=" + h.nodes[0].own
		}
		cluster.NewProcess(t, name, program, []string{
			"serve", founding, "--name=" + name, "--dir=" + filepath.Join(home, name),
			"--certs=" + filepath.Join(h.certs, name), "--listen=" + node.own,
			"--etcd", "--etcd-listen=" + node.ofDefault, "--etcd-databases-listen=" + strings.Join(addresses, ","),
		}).Start()
		h.nodes = append(h.nodes, node)
	}
	h.operate("cluster", "wait", "--ready", "--voters=3")
	h.operate("auth", "enable")
	return h
}

// run returns what a command prints. An error has what it has said on stderr.
func (h *host) run(ctx context.Context, arguments ...string) ([]byte, error) {
	ctx, cancel := context.WithTimeout(ctx, cluster.Patience)
	defer cancel()
	command := exec.CommandContext(ctx, h.program, arguments...)
	command.Env = []string{}
	var complaints strings.Builder
	command.Stderr = &complaints
	output, err := command.Output()
	if err != nil {
		return nil, fmt.Errorf("calamus %v: %w: %s", arguments, err, complaints.String())
	}
	return output, nil
}

// operate runs a command as the admin of `default`.
func (h *host) operate(arguments ...string) []byte {
	h.t.Helper()
	asAdmin := []string{"--certs=" + filepath.Join(h.certs, "admin"), "--endpoints=" + h.nodes[0].own}
	output, err := h.run(h.t.Context(), append(arguments, asAdmin...)...)
	check(h.t, err)
	return output
}

// create creates a database that trusts only ca, and returns the endpoints that the command prints for its tenant.
func (h *host) create(name string, ca *authority, admin string) []string {
	h.t.Helper()
	var ports []string
	for _, node := range h.nodes {
		_, port, _ := strings.Cut(node.ofNamed[name], ":")
		ports = append(ports, port)
	}
	output := h.operate("database", "create", name, "--json",
		"--client-ca="+ca.own.certFile, "--admin="+admin, "--etcd-port="+strings.Join(ports, ","))
	var created struct {
		Endpoints []string `json:"etcd_endpoints"`
	}
	check(h.t, json.Unmarshal(output, &created))
	if len(created.Endpoints) != len(h.nodes) {
		h.t.Fatalf("%s lacks an endpoint on each node: %s", name, output)
	}
	return created.Endpoints
}

// caFile returns the certificate of the authority that has signed the nodes' certificates.
func (h *host) caFile() string {
	return filepath.Join(h.certs, "ca.crt")
}

// startServer starts a kube-apiserver that trusts the authorities in caFile.
func (h *host) startServer(endpoints []string, caFile string, client identity, flags ...string) *plane {
	return startServer(h.t, nil, append(flags,
		"--etcd-servers="+strings.Join(endpoints, ","),
		"--etcd-cafile="+caFile,
		"--etcd-certfile="+client.certFile,
		"--etcd-keyfile="+client.keyFile,
	)...)
}

// connect returns a client of etcd's API that trusts the authorities in caFile. It is closed with the test.
func (h *host) connect(endpoints []string, caFile string, client identity) *clientv3.Client {
	config := clientv3.Config{Endpoints: endpoints, TLS: trusting(h.t, caFile, client), Logger: zap.NewNop()}
	connected, err := clientv3.New(config)
	check(h.t, err)
	h.t.Cleanup(func() { _ = connected.Close() })
	return connected
}

// trusting returns the settings of a client that trusts the authorities in caFile.
func trusting(t *testing.T, caFile string, client identity) *tls.Config {
	trusted := x509.NewCertPool()
	if !trusted.AppendCertsFromPEM(readFile(t, caFile)) {
		t.Fatal(caFile, "has no certificate")
	}
	own, err := tls.LoadX509KeyPair(client.certFile, client.keyFile)
	check(t, err)
	return &tls.Config{RootCAs: trusted, Certificates: []tls.Certificate{own}}
}

func readFile(t *testing.T, path string) []byte {
	content, err := os.ReadFile(path)
	check(t, err)
	return content
}
