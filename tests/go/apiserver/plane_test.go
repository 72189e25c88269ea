package apiserver

import (
	"context"
	"fmt"
	"io"
	"net"
	"net/http"
	"os/exec"
	"strconv"
	"strings"
	"testing"

	"calamus/tests/cluster"
)

// A plane is a control plane: three members and the real kube-apiserver, with kubeadm's flags and certificates.
type plane struct {
	t       *testing.T
	members *cluster.Cluster
	server  *cluster.Process
	url     string
	admin   *http.Client
}

func startPlane(t *testing.T) *plane {
	etcdCA := newAuthority(t, "etcd-ca")
	members := cluster.Start(t, cluster.Options{
		Flags:     func(name string) []string { return kubeadmFlags(etcdCA, name) },
		ClientTLS: etcdCA.clientTLS(etcdCA.client("kube-etcd-healthcheck-client")),
		PeerTLS:   true,
	})
	etcdClient := etcdCA.client("kube-apiserver-etcd-client")
	return startServer(t, members,
		"--etcd-servers="+strings.Join(members.ClientURLs(), ","),
		"--etcd-cafile="+etcdCA.own.certFile,
		"--etcd-certfile="+etcdClient.certFile,
		"--etcd-keyfile="+etcdClient.keyFile,
	)
}

// startServer starts a kube-apiserver, and returns once it is ready.
func startServer(t *testing.T, members *cluster.Cluster, storageFlags ...string) *plane {
	program, err := exec.LookPath("kube-apiserver")
	if err != nil {
		t.Fatal("kube-apiserver is not in the PATH: run this test by tests/go/run")
	}
	kubernetesCA := newAuthority(t, "kubernetes")
	serving := kubernetesCA.machine("apiserver", "kube-apiserver")
	serviceAccounts := kubernetesCA.client("service-accounts")
	address := cluster.FreeAddress(t)
	host, port, err := net.SplitHostPort(address)
	check(t, err)
	server := cluster.NewProcess(t, "kube-apiserver", program, append(storageFlags,
		"--client-ca-file="+kubernetesCA.own.certFile,
		"--tls-cert-file="+serving.certFile,
		"--tls-private-key-file="+serving.keyFile,
		"--service-account-issuer=https://kubernetes.default.svc.cluster.local",
		"--service-account-key-file="+serviceAccounts.keyFile,
		"--service-account-signing-key-file="+serviceAccounts.keyFile,
		"--service-cluster-ip-range=10.96.0.0/12",
		"--authorization-mode=Node,RBAC",
		"--enable-admission-plugins=NodeRestriction",
		"--allow-privileged=true",
		"--secure-port="+port,
		// These three keep it on loopback.
		"--bind-address="+host,
		"--advertise-address="+host,
		"--endpoint-reconciler-type=none",
	))
	server.Start()

	adminTLS := kubernetesCA.clientTLS(kubernetesCA.client("kubernetes-super-admin", "system:masters"))
	admin := &http.Client{Transport: &http.Transport{TLSClientConfig: adminTLS}}
	started := &plane{t: t, members: members, server: server, url: "https://" + address, admin: admin}
	started.await("/readyz")
	started.await("/api/v1/namespaces/default")
	return started
}

// kubeadmFlags returns the flags of kubeadm's manifest, but for names and addresses.
func kubeadmFlags(ca *authority, name string) []string {
	server := ca.machine(name+"-server", name)
	peer := ca.machine(name+"-peer", name)
	return []string{
		"--cert-file=" + server.certFile,
		"--key-file=" + server.keyFile,
		"--trusted-ca-file=" + ca.own.certFile,
		"--client-cert-auth=true",
		"--peer-cert-file=" + peer.certFile,
		"--peer-key-file=" + peer.keyFile,
		"--peer-trusted-ca-file=" + ca.own.certFile,
		"--peer-client-cert-auth=true",
		"--snapshot-count=10000",
		"--watch-progress-notify-interval=5s",
		"--feature-gates=InitialCorruptCheck=true",
	}
}

// open sends a request as the administrator. The caller closes the response's body.
func (p *plane) open(ctx context.Context, method, path, body string) (*http.Response, error) {
	request, err := http.NewRequestWithContext(ctx, method, p.url+path, strings.NewReader(body))
	if err != nil {
		return nil, err
	}
	request.Header.Set("Content-Type", "application/json")
	return p.admin.Do(request)
}

// call returns the status and the body of a response.
func (p *plane) call(ctx context.Context, method, path, body string) (int, string, error) {
	response, err := p.open(ctx, method, path, body)
	if err != nil {
		return 0, "", err
	}
	defer response.Body.Close()
	text, err := io.ReadAll(response.Body)
	return response.StatusCode, string(text), err
}

// await returns a page as soon as it is served.
func (p *plane) await(path string) string {
	p.t.Helper()
	var page string
	cluster.Eventually(p.t, "kube-apiserver serves "+path, func(ctx context.Context) error {
		status, body, err := p.call(ctx, http.MethodGet, path, "")
		if err == nil && status != http.StatusOK {
			return fmt.Errorf("status %d: %s", status, body)
		}
		page = body
		return err
	})
	return page
}

// lists returns how often kube-apiserver has filled a watch cache by listing its kind.
func (p *plane) lists() int {
	p.t.Helper()
	total := 0
	for line := range strings.Lines(p.await("/metrics")) {
		if strings.HasPrefix(line, "apiserver_watch_cache_initializations_total{") {
			count, err := strconv.Atoi(strings.Fields(line)[1])
			check(p.t, err)
			total += count
		}
	}
	if total == 0 {
		p.t.Fatal("kube-apiserver does not count the initializations of its caches")
	}
	return total
}
