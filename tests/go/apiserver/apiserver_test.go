// Package apiserver keeps watches of the real kube-apiserver open through every kind of failover.
package apiserver

import (
	"context"
	"encoding/json"
	"flag"
	"fmt"
	"net/http"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"calamus/tests/cluster"
)

var (
	failovers     = flag.Int("failovers", 20, "failovers of each kind")
	writeInterval = flag.Duration("write-interval", 50*time.Millisecond, "the pause between two objects of a kind")
)

const (
	defaultEventTTL = time.Hour
	writeTimeout    = 2 * time.Second
	// Each watch of events is a watch of etcd's API. Several of them are likely to cover all members.
	watchesOfEachKind = 6
)

// A resource is a kind of object that is written and watched.
type resource struct {
	path string
	// fields is the JSON of an object besides its name.
	fields string
	// lifetime is that of the leases of its objects, or zero if they have none.
	lifetime time.Duration
	// created is the number of objects so far. They are named by their number, from 1.
	created atomic.Int64
}

func newResources(eventTTL time.Duration) []*resource {
	return []*resource{
		// These are watched through kube-apiserver's cache.
		{path: "/api/v1/namespaces/default/configmaps", fields: `"data": {"key": "value"}`},
		// These have no cache, and they have leases.
		{path: "/api/v1/namespaces/default/events", fields: `"involvedObject": {"namespace": "default"}`, lifetime: eventTTL},
	}
}

// A watch checks that it gets each object once, in order.
type watch struct {
	resource *resource
	received atomic.Int64
	// expired counts the deletions of objects with leases.
	expired atomic.Int64
	// ended holds the reason once the watch is over.
	ended atomic.Pointer[error]
}

func TestWatchesLiveThroughFailovers(t *testing.T) {
	plane := startPlane(t)
	for _, member := range plane.members.Members {
		passesKubeadmsProbes(t, member)
	}
	resources := newResources(defaultEventTTL)
	var watches []*watch
	for _, each := range resources {
		for range watchesOfEachKind {
			watches = append(watches, plane.watch(each))
		}
	}
	stopWriting := plane.write(resources)
	defer stopWriting()
	awaitProgress(t, watches)
	lists := plane.lists()

	for _, fault := range cluster.Faults {
		for range *failovers {
			plane.members.Failover(fault)
			awaitProgress(t, watches)
		}
		plane.members.BreakFollower(fault)
		awaitProgress(t, watches)
		if again := plane.lists() - lists; again != 0 {
			t.Fatalf("%s: kube-apiserver had to list %d times", fault.Name, again)
		}
		t.Logf("%s: %d failovers; all %d watches live, with %d objects so far, and nothing was listed again",
			fault.Name, *failovers, len(watches), resources[0].created.Load()+resources[1].created.Load())
	}
	stopWriting()
	plane.server.Kill()
	plane.members.CompareReplicas()
}

func passesKubeadmsProbes(t *testing.T, member *cluster.Member) {
	for _, path := range []string{"/livez", "/readyz", "/health?exclude=NOSPACE&serializable=true"} {
		cluster.Eventually(t, member.Name+" passes "+path, func(context.Context) error {
			response, err := http.Get(member.MetricsURL + path)
			if err != nil {
				return err
			}
			defer response.Body.Close()
			if response.StatusCode != http.StatusOK {
				return fmt.Errorf("status %d", response.StatusCode)
			}
			return nil
		})
	}
}

// write creates objects of each resource, one after the other, until the returned function is called.
func (p *plane) write(resources []*resource) func() {
	stop, cancel := context.WithCancel(context.Background())
	var writers sync.WaitGroup
	for _, each := range resources {
		writers.Go(func() {
			pace := time.NewTicker(*writeInterval)
			defer pace.Stop()
			for stop.Err() == nil {
				<-pace.C
				p.createNext(each)
			}
		})
	}
	return func() {
		cancel()
		writers.Wait()
	}
}

// createNext tries to create the next object. After a failure, the same object is the next one again.
func (p *plane) createNext(each *resource) {
	ctx, cancel := context.WithTimeout(context.Background(), writeTimeout)
	defer cancel()
	object := fmt.Sprintf(`{"metadata": {"name": "%d", "labels": {"trial": "yes"}}, %s}`, each.created.Load()+1, each.fields)
	status, _, err := p.call(ctx, http.MethodPost, each.path, object)
	// A conflict means that an earlier attempt has succeeded after all.
	if err == nil && (status == http.StatusCreated || status == http.StatusConflict) {
		each.created.Add(1)
	}
}

// watch opens a watch. It is never opened again.
func (p *plane) watch(each *resource) *watch {
	query := "?watch=true&labelSelector=trial&timeoutSeconds=86400"
	response, err := p.open(p.t.Context(), http.MethodGet, each.path+query, "")
	check(p.t, err)
	if response.StatusCode != http.StatusOK {
		p.t.Fatalf("the watch of %s is refused: %s", each.path, response.Status)
	}
	opened := &watch{resource: each}
	go func() {
		defer response.Body.Close()
		err := opened.read(json.NewDecoder(response.Body))
		opened.ended.Store(&err)
	}()
	return opened
}

func (w *watch) read(stream *json.Decoder) error {
	for {
		var event struct {
			Type   string
			Object struct {
				Metadata struct {
					Name              string
					CreationTimestamp time.Time
				}
				// Message is the reason in an event of the type ERROR.
				Message string
			}
		}
		if err := stream.Decode(&event); err != nil {
			return err
		}
		isOldEnough := time.Since(event.Object.Metadata.CreationTimestamp) >= w.resource.lifetime
		if event.Type == "DELETED" && w.resource.lifetime > 0 && isOldEnough {
			w.expired.Add(1)
			continue
		}
		expected := fmt.Sprint(w.received.Load() + 1)
		if event.Type != "ADDED" || event.Object.Metadata.Name != expected {
			return fmt.Errorf("expected the object %s, and got %+v", expected, event)
		}
		w.received.Add(1)
	}
}

// awaitProgress returns when each watch has received an object that is created from now on.
func awaitProgress(t *testing.T, watches []*watch) {
	t.Helper()
	targets := map[*resource]int64{}
	for _, each := range watches {
		// The next object may be committed already.
		targets[each.resource] = each.resource.created.Load() + 2
	}
	for _, each := range watches {
		cluster.Eventually(t, "a watch of "+each.resource.path+" gets new objects", func(context.Context) error {
			if reason := each.ended.Load(); reason != nil {
				t.Fatalf("a watch of %s has ended: %v", each.resource.path, *reason)
			}
			if received := each.received.Load(); received < targets[each.resource] {
				return fmt.Errorf("it has %d of %d", received, each.resource.created.Load())
			}
			return nil
		})
	}
}
