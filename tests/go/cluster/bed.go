package cluster

import (
	"sync"
	"testing"

	"calamus/tests/testbed"
)

// A bed is a testbed whose errors fail a test.
type bed struct {
	*testbed.Testbed
	t testing.TB
}

// beds maps each testing.TB to its bed.
var beds sync.Map

// bedOf returns the testbed of a test, which ends with that test.
func bedOf(t testing.TB) bed {
	t.Helper()
	if known, found := beds.Load(t); found {
		return known.(bed)
	}
	opened, err := testbed.Open()
	if err != nil {
		t.Fatal(err)
	}
	beds.Store(t, bed{opened, t})
	t.Cleanup(func() {
		beds.Delete(t)
		if err := opened.Close(); err != nil {
			t.Error("the testbed has failed:", err)
		}
	})
	return bed{opened, t}
}

func (b bed) ask(command string, fields testbed.Fields, result any) {
	b.t.Helper()
	if err := b.Ask(command, fields, result); err != nil {
		b.t.Fatal(err)
	}
}

func (b bed) do(command string, fields testbed.Fields) {
	b.t.Helper()
	b.ask(command, fields, nil)
}

// FreeAddress returns an address on loopback that stays reserved until the test ends.
func FreeAddress(t testing.TB) (address string) {
	t.Helper()
	bedOf(t).ask("address", nil, &address)
	return address
}
