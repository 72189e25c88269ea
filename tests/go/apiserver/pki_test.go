package apiserver

import (
	"crypto/rand"
	"crypto/rsa"
	"crypto/tls"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/pem"
	"net"
	"os"
	"path/filepath"
	"testing"
	"time"
)

// An authority issues certificates of kubeadm's kind: RSA keys of 2,048 bits, written as PKCS #1.
type authority struct {
	t      *testing.T
	folder string
	own    identity
}

type identity struct {
	certificate *x509.Certificate
	key         *rsa.PrivateKey
	certFile    string
	keyFile     string
}

func newAuthority(t *testing.T, name string) *authority {
	created := &authority{t: t, folder: t.TempDir()}
	created.own = created.issue("ca", &x509.Certificate{
		Subject:  pkix.Name{CommonName: name},
		DNSNames: []string{name},
		KeyUsage: x509.KeyUsageCertSign,
		IsCA:     true,
	})
	return created
}

// machine issues a certificate for both ends of a connection, like kubeadm's server.crt and peer.crt.
func (a *authority) machine(file, name string) identity {
	return a.issue(file, &x509.Certificate{
		Subject:     pkix.Name{CommonName: name},
		DNSNames:    []string{name, "localhost"},
		IPAddresses: []net.IP{net.IPv4(127, 0, 0, 1), net.IPv6loopback},
		ExtKeyUsage: []x509.ExtKeyUsage{x509.ExtKeyUsageServerAuth, x509.ExtKeyUsageClientAuth},
	})
}

func (a *authority) client(name string, groups ...string) identity {
	return a.issue(name, &x509.Certificate{
		Subject:     pkix.Name{CommonName: name, Organization: groups},
		ExtKeyUsage: []x509.ExtKeyUsage{x509.ExtKeyUsageClientAuth},
	})
}

func (a *authority) issue(file string, template *x509.Certificate) identity {
	key, err := rsa.GenerateKey(rand.Reader, 2048)
	check(a.t, err)
	template.NotBefore = time.Now().Add(-time.Hour)
	template.NotAfter = time.Now().AddDate(1, 0, 0)
	template.KeyUsage |= x509.KeyUsageDigitalSignature | x509.KeyUsageKeyEncipherment
	template.BasicConstraintsValid = true
	issuer := a.own
	if template.IsCA {
		issuer = identity{certificate: template, key: key}
	}
	der, err := x509.CreateCertificate(rand.Reader, template, issuer.certificate, key.Public(), issuer.key)
	check(a.t, err)
	certificate, err := x509.ParseCertificate(der)
	check(a.t, err)
	return identity{
		certificate: certificate,
		key:         key,
		certFile:    a.write(file+".crt", "CERTIFICATE", der),
		keyFile:     a.write(file+".key", "RSA PRIVATE KEY", x509.MarshalPKCS1PrivateKey(key)),
	}
}

func (a *authority) write(file, kind string, der []byte) string {
	path := filepath.Join(a.folder, file)
	check(a.t, os.WriteFile(path, pem.EncodeToMemory(&pem.Block{Type: kind, Bytes: der}), 0o600))
	return path
}

// clientTLS returns the settings of a client that trusts this authority.
func (a *authority) clientTLS(client identity) *tls.Config {
	trusted := x509.NewCertPool()
	trusted.AddCert(a.own.certificate)
	own := tls.Certificate{Certificate: [][]byte{client.certificate.Raw}, PrivateKey: client.key}
	return &tls.Config{RootCAs: trusted, Certificates: []tls.Certificate{own}}
}

func check(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}
