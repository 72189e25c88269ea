package cluster

import (
	"context"
	"errors"
	"slices"
	"strings"
	"time"

	"go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
)

// A change of the members takes several commits, and may wait for an election or for the move of a database.
const changeTimeout = 15 * time.Second

var errNotYet = errors.New("it has not happened yet")

// Add starts a new member as a learner, and returns it once it votes.
func (c *Cluster) Add() *Member {
	c.t.Helper()
	added := c.newMember()
	admin := c.Client()
	var id uint64
	// A call that has failed may still have taken effect, so each attempt looks first.
	eventually(c.t, added.Name+" is listed", changeTimeout, func(ctx context.Context) error {
		listed, err := added.findIn(ctx, admin)
		if err != nil {
			return err
		}
		if listed != nil {
			id = listed.ID
			return nil
		}
		_, err = admin.MemberAddAsLearner(ctx, []string{added.peerURL})
		return errors.Join(errNotYet, err)
	})
	c.Members = append(c.Members, added)
	c.prepare(added, "--initial-cluster-state=existing")
	added.Start()
	eventually(c.t, added.Name+" is promoted", changeTimeout, func(ctx context.Context) error {
		listed, err := added.findIn(ctx, admin)
		if err != nil {
			return err
		}
		if listed != nil && !listed.IsLearner {
			return nil
		}
		_, err = admin.MemberPromote(ctx, id)
		return errors.Join(errNotYet, err)
	})
	c.AwaitHealth()
	return added
}

// Remove takes a running member out of the cluster, and returns once it has exited because of that.
func (c *Cluster) Remove(removed *Member) {
	c.t.Helper()
	c.Members = c.Without(removed)
	admin := c.Client()
	eventually(c.t, removed.Name+" is removed", changeTimeout, func(ctx context.Context) error {
		listed, err := removed.findIn(ctx, admin)
		if err != nil || listed == nil {
			return err
		}
		_, err = admin.MemberRemove(ctx, listed.ID)
		return errors.Join(errNotYet, err)
	})
	Eventually(c.t, removed.Name+" exits", func(context.Context) error {
		if removed.Exit() == nil {
			return errNotYet
		}
		return nil
	})
	if exit := removed.Exit(); !strings.Contains(exit.Error(), "exit status: 0") {
		c.t.Error("a removed member has failed:", exit)
	}
	removed.Discard()
}

// findIn returns the member's entry in the list that a client gets, or nil.
func (m *Member) findIn(ctx context.Context, client *clientv3.Client) (*etcdserverpb.Member, error) {
	list, err := client.MemberList(ctx)
	if err != nil {
		return nil, err
	}
	for _, listed := range list.Members {
		if slices.Contains(listed.PeerURLs, m.peerURL) {
			return listed, nil
		}
	}
	return nil, nil
}
