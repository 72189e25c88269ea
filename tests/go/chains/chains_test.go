// Package chains checks that a member takes exactly the client certificates that Go's crypto/x509 takes.
package chains

import (
	"context"
	"crypto/ecdsa"
	"crypto/elliptic"
	cryptorand "crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"encoding/pem"
	"flag"
	"fmt"
	"math/rand/v2"
	"net/http"
	"os"
	"path/filepath"
	"testing"
	"time"

	"calamus/tests/cluster"
)

var (
	seed   = flag.Uint64("seed", 1, "the seed of the first round")
	rounds = flag.Uint64("rounds", 2, "the number of members, each with other chains")
)

// The names of all roots must fit into one message of the handshake.
const chainsInRound = 1000

type trial struct {
	presented tls.Certificate
	// verdict is nil if Go takes the chain.
	verdict error
}

func TestChains(t *testing.T) {
	for round := *seed; round < *seed+*rounds; round++ {
		t.Run(fmt.Sprint("seed-", round), func(t *testing.T) { compare(t, generator{rand.New(rand.NewPCG(round, 0))}) })
	}
}

func compare(t *testing.T, g generator) {
	var roots []byte
	var trials []trial
	for number := range chainsInRound {
		chain, key := g.chain(fmt.Sprint(number))
		root := len(chain) - 1
		roots = append(roots, toPEM("CERTIFICATE", chain[root])...)
		trials = append(trials, trial{tls.Certificate{Certificate: chain[:root], PrivateKey: key}, verify(chain)})
	}

	url := startMember(t, roots)
	cluster.Eventually(t, "the member takes a chain", func(ctx context.Context) error {
		for _, trial := range trials {
			if trial.verdict == nil {
				return call(ctx, url, trial.presented, tls.VersionTLS13)
			}
		}
		panic("Go takes no chain")
	})
	taken := 0
	for number, trial := range trials {
		version := pick(g, []uint16{tls.VersionTLS12, tls.VersionTLS13})
		refusal := call(t.Context(), url, trial.presented, version)
		if (refusal == nil) != (trial.verdict == nil) {
			t.Errorf("chain %d: Go says %v, and the member %v", number, trial.verdict, refusal)
		}
		if refusal == nil {
			taken++
		}
	}
	t.Logf("%d of %d chains are taken", taken, len(trials))
	if taken < len(trials)/5 || taken > len(trials)*4/5 {
		t.Error("the generator gives too few chains of one kind")
	}
}

func verify(chain [][]byte) error {
	options := x509.VerifyOptions{
		Roots:         x509.NewCertPool(),
		Intermediates: x509.NewCertPool(),
		KeyUsages:     []x509.ExtKeyUsage{x509.ExtKeyUsageClientAuth},
	}
	root := len(chain) - 1
	options.Roots.AddCert(must(x509.ParseCertificate(chain[root])))
	for _, intermediate := range chain[1:root] {
		options.Intermediates.AddCert(must(x509.ParseCertificate(intermediate)))
	}
	_, err := must(x509.ParseCertificate(chain[0])).Verify(options)
	return err
}

func toPEM(kind string, der []byte) []byte {
	return pem.EncodeToMemory(&pem.Block{Type: kind, Bytes: der})
}

// startMember returns the URL for clients of a member that trusts these roots.
func startMember(t *testing.T, roots []byte) string {
	folder := t.TempDir()
	write := func(name string, content []byte) string {
		path := filepath.Join(folder, name)
		if err := os.WriteFile(path, content, 0o600); err != nil {
			t.Fatal(err)
		}
		return path
	}
	key := must(ecdsa.GenerateKey(elliptic.P256(), cryptorand.Reader))
	template := &x509.Certificate{NotAfter: time.Now().Add(time.Hour), DNSNames: []string{"localhost"}}
	certificate := must(x509.CreateCertificate(cryptorand.Reader, template, template, key.Public(), key))

	url := "https://" + cluster.FreeAddress(t)
	cluster.NewProcess(t, "member", os.Getenv("ETCD_UNDER_TEST"), []string{
		"--data-dir=" + filepath.Join(folder, "data"),
		"--listen-peer-urls=http://" + cluster.FreeAddress(t),
		"--listen-client-urls=" + url,
		"--advertise-client-urls=" + url,
		"--cert-file=" + write("tls.crt", toPEM("CERTIFICATE", certificate)),
		"--key-file=" + write("tls.key", toPEM("PRIVATE KEY", must(x509.MarshalPKCS8PrivateKey(key)))),
		"--trusted-ca-file=" + write("ca.crt", roots),
		"--client-cert-auth",
	}).Start()
	return url
}

func call(ctx context.Context, url string, presented tls.Certificate, version uint16) error {
	config := &tls.Config{
		// The member's own certificate is not the subject here.
		InsecureSkipVerify:   true,
		MaxVersion:           version,
		GetClientCertificate: func(*tls.CertificateRequestInfo) (*tls.Certificate, error) { return &presented, nil },
	}
	client := http.Client{Transport: &http.Transport{TLSClientConfig: config, DisableKeepAlives: true}}
	response, err := client.Do(must(http.NewRequestWithContext(ctx, http.MethodGet, url+"/version", nil)))
	if err != nil {
		return err
	}
	defer response.Body.Close()
	if response.StatusCode != http.StatusOK {
		return fmt.Errorf("status %s", response.Status)
	}
	return nil
}
