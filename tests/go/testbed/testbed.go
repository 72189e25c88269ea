// Package testbed calls calamus-testbed. tests/testbed/README.md says what each command does.
//
// tests/etcd/go/run copies this file and compiles it with Debian's Go, so it uses only the standard library of Go 1.19.
package testbed

import (
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"os"
	"os/exec"
	"sync"
)

// Fields are those of a command.
type Fields map[string]any

// A Testbed's processes and files end with Close, or else with this process. Goroutines may share it.
type Testbed struct {
	// Folder holds the log of each process, as NAME.log.
	Folder string

	mu       sync.Mutex
	process  *exec.Cmd
	commands io.WriteCloser
	answers  *json.Decoder
}

// Open starts the program that CALAMUS_TESTBED names.
func Open() (*Testbed, error) {
	program := os.Getenv("CALAMUS_TESTBED")
	if program == "" {
		return nil, errors.New("CALAMUS_TESTBED names no program: run these tests by their script")
	}
	process := exec.Command(program, os.TempDir())
	// A node would take a variable such as ETCD_UNDER_TEST for one of its flags.
	process.Env = []string{"PATH=" + os.Getenv("PATH"), "RUST_BACKTRACE=1"}
	process.Stderr = os.Stderr
	commands, err := process.StdinPipe()
	if err != nil {
		return nil, err
	}
	answers, err := process.StdoutPipe()
	if err != nil {
		return nil, err
	}
	if err := process.Start(); err != nil {
		return nil, err
	}
	b := &Testbed{process: process, commands: commands, answers: json.NewDecoder(answers)}
	return b, b.Ask("folder", nil, &b.Folder)
}

// Close returns when all processes have ended.
func (b *Testbed) Close() error {
	b.mu.Lock()
	defer b.mu.Unlock()
	_ = b.commands.Close()
	return b.process.Wait()
}

// Do runs a command that has no result.
func (b *Testbed) Do(command string, fields Fields) error {
	return b.Ask(command, fields, nil)
}

// Ask runs a command, and stores its result in the value to which result points.
func (b *Testbed) Ask(command string, fields Fields, result any) error {
	request := Fields{"command": command}
	for name, value := range fields {
		request[name] = value
	}
	answer := struct {
		OK    any
		Error string
	}{OK: result}

	b.mu.Lock()
	defer b.mu.Unlock()
	if err := json.NewEncoder(b.commands).Encode(request); err != nil {
		return fmt.Errorf("cannot send `%s` to the testbed: %w", command, err)
	}
	if err := b.answers.Decode(&answer); err != nil {
		return fmt.Errorf("the testbed has not answered `%s`: %w", command, err)
	}
	if answer.Error != "" {
		return errors.New(answer.Error)
	}
	return nil
}

// Log returns all that the process of this name has written.
func (b *Testbed) Log(name string) string {
	log, err := os.ReadFile(b.Folder + "/" + name + ".log")
	if err != nil {
		return err.Error()
	}
	return string(log)
}
