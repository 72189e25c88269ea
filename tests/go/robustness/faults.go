package robustness

import (
	"context"
	"errors"
	"sync"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"

	"calamus/tests/cluster"
)

// How often a fault is repeated if it does not take effect. After that, the history fails.
const faultAttempts = 5

// How long a member outlives its disk in a power cut. It must acknowledge no write that arrives meanwhile.
const diskLead = 150 * time.Millisecond

const localReadTimeout = 3 * time.Second

// A fault breaks the cluster under traffic, and mends it. It does not wait until the members serve again.
type fault struct {
	name      string
	run       func(*recording) (tookEffect bool)
	cutsPower bool
}

var (
	killLeader      = fault{name: "kill-leader", run: func(r *recording) bool { return r.kill(r.leader()) }}
	killFollower    = fault{name: "kill-follower", run: func(r *recording) bool { return r.kill(r.follower()) }}
	killAll         = fault{name: "kill-all", run: func(r *recording) bool { return r.kill(r.Members...) }}
	restartLeader   = fault{name: "restart-leader", run: func(r *recording) bool { return r.restart(r.leader()) }}
	freezeLeader    = fault{name: "freeze-leader", run: func(r *recording) bool { return r.freeze(r.leader()) }}
	cutLeader       = fault{name: "cut-leader", run: func(r *recording) bool { return r.isolate(r.leader()) }}
	cutFollower     = fault{name: "cut-follower", run: func(r *recording) bool { return r.isolate(r.follower()) }}
	cutOneLink      = fault{name: "cut-one-link", run: (*recording).cutOneLink}
	deafenLeader    = fault{name: "deafen-leader", run: func(r *recording) bool { return r.deafen(r.leader()) }}
	replaceLeader   = fault{name: "replace-leader", run: func(r *recording) bool { return r.replace(r.leader) }}
	replaceFollower = fault{name: "replace-follower", run: func(r *recording) bool { return r.replace(r.follower) }}
	unplugLeader    = fault{"unplug-leader", func(r *recording) bool { return r.unplug(r.leader()) }, true}
	unplugFollower  = fault{"unplug-follower", func(r *recording) bool { return r.unplug(r.follower()) }, true}
	unplugAll       = fault{"unplug-all", func(r *recording) bool { return r.unplug(r.Members...) }, true}

	faults = []fault{
		killLeader, killFollower, killAll, restartLeader, freezeLeader, cutLeader, cutFollower, cutOneLink, deafenLeader,
		replaceLeader, replaceFollower, unplugLeader, unplugFollower, unplugAll,
	}
)

// suffer lets a fault happen, and returns when all members serve again and the traffic has continued.
func (r *recording) suffer(fault fault) {
	for range faultAttempts {
		r.note(fault.name + " begins")
		tookEffect := fault.run(r)
		r.note(fault.name + " is mended")
		r.awaitPorts()
		r.renewClients()
		r.awaitHealth()
		r.awaitTraffic()
		if tookEffect {
			return
		}
		r.note(fault.name + " has not taken effect")
	}
	r.t.Fatalf("%s has not taken effect in %d attempts", fault.name, faultAttempts)
}

func (r *recording) kill(victims ...*cluster.Member) bool {
	for _, victim := range victims {
		victim.Kill()
	}
	r.startLater(victims...)
	return true
}

func (r *recording) restart(victim *cluster.Member) bool {
	victim.Stop()
	r.startLater(victim)
	return true
}

// startLater starts members after they have missed some writes, unless all are down.
func (r *recording) startLater(victims ...*cluster.Member) {
	if len(victims) < len(r.Members) {
		r.awaitWrites()
	}
	for _, victim := range victims {
		victim.Start()
	}
}

func (r *recording) freeze(victim *cluster.Member) bool {
	thaw := victim.Freeze()
	defer thaw()
	r.awaitWrites()
	return true
}

// isolate separates the victim from its peers. Clients still reach it.
func (r *recording) isolate(victim *cluster.Member) bool {
	heal := r.Cut([]*cluster.Member{victim}, r.Members)
	defer heal()
	return r.deafen(victim)
}

// deafen keeps the victim from hearing its peers, which still hear it.
func (r *recording) deafen(victim *cluster.Member) bool {
	heal := r.Cut(r.Members, []*cluster.Member{victim})
	defer heal()
	return r.fallsBehind(victim)
}

// cutOneLink separates the leader from one follower. The third member still reaches both.
func (r *recording) cutOneLink() bool {
	leader := r.leader()
	ends := []*cluster.Member{leader, r.Without(leader)[0]}
	heal := r.Cut(ends, ends)
	defer heal()
	return r.fallsBehind(ends[1])
}

// fallsBehind waits for two rounds of writes, and tells whether the victim then still lacks some of the first.
func (r *recording) fallsBehind(victim *cluster.Member) bool {
	missed := r.awaitWrites()
	r.awaitWrites()
	ctx, cancel := context.WithTimeout(context.Background(), localReadTimeout)
	defer cancel()
	read, err := r.client(victim).Get(ctx, lastKey, clientv3.WithSerializable())
	// Unlike etcd, a member may acknowledge a write before it has applied it. Its local reads then wait for that write.
	if errors.Is(err, context.DeadlineExceeded) {
		return true
	}
	return err == nil && read.Header.Revision < missed
}

// replace adds a fourth member, and then removes the one that choose returns.
func (r *recording) replace(choose func() *cluster.Member) bool {
	victim := choose()
	added := r.add()
	r.remove(victim)
	r.awaitHealth()
	r.unwatch(victim)
	r.watch(added)
	return true
}

// unplug cuts the power of the victims at once. The disks stop first, so the cut can fall into any write or sync.
func (r *recording) unplug(victims ...*cluster.Member) bool {
	var canaries []canary
	for _, victim := range victims {
		canaries = append(canaries, r.disks[victim.Name].newCanary(0))
		check(r.t, victim.Exit())
	}
	var cuts sync.WaitGroup
	failures := make([]error, len(victims))
	for place, victim := range victims {
		cuts.Go(func() { failures[place] = r.disks[victim.Name].cut() })
	}
	cuts.Wait()
	check(r.t, errors.Join(failures...))
	time.Sleep(diskLead)
	for _, victim := range victims {
		// It may have noticed the errors of its disk.
		victim.Discard()
	}

	allHaveLost := true
	for place, victim := range victims {
		r.disks[victim.Name].restore()
		allHaveLost = canaries[place].hasLostItsWrite() && allHaveLost
	}
	r.startLater(victims...)
	return allHaveLost
}
