package apiserver

import (
	"encoding/json"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"testing"
)

const (
	chart     = "../../../packaging/chart"
	namespace = "restricted"
	// With these, each template gives all that it can.
	allValues = `
replicas: 5
image: {pullSecrets: [registry]}
storage: {className: fast}
databases: {red: {}, blue: {port: 2401, maxMiB: 1000000, admin: "system:blue"}}
tls: {hosts: [db.example.org, 192.0.2.1], certManager: {enabled: true}}
backup: {url: /var/backups/calamus/second, claim: share, keySecret: key}
restore: {from: "s3://bucket/$(FIRST)", clusterId: 0123456789abcdef0123456789abcdef}
settings: {etcd_retention: 10m, etcd_quota_bytes: 8589934592, no_io_uring: true}
monitoring: {podMonitor: true, alerts: true, dashboard: true, labels: {release: prometheus}}
service: {type: LoadBalancer}
nodeSelector: {disk: fast}
tolerations: [{key: database, operator: Exists}]
userId: null
`
)

var (
	versionLine = regexp.MustCompile(`(?m)^apiVersion: (\S+)$`)
	kindLine    = regexp.MustCompile(`(?m)^kind: (\S+)$`)
)

func helm(values string, arguments ...string) (string, error) {
	command := exec.Command("helm", append(arguments, chart, "--namespace", namespace, "--values", "-")...)
	command.Stdin = strings.NewReader(values)
	var problems strings.Builder
	command.Stderr = &problems
	output, err := command.Output()
	if err != nil {
		return string(output) + problems.String(), err
	}
	return string(output), nil
}

func render(t *testing.T, values string) string {
	t.Helper()
	if output, err := helm(values, "lint", "--strict"); err != nil {
		t.Fatal(output)
	}
	output, err := helm(values, "template", "db")
	if err != nil {
		t.Fatal(output)
	}
	return output
}

// validate lets the server check each object of a manifest. A violation of the Pod Security Standard is a warning there.
func (p *plane) validate(manifest string) (objects int) {
	for document := range strings.SplitSeq(manifest, "\n---\n") {
		version := versionLine.FindStringSubmatch(document)[1]
		kind := kindLine.FindStringSubmatch(document)[1]
		// The server does not know the kinds of cert-manager and of the Prometheus operator.
		if strings.HasPrefix(version, "cert-manager.io/") || strings.HasPrefix(version, "monitoring.coreos.com/") {
			continue
		}
		group := "/apis/" + version
		if version == "v1" {
			group = "/api/v1"
		}
		url := p.url + group + "/namespaces/" + namespace + "/" + strings.ToLower(kind) + "s?dryRun=All&fieldValidation=Strict"
		response, err := p.admin.Post(url, "application/yaml", strings.NewReader(document))
		check(p.t, err)
		var answer struct{ Message string }
		check(p.t, json.NewDecoder(response.Body).Decode(&answer))
		check(p.t, response.Body.Close())
		if warnings := response.Header.Values("Warning"); response.StatusCode != http.StatusCreated || warnings != nil {
			p.t.Errorf("%s: %s %s %v", kind, response.Status, answer.Message, warnings)
		}
		objects++
	}
	return objects
}

func TestChartIsValidAndRestricted(t *testing.T) {
	p := startPlane(t)
	labels := `{"pod-security.kubernetes.io/warn": "restricted"}`
	status, body, err := p.call(t.Context(), http.MethodPost, "/api/v1/namespaces", `{"metadata": {"name": "`+namespace+`", "labels": `+labels+`}}`)
	if status != http.StatusCreated {
		t.Fatal(status, body, err)
	}
	released, err := os.ReadFile("../../../packaging/container/kubernetes.yaml")
	check(t, err)
	for _, manifest := range []string{render(t, "{}"), render(t, allValues), string(released)} {
		if objects := p.validate(manifest); objects < 5 {
			t.Errorf("only %d objects were checked", objects)
		}
	}
}

func TestChartGivesTheNodesAValidConfiguration(t *testing.T) {
	values := "settings: {etcd_quota_bytes: 8589934592, etcd_retention: 10m, no_io_uring: true}\nbackup: {url: s3://bucket/first}"
	_, after, _ := strings.Cut(render(t, values), "calamus/config: |\n")
	config, _, _ := strings.Cut(after, "\n    spec:\n")
	// `config check` would look for the certificates.
	config = strings.Replace(config, "certs =", "# certs =", 1)
	file := filepath.Join(t.TempDir(), "calamus.toml")
	check(t, os.WriteFile(file, []byte(config), 0o600))

	program, err := filepath.EvalSymlinks(os.Getenv("ETCD_UNDER_TEST"))
	check(t, err)
	output, err := exec.Command(program, "config", "show", "--config", file).CombinedOutput()
	if err != nil || !strings.Contains(string(output), "8589934592") {
		t.Fatalf("%v: %s", err, output)
	}
}

func TestChartRefusesWrongValues(t *testing.T) {
	for values, words := range map[string]string{
		"replica: 3":                                            "replica",
		"resources: {memory: 256Mi}":                            "memory",
		"databases: {default: {}}":                              "default",
		"settings: {bootstrap: true}":                           "bootstrap",
		"backup: {url: /var/backups/calamus}":                   "set backup.claim",
		"databases: {a: {port: 2401}, b: {port: 2401}}":         "both have port 2401",
		"databases: {a: {}, b: {admin: a}}":                     "both have the user a",
		"{backup: {url: s3://b/a}, restore: {from: s3://b/a/}}": "a location of its own",
	} {
		if output, err := helm(values, "template", "db"); err == nil || !strings.Contains(output, words) {
			t.Errorf("%s: expected a refusal with %q, and got %v: %.300s", values, words, err, output)
		}
	}
}
