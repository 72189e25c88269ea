package memory

import (
	"fmt"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"testing"
)

// A cgroup limits the memory of its processes, as that of a pod does. It lies within the test's own.
type cgroup string

// newCgroup makes one that is removed with the test, after the processes that the test starts later.
func newCgroup(t *testing.T, limitMiB int) cgroup {
	memberships, err := os.ReadFile("/proc/self/cgroup")
	check(t, err)
	root, limitFile := "/sys/fs/cgroup/memory", "memory.limit_in_bytes"
	_, own, isVersion1 := strings.Cut(string(memberships), ":memory:")
	if !isVersion1 {
		root, limitFile = "/sys/fs/cgroup", "memory.max"
		_, own, _ = strings.Cut(string(memberships), "0::")
	}
	own, _, _ = strings.Cut(own, "\n")

	path := filepath.Join(root, own, fmt.Sprint("calamus-test-", os.Getpid()))
	if err := os.Mkdir(path, 0o755); err != nil {
		t.Fatal("this test needs the right to make a memory cgroup:", err)
	}
	t.Cleanup(func() { check(t, os.Remove(path)) })
	check(t, os.WriteFile(filepath.Join(path, limitFile), []byte(strconv.Itoa(limitMiB<<20)), 0))
	return cgroup(path)
}

// shellArguments returns those with which sh runs a command in the cgroup.
func (c cgroup) shellArguments(command ...string) []string {
	return append([]string{"-c", `echo $$ >"$0/cgroup.procs" && exec "$@"`, string(c)}, command...)
}

// anonymousMiB returns what its process holds, or false if it has none.
func (c cgroup) anonymousMiB() (int, bool) {
	id, _ := os.ReadFile(filepath.Join(string(c), "cgroup.procs"))
	status, _ := os.ReadFile(filepath.Join("/proc", strings.TrimSpace(string(id)), "status"))
	_, after, _ := strings.Cut(string(status), "RssAnon:")
	var kiB int
	_, err := fmt.Sscan(after, &kiB)
	return kiB >> 10, err == nil
}

func check(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}
