package integration

import (
	"crypto/rand"
	"fmt"
	"log"
	"net"
	"sync"
	"sync/atomic"
	"time"
)

// reservations keeps the sockets of freePort open.
var reservations sync.Map

// freePort reserves a port until the process ends, as drill/harness/src/ports.rs does: below the ports of outgoing
// connections, and against other tests by holding the UDP port of that number.
func freePort() int {
	for attempt := 0; attempt < 1000; attempt++ {
		var dice [2]byte
		rand.Read(dice[:])
		port := 10_000 + (int(dice[0])<<8|int(dice[1]))%22_000
		address := fmt.Sprint("127.0.0.1:", port)
		reservation, err := net.ListenPacket("udp", address)
		if err != nil {
			continue
		}
		if probe, err := net.Listen("tcp", address); err == nil {
			probe.Close()
			reservations.Store(port, reservation)
			return port
		}
		reservation.Close()
	}
	log.Fatal("no port is free")
	return 0
}

func freeAddress() string { return fmt.Sprint("127.0.0.1:", freePort()) }

// SparePort returns a reserved port on which nothing listens. `run` puts it in place of the tests' fixed ports.
func SparePort() string { return fmt.Sprint(freePort()) }

type proxy struct {
	address, target string
	// While paused, new connections wait. While silent, all do.
	paused, silent atomic.Bool
	// holds, if set, says whether a connection must wait.
	holds func(net.Conn) bool

	mu       sync.Mutex
	listener net.Listener
	links    map[*link]bool
}

// A link is an accepted connection.
type link struct {
	net.Conn
	dropped atomic.Bool
}

func (p *proxy) open() error {
	listener, err := net.Listen("tcp", p.address)
	if err != nil {
		return err
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	p.listener, p.links = listener, map[*link]bool{}
	go func() {
		for {
			accepted, err := listener.Accept()
			if err != nil {
				return
			}
			p.mu.Lock()
			if p.listener == listener {
				l := &link{Conn: accepted}
				p.links[l] = true
				go p.relay(l)
			} else {
				accepted.Close()
			}
			p.mu.Unlock()
		}
	}()
	return nil
}

func (p *proxy) relay(l *link) {
	defer func() {
		l.Close()
		p.mu.Lock()
		delete(p.links, l)
		p.mu.Unlock()
	}()
	// passes waits while the link is held, and says whether it is still there.
	passes := func(opening bool) bool {
		for !l.dropped.Load() && (opening && p.paused.Load() || p.silent.Load() || p.holds != nil && p.holds(l.Conn)) {
			time.Sleep(tickDuration)
		}
		return !l.dropped.Load()
	}
	if !passes(true) {
		return
	}
	onward, err := net.Dial("tcp", p.target)
	if err != nil {
		return
	}
	pump := func(from, to net.Conn) {
		defer from.Close()
		defer to.Close()
		buffer := make([]byte, 64<<10)
		for {
			n, err := from.Read(buffer)
			if !passes(false) || err != nil {
				return
			}
			if _, err := to.Write(buffer[:n]); err != nil {
				return
			}
		}
	}
	go pump(onward, l)
	pump(l, onward)
}

// drop ends all present connections.
func (p *proxy) drop() {
	p.mu.Lock()
	defer p.mu.Unlock()
	for l := range p.links {
		l.dropped.Store(true)
		l.Close()
	}
}

func (p *proxy) close() {
	p.mu.Lock()
	if p.listener != nil {
		p.listener.Close()
		p.listener = nil
	}
	p.mu.Unlock()
	p.drop()
}
