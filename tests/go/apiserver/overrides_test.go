package apiserver

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"strings"
	"testing"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"

	"calamus/tests/cluster"
)

// A share is the part of a control plane that one database holds.
type share struct {
	database string
	// override is its resource in --etcd-servers-overrides. The database of --etcd-servers has none.
	override string
	resource *resource
	// prefix begins the keys of the resource.
	prefix string
	client *clientv3.Client
}

func newShares() []*share {
	const inCore = "/api/v1/namespaces/default/"
	return []*share{
		{
			database: "red",
			resource: &resource{path: inCore + "configmaps", fields: `"data": {"key": "value"}`},
			prefix:   "/registry/configmaps/",
		},
		{
			database: "red-events",
			override: "/events",
			resource: &resource{path: inCore + "events", fields: `"involvedObject": {"namespace": "default"}`},
			prefix:   "/registry/events/",
		},
		{
			database: "red-leases",
			override: "coordination.k8s.io/leases",
			resource: &resource{path: "/apis/coordination.k8s.io/v1/namespaces/default/leases", fields: `"spec": {}`},
			prefix:   "/registry/leases/",
		},
		{
			database: "red-pods",
			override: "/pods",
			resource: &resource{path: inCore + "pods", fields: `"spec": {"containers": [{"name": "app", "image": "app"}]}`},
			prefix:   "/registry/pods/",
		},
	}
}

// This takes the steps of "Splitting a large control plane" in docs/operations/hosting.md.
func TestOverridesGiveEventsLeasesAndPodsADatabaseEach(t *testing.T) {
	shares := newShares()
	plane := startSplitPlane(t, shares)
	// The controller manager would create this, and a pod needs it.
	const serviceAccounts = "/api/v1/namespaces/default/serviceaccounts"
	plane.expect(http.StatusCreated, http.MethodPost, serviceAccounts, `{"metadata": {"name": "default"}}`)

	var resources []*resource
	var watches []*watch
	for _, each := range shares {
		resources = append(resources, each.resource)
		watches = append(watches, plane.watch(each.resource))
	}
	stopWriting := plane.write(resources)
	defer stopWriting()
	awaitProgress(t, watches)

	for _, each := range shares {
		each.awaitCompaction(t)
	}
	awaitProgress(t, watches)
	stopWriting()

	// The events of this API group are stored as those of the core group, so they need no override of their own.
	plane.expect(http.StatusCreated, http.MethodPost, "/apis/events.k8s.io/v1/namespaces/default/events", `{
		"metadata": {"name": "new"}, "eventTime": "2026-01-01T00:00:00.000000Z", "type": "Normal", "action": "Test",
		"reason": "Test", "reportingController": "example.com/test", "reportingInstance": "test"}`)
	for _, each := range shares {
		each.holdsOnlyItsOwn(t, shares)
	}
	if shares[1].count(t, "/registry/events/default/new") != 1 {
		t.Error("an event of events.k8s.io is not in the database of the events")
	}
}

// startSplitPlane creates the databases, and starts a kube-apiserver that uses them all with one certificate.
func startSplitPlane(t *testing.T, shares []*share) *plane {
	var names []string
	for _, each := range shares {
		names = append(names, each.database)
	}
	h := startHost(t, names...)
	ca := newAuthority(t, "etcd-ca")
	certificate := ca.client(kubeadmsClient)

	var mainEndpoints, overrides []string
	for _, each := range shares {
		endpoints := h.create(each.database, ca, kubeadmsClient)
		each.client = h.connect(endpoints, h.caFile(), certificate)
		if each.override == "" {
			mainEndpoints = endpoints
		} else {
			overrides = append(overrides, each.override+"#"+strings.Join(endpoints, ";"))
		}
	}
	return h.startServer(mainEndpoints, h.caFile(), certificate,
		"--etcd-servers-overrides="+strings.Join(overrides, ","), "--etcd-compaction-interval=2s")
}

// awaitCompaction returns once the revision that is now the newest is compacted. The nodes have no retention, so only
// kube-apiserver can do that.
func (s *share) awaitCompaction(t *testing.T) {
	now, err := s.client.Get(patiently(t), "any")
	check(t, err)
	cluster.Eventually(t, "kube-apiserver compacts "+s.database, func(ctx context.Context) error {
		_, err := s.client.Get(ctx, "any", clientv3.WithRev(now.Header.Revision))
		if errors.Is(err, rpctypes.ErrCompacted) {
			return nil
		}
		return fmt.Errorf("the read of revision %d gives the error %v", now.Header.Revision, err)
	})
}

func (s *share) holdsOnlyItsOwn(t *testing.T, shares []*share) {
	if stored, created := s.count(t, s.prefix+"default/"), s.resource.created.Load(); stored < created {
		t.Errorf("%s has %d of its %d objects", s.database, stored, created)
	}
	for _, other := range shares {
		if stored := s.count(t, other.prefix); other != s && stored != 0 {
			t.Errorf("%s has %d keys under %s", s.database, stored, other.prefix)
		}
	}
	if s.override != "" && s.count(t, "/registry/") != s.count(t, s.prefix) {
		t.Errorf("%s has objects outside %s", s.database, s.prefix)
	}
}

func (s *share) count(t *testing.T, prefix string) int64 {
	found, err := s.client.Get(patiently(t), prefix, clientv3.WithPrefix(), clientv3.WithCountOnly())
	check(t, err)
	return found.Count
}
