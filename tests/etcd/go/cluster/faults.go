package integration

import (
	"testing"

	"calamus/tests/testbed"
)

// These act on the connections of clients.

func (m *member) DropConnections() { m.connections("reset") }
func (m *member) Blackhole()       { m.connections("hold") }
func (m *member) Unblackhole() {
	m.connections("reset")
	m.connections("pass")
}

// PauseConnections lets new connections wait. It holds the present ones too, but the tests have just dropped those.
func (m *member) PauseConnections()   { m.connections("hold") }
func (m *member) UnpauseConnections() { m.connections("pass") }

func (m *member) connections(action string) {
	check(nil, bed().Do("connections", testbed.Fields{"proxy": m.front.address, "action": action}))
}

// These act on the connections between members.

func (m *member) InjectPartition(_ testing.TB, others ...*member)  { m.links("cut", others) }
func (m *member) RecoverPartition(_ testing.TB, others ...*member) { m.links("heal", others) }
func (m *member) Pause()                                           { m.links("cut", m.cluster.Members) }
func (m *member) Resume()                                          { m.links("heal", m.cluster.Members) }

// links cuts or heals both directions between m and the others.
func (m *member) links(command string, others []*member) {
	own := []string{m.id}
	theirs := []string{}
	for _, other := range others {
		theirs = append(theirs, other.id)
	}
	check(nil, bed().Do(command, testbed.Fields{"from": own, "to": theirs}))
	check(nil, bed().Do(command, testbed.Fields{"from": theirs, "to": own}))
}
