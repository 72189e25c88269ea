package cluster

import (
	"fmt"
	"net"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
)

// A network carries the connections between members. It can cut one member off: it then holds all bytes from and to
// that member back, and closes nothing. For a deaf member, it holds only the bytes to it.
type network struct {
	members []*Member
	cut     atomic.Pointer[cut]
}

type cut struct {
	victim *Member
	isDeaf bool
	mended chan struct{}
}

// cutOff separates the victim from its peers until the returned function is called.
func (n *network) cutOff(victim *Member) func() {
	return n.begin(&cut{victim: victim})
}

// deafen lets the victim send to its peers, but not receive, until the returned function is called.
func (n *network) deafen(victim *Member) func() {
	return n.begin(&cut{victim: victim, isDeaf: true})
}

func (n *network) begin(c *cut) func() {
	c.mended = make(chan struct{})
	n.cut.Store(c)
	return func() {
		n.cut.Store(nil)
		close(c.mended)
	}
}

// listen starts the relay that stands before a member's peer port.
func (n *network) listen(t testing.TB, target *Member) {
	listener, err := net.Listen("tcp", target.relayAddress)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = listener.Close() })
	go func() {
		for {
			incoming, err := listener.Accept()
			if err != nil {
				return
			}
			go n.relay(incoming, target)
		}
	}()
}

func (n *network) relay(incoming net.Conn, target *Member) {
	defer incoming.Close()
	// The search is slow, so it is left until there is a cut.
	caller := sync.OnceValue(func() *Member { return n.caller(incoming) })
	callee := func() *Member { return target }
	awaitWayThere := func() { n.awaitLink(caller, callee) }
	awaitWayBack := func() { n.awaitLink(callee, caller) }
	// A handshake needs both directions.
	awaitWayThere()
	awaitWayBack()
	outgoing, err := net.Dial("tcp", target.peerListenAddress)
	if err != nil {
		return
	}
	defer outgoing.Close()
	ended := make(chan struct{}, 2)
	go pass(incoming, outgoing, awaitWayThere, ended)
	go pass(outgoing, incoming, awaitWayBack, ended)
	<-ended
}

// awaitLink returns when bytes may pass from one member to the other.
func (n *network) awaitLink(from, to func() *Member) {
	current := n.cut.Load()
	if current == nil {
		return
	}
	if current.victim == to() || (!current.isDeaf && current.victim == from()) {
		<-current.mended
	}
}

func pass(from, to net.Conn, awaitLink func(), ended chan<- struct{}) {
	defer func() { ended <- struct{}{} }()
	buffer := make([]byte, 64<<10)
	for {
		count, err := from.Read(buffer)
		awaitLink()
		if err != nil {
			return
		}
		if _, err := to.Write(buffer[:count]); err != nil {
			return
		}
	}
}

// caller returns the member whose process has opened this connection, or nil.
// All members connect from 127.0.0.1, so only the kernel's table of sockets tells them apart.
func (n *network) caller(incoming net.Conn) *Member {
	socket := fmt.Sprintf("socket:[%s]", callersInode(incoming))
	for _, member := range n.members {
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
