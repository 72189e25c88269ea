package cluster

import (
	"bytes"
	"context"
	"encoding/binary"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"syscall"
)

const (
	// The place of the last transaction's id in a data file. See engine/src/tree/page/superblock.rs.
	txnIDOffset = 32
	// How often the members are stopped until all of them end at the same transaction.
	stopAttempts = 10
)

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
		if dataFile(c.Members[0].dataDir) == "" {
			c.t.Log("the members are etcd's, whose files differ by design")
			return
		}
		c.stopAll()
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

func (c *Cluster) stopAll() {
	c.t.Helper()
	// This signal stops a node without a transfer of leadership.
	for _, member := range c.Members {
		member.signal(syscall.SIGUSR1)
	}
	for _, member := range c.Members {
		member.awaitExit()
	}
}

// compareDataFiles requires equal files of the members that have stopped at the same transaction. It returns the
// number of different transactions.
func (c *Cluster) compareDataFiles(folder string) int {
	c.t.Helper()
	files := map[uint64][]byte{}
	for _, member := range c.Members {
		data, err := os.ReadFile(dataFile(filepath.Join(member.dataDir, folder)))
		if err != nil {
			c.t.Fatal(err)
		}
		txnID := binary.LittleEndian.Uint64(data[txnIDOffset:])
		if other, found := files[txnID]; found && !bytes.Equal(data, other) {
			c.t.Fatalf("at transaction %d, the data file of %s differs from another member's", txnID, member.Name)
		}
		files[txnID] = data
	}
	return len(files)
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

// dataFile returns the path of a database's data file, or nothing if it has none.
func dataFile(dir string) string {
	found := ""
	_ = filepath.WalkDir(dir, func(path string, entry fs.DirEntry, err error) error {
		if err == nil && entry.Name() == "databases" {
			return fs.SkipDir
		}
		if err == nil && entry.Name() == "data" && entry.Type().IsRegular() {
			found = path
		}
		return nil
	})
	return found
}
