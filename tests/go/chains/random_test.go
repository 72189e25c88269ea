package chains

import (
	"crypto/ecdsa"
	"crypto/elliptic"
	cryptorand "crypto/rand"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/asn1"
	"math/rand/v2"
	"net"
	"net/url"
	"time"
)

var (
	anyPolicy = asn1.ObjectIdentifier{2, 5, 29, 32, 0}
	policies  = []asn1.ObjectIdentifier{{2, 999, 1}, {2, 999, 2}, anyPolicy}
	hosts     = []string{"example.org", "a.example.org", "b.A.example.org", "anexample.org", "example.net"}
	domains   = []string{"example.org", ".example.org", "a.example.org", "org", "example.net"}
)

// A generator draws certificates with the extensions that decide about a chain. Each oddity is rare, so that many chains pass.
type generator struct{ *rand.Rand }

func (g generator) oneIn(count int) bool { return g.IntN(count) == 0 }

func pick[T any](g generator, choices []T) T { return choices[g.IntN(len(choices))] }

// some returns each choice with a probability of one in `count`.
func some[T any](g generator, count int, choices []T) (chosen []T) {
	for _, choice := range choices {
		if g.oneIn(count) {
			chosen = append(chosen, choice)
		}
	}
	return chosen
}

func must[T any](value T, err error) T {
	if err != nil {
		panic(err)
	}
	return value
}

func extension(lastArc int, isCritical bool, value any) pkix.Extension {
	return pkix.Extension{Id: []int{2, 5, 29, lastArc}, Critical: isCritical, Value: must(asn1.Marshal(value))}
}

// chain returns the certificates from the holder's to the root, and the holder's key.
func (g generator) chain(name string) (chain [][]byte, key *ecdsa.PrivateKey) {
	hasPolicies, hasConstraints := g.oneIn(2), g.oneIn(2)
	var issuer *x509.Certificate
	for depth := 1 + g.IntN(4); depth >= 0; depth-- {
		template := g.plain(name + "-" + string(rune('a'+depth)))
		if depth > 0 {
			g.makeAuthority(template)
		}
		if issuer != nil && depth > 0 && g.oneIn(10) {
			template.Subject = issuer.Subject
		}
		if hasPolicies {
			g.addPolicies(template, depth > 0)
		}
		if hasConstraints && depth > 0 && g.oneIn(2) {
			g.addNameConstraints(template)
		}
		if depth == 0 || g.oneIn(8) {
			g.addNames(template)
		}

		own := must(ecdsa.GenerateKey(elliptic.P256(), cryptorand.Reader))
		if issuer == nil {
			issuer = template
		}
		if key == nil || g.oneIn(100) {
			key = own
		}
		signed := must(x509.CreateCertificate(cryptorand.Reader, template, issuer, own.Public(), key))
		chain = append([][]byte{signed}, chain...)
		issuer, key = template, own
	}
	return chain, key
}

func (g generator) plain(name string) *x509.Certificate {
	now := time.Now()
	template := &x509.Certificate{Subject: pkix.Name{CommonName: name}, NotBefore: now.Add(-time.Hour), NotAfter: now.Add(time.Hour)}
	if g.oneIn(100) {
		template.NotAfter = now.Add(-time.Minute)
	} else if g.oneIn(100) {
		template.NotBefore = now.Add(time.Hour / 2)
	}
	if g.oneIn(6) {
		template.ExtKeyUsage = some(g, 2, []x509.ExtKeyUsage{x509.ExtKeyUsageAny, x509.ExtKeyUsageClientAuth, x509.ExtKeyUsageServerAuth})
	}
	if g.oneIn(40) {
		template.ExtraExtensions = append(template.ExtraExtensions, extension(99, g.oneIn(2), 1))
	}
	return template
}

func (g generator) makeAuthority(template *x509.Certificate) {
	template.BasicConstraintsValid = !g.oneIn(100)
	template.IsCA = template.BasicConstraintsValid && !g.oneIn(100)
	if template.IsCA && g.oneIn(8) {
		template.MaxPathLen = g.IntN(3)
		template.MaxPathLenZero = true
	}
	if g.oneIn(2) {
		template.KeyUsage = x509.KeyUsageCertSign
	} else if g.oneIn(40) {
		template.KeyUsage = x509.KeyUsageCRLSign
	}
}

func (g generator) addPolicies(template *x509.Certificate, isIssuer bool) {
	type policy struct{ ID asn1.ObjectIdentifier }
	type mapping struct{ Above, Below asn1.ObjectIdentifier }
	type constraints struct {
		RequirePolicy int `asn1:"optional,default:-1,tag:0"`
		ForbidMapping int `asn1:"optional,default:-1,tag:1"`
	}
	add := func(lastArc int, value any) {
		template.ExtraExtensions = append(template.ExtraExtensions, extension(lastArc, g.oneIn(2), value))
	}

	var listed []policy
	for _, id := range policies {
		if !g.oneIn(3) {
			listed = append(listed, policy{id})
		}
	}
	if listed != nil {
		add(32, listed)
	}
	if g.oneIn(2) {
		add(36, constraints{g.IntN(3), g.IntN(3) - 1})
	}
	if isIssuer && g.oneIn(3) {
		add(33, []mapping{{pick(g, policies[:2]), pick(g, policies[:2])}})
	}
	if isIssuer && g.oneIn(4) {
		add(54, g.IntN(2))
	}
}

func (g generator) addNameConstraints(template *x509.Certificate) {
	_, network, _ := net.ParseCIDR("10.1.0.0/16")
	mailboxes := append([]string{"ann@example.org"}, domains...)
	template.PermittedDNSDomainsCritical = g.oneIn(2)
	template.PermittedDNSDomains, template.ExcludedDNSDomains = some(g, 5, domains), some(g, 12, domains)
	template.PermittedURIDomains, template.ExcludedURIDomains = some(g, 5, domains), some(g, 12, domains)
	template.PermittedEmailAddresses, template.ExcludedEmailAddresses = some(g, 5, mailboxes), some(g, 12, mailboxes)
	template.PermittedIPRanges, template.ExcludedIPRanges = some(g, 3, []*net.IPNet{network}), some(g, 6, []*net.IPNet{network})
}

func (g generator) addNames(template *x509.Certificate) {
	host := pick(g, hosts)
	switch g.IntN(4) {
	case 0:
		template.DNSNames = []string{pick(g, []string{"", "*."}) + host}
	case 1:
		template.EmailAddresses = []string{pick(g, []string{"ann@", "Ann@"}) + host}
	case 2:
		uris := []string{"spiffe://" + host + "/app", "https://ann@" + host + ":443", "urn:" + host, "https://10.1.0.1/"}
		template.URIs = []*url.URL{must(url.Parse(pick(g, uris)))}
	case 3:
		template.IPAddresses = []net.IP{net.ParseIP(pick(g, []string{"10.1.2.3", "10.2.0.1", "::1"}))}
	}
}
