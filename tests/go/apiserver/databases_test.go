package apiserver

import (
	"fmt"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"calamus/tests/cluster"
)

const configMaps = "/api/v1/namespaces/default/configmaps"

// A tenant is a control plane with a database of its own.
type tenant struct {
	*plane
	name        string
	database    cluster.Database
	ports       []string
	watches     []*watch
	stopWriting func()
	// listsAtStart is how often kube-apiserver had filled a cache before the first fault.
	listsAtStart int
}

// All tenants create objects of the same names, so each watch also shows that nothing crosses over.
func TestDatabasesServeThreeControlPlanes(t *testing.T) {
	tenants := []*tenant{{name: "red"}, {name: "green"}, {name: "blue"}}
	members := startSharedCluster(t, tenants, fmt.Sprintf("url = %q\nfull_every = \"1h\"\n", t.TempDir()))
	for _, each := range tenants {
		each.start(t, members, defaultEventTTL)
	}
	for _, each := range tenants {
		each.listsAtStart = each.lists()
	}

	// One of these leads each database.
	for _, victim := range members.Members {
		victim.Kill()
		keepTheirWatches(t, tenants)
		victim.Start()
		members.AwaitHealth()
		for _, each := range tenants {
			members.AwaitCopies(each.database)
		}
	}
	tenants[0].undoMistake()
	keepTheirWatches(t, tenants[1:])
	stopAndCompare(members, tenants)
}

func stopAndCompare(members *cluster.Cluster, tenants []*tenant) {
	var databases []cluster.Database
	for _, each := range tenants {
		each.stopWriting()
		each.server.Kill()
		databases = append(databases, each.database)
	}
	members.CompareReplicas(databases...)
}

// startSharedCluster gives each member a backup target with these settings, and a port for each tenant.
func startSharedCluster(t *testing.T, tenants []*tenant, target string) *cluster.Cluster {
	config := filepath.Join(t.TempDir(), "node.toml")
	check(t, os.WriteFile(config, []byte("[backup.targets.cold]\n"+target), 0o600))
	environment := func(string) map[string]string {
		var addresses []string
		for _, each := range tenants {
			address := cluster.FreeAddress(t)
			_, port, _ := strings.Cut(address, ":")
			addresses = append(addresses, address)
			each.ports = append(each.ports, port)
			each.database.URLs = append(each.database.URLs, "http://"+address)
		}
		return map[string]string{"CALAMUS_CONFIG": config, "CALAMUS_ETCD_DATABASES_LISTEN": strings.Join(addresses, ",")}
	}
	return cluster.Start(t, cluster.Options{Environment: environment})
}

func (n *tenant) route() string {
	return "--etcd-port=" + strings.Join(n.ports, ",")
}

func (n *tenant) start(t *testing.T, members *cluster.Cluster, eventTTL time.Duration) {
	n.database.ID = members.Calamus("database", "create", n.name, n.route())["id"].(string)
	members.AwaitCopies(n.database)
	n.plane = startServer(t, members, "--etcd-servers="+strings.Join(n.database.URLs, ","), "--event-ttl="+eventTTL.String())
	resources := newResources(eventTTL)
	for _, each := range resources {
		for range watchesOfEachKind {
			n.watches = append(n.watches, n.watch(each))
		}
	}
	n.stopWriting = n.write(resources)
	t.Cleanup(n.stopWriting)
	awaitProgress(t, n.watches)
}

func keepTheirWatches(t *testing.T, tenants []*tenant) {
	t.Helper()
	for _, each := range tenants {
		awaitProgress(t, each.watches)
		if again := each.lists() - each.listsAtStart; again != 0 {
			t.Fatalf("the kube-apiserver of %s had to list %d times", each.name, again)
		}
	}
}

// undoMistake deletes an object, and returns to the moment before, which no backup has yet.
// kube-apiserver runs throughout.
func (n *tenant) undoMistake() {
	n.stopWriting()
	n.members.Calamus("backup", "incremental", "--node="+n.members.Members[0].Address(), "--target=cold", "--database="+n.name)
	n.expect(http.StatusCreated, http.MethodPost, configMaps, `{"metadata": {"name": "precious"}}`)
	moment := time.Now().UTC().Format("2006-01-02T15:04:05.000000Z")
	n.expect(http.StatusOK, http.MethodDelete, configMaps+"/precious", "")
	n.expect(http.StatusCreated, http.MethodPost, configMaps, `{"metadata": {"name": "later"}}`)

	rewound := n.members.Calamus("database", "rewind", n.name, "--to="+moment, "--keep=0", "--yes")
	n.database.ID = rewound["id"].(string)
	n.members.AwaitCopies(n.database)

	// This is read from the cache, which must have noticed that its history is gone.
	n.await(configMaps + "/precious?resourceVersion=0")
	n.expect(http.StatusCreated, http.MethodPost, configMaps, `{"metadata": {"name": "later"}}`)
}

func (p *plane) expect(wanted int, method, path, body string) {
	p.t.Helper()
	status, answer, err := p.call(p.t.Context(), method, path, body)
	check(p.t, err)
	if status != wanted {
		p.t.Fatalf("%s %s: status %d: %s", method, path, status, answer)
	}
}
