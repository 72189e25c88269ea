package cluster

import (
	"bytes"
	"context"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"syscall"
)

// CompareReplicas requires equal hashes of all members. It then stops Calamus, and requires equal data files.
// All writers must have stopped.
func (c *Cluster) CompareReplicas() {
	c.t.Helper()
	Eventually(c.t, "all members have applied the same log", c.haveAppliedTheSame)
	Eventually(c.t, "all members have the same hash", c.haveTheSameHash)
	if dataFile(c.Members[0]) == "" {
		c.t.Log("the members are etcd's, whose files differ by design")
		return
	}
	// This signal stops a node without a transfer of leadership.
	for _, member := range c.Members {
		member.signal(syscall.SIGUSR1)
	}
	var first []byte
	for index, member := range c.Members {
		member.awaitExit()
		data, err := os.ReadFile(dataFile(member))
		if err != nil {
			c.t.Fatal(err)
		}
		if index == 0 {
			first = data
		}
		if !bytes.Equal(data, first) {
			c.t.Errorf("the data files of %s and %s differ", c.Members[0].Name, member.Name)
		}
	}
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

// dataFile returns the path of a member's data file, or nothing if it has none.
func dataFile(member *Member) string {
	found := ""
	_ = filepath.WalkDir(member.dataDir, func(path string, entry fs.DirEntry, err error) error {
		if err == nil && entry.Name() == "data" && entry.Type().IsRegular() {
			found = path
		}
		return nil
	})
	return found
}
