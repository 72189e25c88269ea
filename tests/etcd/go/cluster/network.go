package integration

import (
	"bytes"
	"encoding/binary"
	"fmt"
	"net"
	"os"
	"path/filepath"
	"sync"
	"sync/atomic"
	"syscall"
)

// A network knows which members are cut off from each other. Their bytes wait until the cut ends.
type network struct {
	everCut atomic.Bool
	// cuts maps [2]*member to bool, and callers net.Conn to *member.
	cuts, callers sync.Map
}

func (n *network) set(m *member, others []*member, cut bool) {
	for _, other := range others {
		n.cuts.Store([2]*member{m, other}, cut && m != other)
		n.cuts.Store([2]*member{other, m}, cut && m != other)
	}
	n.everCut.Store(true)
}

// separates says whether a connection to m comes from a member that is cut off from it.
func (n *network) separates(m *member, accepted net.Conn) bool {
	if !n.everCut.Load() {
		return false
	}
	caller, known := n.callers.Load(accepted)
	if !known {
		caller, _ = n.callers.LoadOrStore(accepted, callerOf(accepted, m.cluster.Members))
	}
	cut, _ := n.cuts.Load([2]*member{caller.(*member), m})
	return cut == true
}

// callerOf returns the member whose process holds the other end of a connection, if there is one.
func callerOf(accepted net.Conn, members []*member) *member {
	socket := fmt.Sprintf("socket:[%d]", inodeOf(accepted.RemoteAddr().(*net.TCPAddr), accepted.LocalAddr().(*net.TCPAddr)))
	for _, m := range members {
		if !m.runs() {
			continue
		}
		m.mu.Lock()
		pid := m.process.Pid
		m.mu.Unlock()
		files, _ := filepath.Glob(fmt.Sprintf("/proc/%d/fd/*", pid))
		for _, file := range files {
			if name, _ := os.Readlink(file); name == socket {
				return m
			}
		}
	}
	return nil
}

// inodeOf asks the kernel for one TCP socket, as sock_diag(7) describes, on a little-endian machine. It returns 0 if
// the socket is gone. /proc/net/tcp has the same number, but is slow to read and skips rows while it changes.
func inodeOf(from, to *net.TCPAddr) uint32 {
	const byFamily, inodeOffset = 20, syscall.NLMSG_HDRLEN + 68
	request := struct {
		Header           syscall.NlMsghdr
		Family, Protocol uint8
		_                [2]byte
		States           uint32
		Ports            [4]byte
		From, To         [16]byte
		_                uint32
		Cookie           int64
	}{Family: syscall.AF_INET, Protocol: syscall.IPPROTO_TCP, States: 1<<32 - 1, Cookie: -1}
	request.Header = syscall.NlMsghdr{Len: uint32(binary.Size(request)), Type: byFamily, Flags: syscall.NLM_F_REQUEST}
	binary.BigEndian.PutUint32(request.Ports[:], uint32(from.Port)<<16|uint32(to.Port))
	copy(request.From[:], from.IP.To4())
	copy(request.To[:], to.IP.To4())
	var message bytes.Buffer
	check(nil, binary.Write(&message, binary.LittleEndian, request))

	descriptor, err := syscall.Socket(syscall.AF_NETLINK, syscall.SOCK_DGRAM|syscall.SOCK_CLOEXEC, syscall.NETLINK_INET_DIAG)
	check(nil, err)
	kernel := os.NewFile(uintptr(descriptor), "sock_diag")
	defer kernel.Close()
	_, err = kernel.Write(message.Bytes())
	check(nil, err)
	answer := make([]byte, 4096)
	_, err = kernel.Read(answer)
	check(nil, err)
	if binary.LittleEndian.Uint16(answer[4:]) != byFamily {
		return 0
	}
	return binary.LittleEndian.Uint32(answer[inodeOffset:])
}
