package cluster

import (
	"fmt"
	"net"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"testing"
)

// A relay stands before a member's peer port. While the member, or the peer that has connected, is cut off, the relay
// holds all bytes back and closes nothing, as a broken network does.
type relay struct {
	target  *Member
	members []*Member
	// cut is locked for writing while the target is cut off.
	cut sync.RWMutex
}

func startRelay(t testing.TB, target *Member, members []*Member) *relay {
	listener, err := net.Listen("tcp", target.relayAddress)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = listener.Close() })
	started := &relay{target: target, members: members}
	go func() {
		for {
			incoming, err := listener.Accept()
			if err != nil {
				return
			}
			go started.serve(incoming)
		}
	}()
	return started
}

func (r *relay) serve(incoming net.Conn) {
	defer incoming.Close()
	ends := []*relay{r}
	if caller := r.caller(incoming); caller != nil {
		ends = append(ends, caller.relay)
	}
	awaitLink(ends)
	outgoing, err := net.Dial("tcp", r.target.peerListenAddress)
	if err != nil {
		return
	}
	defer outgoing.Close()
	ended := make(chan struct{}, 2)
	go pass(incoming, outgoing, ends, ended)
	go pass(outgoing, incoming, ends, ended)
	<-ended
}

func pass(from, to net.Conn, ends []*relay, ended chan<- struct{}) {
	defer func() { ended <- struct{}{} }()
	buffer := make([]byte, 64<<10)
	for {
		count, err := from.Read(buffer)
		awaitLink(ends)
		if err != nil {
			return
		}
		if _, err := to.Write(buffer[:count]); err != nil {
			return
		}
	}
}

// awaitLink returns when neither end of a connection is cut off.
func awaitLink(ends []*relay) {
	for _, end := range ends {
		end.cut.RLock()
		end.cut.RUnlock() //lint:ignore SA2001 The lock is only waited for.
	}
}

// caller returns the member whose process has opened this connection, or nil.
// All members connect from 127.0.0.1, so only the kernel's table of sockets tells them apart.
func (r *relay) caller(incoming net.Conn) *Member {
	socket := fmt.Sprintf("socket:[%s]", callersInode(incoming))
	for _, member := range r.members {
		descriptors, _ := filepath.Glob(fmt.Sprintf("/proc/%d/fd/*", member.pid.Load()))
		for _, descriptor := range descriptors {
			if link, _ := os.Readlink(descriptor); link == socket {
				return member
			}
		}
	}
	return nil
}

func callersInode(incoming net.Conn) string {
	const localColumn, remoteColumn, inodeColumn = 1, 2, 9
	callersPort := fmt.Sprintf(":%04X", incoming.RemoteAddr().(*net.TCPAddr).Port)
	ownPort := fmt.Sprintf(":%04X", incoming.LocalAddr().(*net.TCPAddr).Port)
	table, _ := os.ReadFile("/proc/net/tcp")
	for row := range strings.Lines(string(table)) {
		columns := strings.Fields(row)
		if strings.HasSuffix(columns[localColumn], callersPort) && strings.HasSuffix(columns[remoteColumn], ownPort) {
			return columns[inodeColumn]
		}
	}
	return ""
}
