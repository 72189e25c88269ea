package cluster

import (
	"context"
	"fmt"
	"path/filepath"

	"calamus/tests/testbed"
)

// How often the members are stopped until all of them end at the same transaction.
const stopAttempts = 10

// CompareReplicas requires equal hashes of all members. It then stops Calamus, and requires equal data files.
// All writers must have stopped.
//
// A leader also writes by itself, to store the ages of leases and revisions. If that happens while the members stop,
// they end at different transactions. They are then started, and stopped again.
//
// The files of the named databases are compared too.
func (c *Cluster) CompareReplicas(databases ...Database) {
	c.t.Helper()
	for range stopAttempts {
		Eventually(c.t, "all members have applied the same log", c.haveAppliedTheSame)
		Eventually(c.t, "all members have the same hash", c.haveTheSameHash)
		for _, database := range databases {
			c.AwaitCopies(database)
		}
		if c.Members[0].hasFilesOfEtcd() {
			c.t.Log("the members are etcd's, whose files differ by design")
			return
		}
		// This signal stops a node without a transfer of leadership.
		c.bed.do("stop", testbed.Fields{"names": ids(c.Members...), "signal": "usr1"})
		states := c.compareDataFiles("")
		for _, database := range databases {
			states = max(states, c.compareDataFiles(filepath.Join("databases", database.ID)))
		}
		if states == 1 {
			return
		}
		c.t.Logf("the members have stopped at %d different transactions", states)
		for _, member := range c.Members {
			member.Start()
		}
		c.AwaitHealth()
	}
	c.t.Fatalf("in %d attempts, the members never stopped at the same transaction", stopAttempts)
}

// compareDataFiles requires equal files of the members that have stopped at the same transaction. It returns the
// number of different transactions.
func (c *Cluster) compareDataFiles(folder string) (transactions int) {
	c.t.Helper()
	var directories []string
	for _, member := range c.Members {
		directories = append(directories, filepath.Join(member.dataDir, "member", "calamus", folder))
	}
	c.bed.ask("compare", testbed.Fields{"directories": directories}, &transactions)
	return transactions
}

func (c *Cluster) haveAppliedTheSame(ctx context.Context) error {
	indexes := map[uint64]bool{}
	for _, member := range c.Members {
		status, err := member.status(ctx)
		if err != nil {
			return err
		}
		indexes[status.RaftIndex] = true
		indexes[status.RaftAppliedIndex] = true
	}
	if len(indexes) != 1 {
		return fmt.Errorf("the indexes are %v", indexes)
	}
	return nil
}

func (c *Cluster) haveTheSameHash(ctx context.Context) error {
	hashes := map[uint32]bool{}
	for _, member := range c.Members {
		hashed, err := member.client.HashKV(ctx, member.ClientURL, 0)
		if err != nil {
			return err
		}
		hashes[hashed.Hash] = true
	}
	if len(hashes) != 1 {
		return fmt.Errorf("the hashes are %v", hashes)
	}
	return nil
}

// hasFilesOfEtcd looks for a log, because Calamus also has etcd's folders and a file member/snap/db.
func (m *Member) hasFilesOfEtcd() bool {
	logs, err := filepath.Glob(filepath.Join(m.dataDir, "member", "wal", "*.wal"))
	return err == nil && len(logs) > 0
}
