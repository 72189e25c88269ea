package cluster

import (
	"os"
	"os/exec"
	"strings"
	"sync/atomic"
	"syscall"
	"testing"
	"time"
)

const logLinesShown = 40

// Process is a program that can be started again and again. It ends with the test, and a failed test shows its log.
type Process struct {
	t         testing.TB
	logPath   string
	program   string
	arguments []string
	// environment holds further variables, as NAME=VALUE.
	environment []string
	// pid is 0 while the program does not run. Relays read it from their own goroutines.
	pid    atomic.Int64
	exited chan error
}

// NewProcess describes a process, and does not start it.
func NewProcess(t testing.TB, logPath, program string, arguments []string) *Process {
	process := &Process{t: t, logPath: logPath, program: program, arguments: arguments}
	t.Cleanup(func() {
		process.Kill()
		if t.Failed() {
			t.Logf("the end of %s:\n%s", logPath, process.logEnd())
		}
	})
	return process
}

// Start starts the program. Its output is appended to its log.
func (p *Process) Start() {
	p.t.Helper()
	log, err := os.OpenFile(p.logPath, os.O_CREATE|os.O_APPEND|os.O_WRONLY, 0o600)
	if err != nil {
		p.t.Fatal(err)
	}
	defer log.Close()
	command := exec.Command(p.program, p.arguments...)
	command.Stdout = log
	command.Stderr = log
	// The program would take ETCD_UNDER_TEST, or a setting of the user's, for one of its flags.
	command.Env = append([]string{"PATH=" + os.Getenv("PATH")}, p.environment...)
	// A test that panics or times out runs no clean-up.
	command.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL}
	if err := command.Start(); err != nil {
		p.t.Fatal(err)
	}
	exited := make(chan error, 1)
	go func() { exited <- command.Wait() }()
	p.exited = exited
	p.pid.Store(int64(command.Process.Pid))
}

// Kill ends the program as kill -9 does, if it runs.
func (p *Process) Kill() {
	if p.pid.Load() != 0 {
		p.signal(syscall.SIGKILL)
		p.awaitExit()
	}
}

func (p *Process) signal(signal syscall.Signal) {
	p.t.Helper()
	select {
	case err := <-p.exited:
		p.t.Errorf("the process of %s has ended by itself: %v", p.logPath, err)
		p.exited <- err
	default:
		if err := syscall.Kill(int(p.pid.Load()), signal); err != nil {
			p.t.Errorf("cannot signal the process of %s: %v", p.logPath, err)
		}
	}
}

func (p *Process) awaitExit() {
	p.t.Helper()
	select {
	case <-p.exited:
		p.pid.Store(0)
	case <-time.After(Patience):
		p.t.Fatalf("the process of %s has not ended after %v", p.logPath, Patience)
	}
}

// Log returns all that the program has written.
func (p *Process) Log() string {
	log, err := os.ReadFile(p.logPath)
	if err != nil {
		return err.Error()
	}
	return string(log)
}

func (p *Process) logEnd() string {
	lines := strings.Split(p.Log(), "\n")
	return strings.Join(lines[max(0, len(lines)-logLinesShown):], "\n")
}
