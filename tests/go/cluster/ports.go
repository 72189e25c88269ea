package cluster

import (
	"fmt"
	"math/rand/v2"
	"net"
	"testing"
)

// These ports lie below Linux' ephemeral range, so no outgoing connection takes one while its member is down.
const (
	lowestPort = 10_000
	portCount  = 22_000
)

// FreeAddress returns an address on loopback that stays reserved until the test ends.
// Like the Rust harness, it reserves a TCP port against other tests by holding the UDP port of the same number.
func FreeAddress(t testing.TB) string {
	t.Helper()
	for range 1000 {
		address := fmt.Sprintf("127.0.0.1:%d", lowestPort+rand.IntN(portCount))
		reservation, err := net.ListenPacket("udp", address)
		if err != nil {
			continue
		}
		t.Cleanup(func() { _ = reservation.Close() })
		if !isBound(address) {
			return address
		}
	}
	t.Fatal("no port is free")
	return ""
}

// isBound reports whether a socket is bound to the TCP address.
func isBound(address string) bool {
	listener, err := net.Listen("tcp", address)
	if err != nil {
		return true
	}
	_ = listener.Close()
	return false
}
