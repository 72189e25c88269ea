package cluster

import (
	"fmt"
	"strings"
	"sync/atomic"
	"testing"

	"calamus/tests/testbed"
)

const logLinesShown = 40

var processCount atomic.Int64

// Process is a program that can be started again and again. It ends with the test, and a failed test shows its log.
type Process struct {
	bed bed
	// id is its name in the testbed. A test may have several processes with the same role.
	id          string
	program     string
	arguments   []string
	environment map[string]string
}

// NewProcess describes a process, and does not start it.
func NewProcess(t testing.TB, role, program string, arguments []string) *Process {
	id := fmt.Sprintf("%s-%d", role, processCount.Add(1))
	process := &Process{bed: bedOf(t), id: id, program: program, arguments: arguments, environment: map[string]string{}}
	t.Cleanup(func() {
		process.Kill()
		if t.Failed() {
			t.Logf("the end of the log of %s:\n%s", id, process.logEnd())
		}
	})
	return process
}

// Start starts the program. Its output is appended to its log.
func (p *Process) Start() {
	p.bed.t.Helper()
	p.bed.do("start", testbed.Fields{
		"name":        p.id,
		"program":     p.program,
		"arguments":   p.arguments,
		"environment": p.environment,
	})
}

// Kill ends the program as kill -9 does, if it runs. The test fails if it has ended by itself.
func (p *Process) Kill() {
	p.bed.t.Helper()
	if err := p.bed.Do("kill", testbed.Fields{"name": p.id}); err != nil {
		p.bed.t.Error(err)
	}
}

// Discard ends the program as Kill does, but lets it have ended by itself.
func (p *Process) Discard() {
	_ = p.bed.Do("kill", testbed.Fields{"name": p.id})
}

// Exit returns an error with the exit status if the program has ended by itself.
func (p *Process) Exit() error {
	return p.bed.Do("check", testbed.Fields{"name": p.id})
}

// Stop sends SIGTERM, and waits until the program has ended.
func (p *Process) Stop() {
	p.bed.t.Helper()
	p.bed.do("stop", testbed.Fields{"names": []string{p.id}, "signal": "term"})
}

// Freeze suspends the program until thaw is called.
func (p *Process) Freeze() (thaw func()) {
	p.bed.t.Helper()
	p.bed.do("freeze", testbed.Fields{"name": p.id})
	return func() { p.bed.do("thaw", testbed.Fields{"name": p.id}) }
}

// Log returns all that the program has written.
func (p *Process) Log() string {
	return p.bed.Log(p.id)
}

func (p *Process) logEnd() string {
	lines := strings.Split(p.Log(), "\n")
	return strings.Join(lines[max(0, len(lines)-logLinesShown):], "\n")
}
