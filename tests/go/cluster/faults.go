package cluster

import (
	"context"
	"time"

	"calamus/tests/testbed"
)

// How long a freeze or a cut lasts once the others have a leader. By then a member without a leader has noticed it.
const outage = 4 * time.Second

// Fault is one kind of failover: it breaks a member, and mends it.
type Fault struct {
	Name string
	run  func(*Cluster, *Member)
}

// Faults are all kinds of failover.
var Faults = []Fault{
	{"kill", (*Cluster).kill},
	{"restart", (*Cluster).restart},
	{"freeze", (*Cluster).freeze},
	{"cut", (*Cluster).cut},
	{"deafen", (*Cluster).deafen},
	{"transfer", (*Cluster).transfer},
}

// Failover lets the fault happen to the leader, and returns when all members serve again.
func (c *Cluster) Failover(fault Fault) {
	c.t.Helper()
	fault.run(c, c.Leader())
	c.AwaitHealth()
}

// BreakFollower does the same to a follower.
func (c *Cluster) BreakFollower(fault Fault) {
	c.t.Helper()
	fault.run(c, c.Without(c.Leader())[0])
	c.AwaitHealth()
}

// Cut holds the bytes from each member of one list to each of the other, until heal is called.
func (c *Cluster) Cut(from, to []*Member) (heal func()) {
	c.t.Helper()
	links := testbed.Fields{"from": ids(from...), "to": ids(to...)}
	c.bed.do("cut", links)
	return func() { c.bed.do("heal", links) }
}

func (c *Cluster) kill(victim *Member) {
	victim.Kill()
	c.awaitQuorumWithout(victim)
	victim.Start()
}

func (c *Cluster) restart(victim *Member) {
	victim.Stop()
	victim.Start()
}

func (c *Cluster) freeze(victim *Member) {
	thaw := victim.Freeze()
	defer thaw()
	c.awaitQuorumWithout(victim)
	time.Sleep(outage)
}

// cut separates the victim from its peers. Clients still reach it.
func (c *Cluster) cut(victim *Member) {
	heal := c.Cut([]*Member{victim}, c.Members)
	defer heal()
	c.deafen(victim)
}

// deafen keeps the victim from hearing its peers, which still hear it. Clients still reach it.
func (c *Cluster) deafen(victim *Member) {
	heal := c.Cut(c.Members, []*Member{victim})
	defer heal()
	c.awaitQuorumWithout(victim)
	time.Sleep(outage)
}

// transfer moves leadership away from the victim, or to it if it is a follower.
func (c *Cluster) transfer(victim *Member) {
	successor := victim
	if victim == c.Leader() {
		successor = c.Without(victim)[0]
	}
	Eventually(c.t, successor.Name+" takes the lead", func(ctx context.Context) error {
		status, err := successor.status(ctx)
		if err != nil {
			return err
		}
		_, err = c.Leader().client.MoveLeader(ctx, status.Header.MemberId)
		return err
	})
}

func (c *Cluster) awaitQuorumWithout(victim *Member) {
	c.t.Helper()
	leader := c.leaderAmong(c.Without(victim))
	Eventually(c.t, leader.Name+" serves without "+victim.Name, leader.read)
}
