package cluster

import (
	"context"
	"encoding/json"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
)

// Database is a named database of Calamus.
type Database struct {
	ID string
	// URLs has its address for etcd's clients on each member.
	URLs []string
}

// Calamus runs a command against the cluster, and returns the JSON that it prints.
func (c *Cluster) Calamus(arguments ...string) map[string]any {
	c.t.Helper()
	program, err := filepath.EvalSymlinks(c.options.Program)
	if err != nil {
		c.t.Fatal(err)
	}
	var endpoints []string
	for _, member := range c.Members {
		endpoints = append(endpoints, member.Address())
	}
	ctx, cancel := context.WithTimeout(context.Background(), Patience)
	defer cancel()
	command := exec.CommandContext(ctx, program, slices.Concat(arguments, c.options.CommandFlags, []string{"--json"})...)
	command.Env = []string{"CALAMUS_ENDPOINTS=" + strings.Join(endpoints, ",")}
	var complaints strings.Builder
	command.Stderr = &complaints
	output, err := command.Output()
	var result map[string]any
	if err == nil {
		err = json.Unmarshal(output, &result)
	}
	if err != nil {
		c.t.Fatalf("calamus %v: %v\n%s%s", arguments, err, output, complaints.String())
	}
	return result
}

// Address returns the HOST:PORT of Calamus' own API.
func (m *Member) Address() string {
	return m.relayAddress
}

// AwaitCopies returns once each member has served a linearizable read of the database, and knows all its voters.
func (c *Cluster) AwaitCopies(database Database) {
	c.t.Helper()
	for _, url := range database.URLs {
		holder := Member{client: c.Connect([]string{url})}
		Eventually(c.t, url+" knows all voters", holder.knowsVoters(len(database.URLs)))
		Eventually(c.t, url+" serves", holder.read)
	}
}
