package histories

import (
	"fmt"
	"testing"

	"github.com/anishathalye/porcupine"
)

const keyCount = 4

type kind int

const (
	get kind = iota
	put
	// swap puts only if the key has the expected revision, as Kubernetes' updates do.
	swap
	// remove deletes the key. It also puts its value into a key of its own, so that the events show whether it happened.
	remove
)

// request is a call. The value of each write is unique.
type request struct {
	kind     kind
	key      int
	value    string
	expected int64
}

// entry is a key as a read returns it. A missing key is the zero value.
type entry struct {
	value    string
	modified int64
	version  int64
}

type response struct {
	// revision is that of the response's header.
	revision int64
	// entry is the result of a get.
	entry entry
	// refused is set for a swap whose compare has failed.
	refused bool
}

// store is the state of the model. All keys share one revision, so a history cannot be judged key by key.
type store struct {
	revision int64
	entries  [keyCount]entry
}

// apply returns the next state, and the only right response.
func (s store) apply(call request) (store, response) {
	current := s.entries[call.key]
	switch {
	case call.kind == get:
		return s, response{revision: s.revision, entry: current}
	case call.kind == swap && current.modified != call.expected:
		return s, response{revision: s.revision, refused: true}
	}
	s.revision++
	if call.kind == remove {
		s.entries[call.key] = entry{}
	} else {
		s.entries[call.key] = entry{value: call.value, modified: s.revision, version: current.version + 1}
	}
	return s, response{revision: s.revision}
}

var model = porcupine.Model{
	Init: func() any { return store{revision: 1} },
	Step: func(state, input, output any) (bool, any) {
		next, right := state.(store).apply(input.(request))
		return right == output.(response), next
	},
	DescribeOperation: func(input, output any) string { return fmt.Sprintf("%+v -> %+v", input, output) },
}

func TestTheModelRejectsWrongHistories(t *testing.T) {
	first := porcupine.Operation{Input: request{kind: put, value: "a"}, Output: response{revision: 2}, Call: 0, Return: 1}
	stored := entry{value: "a", modified: 2, version: 1}
	cases := []struct {
		name     string
		request  request
		response response
		right    bool
	}{
		{"a fresh read", request{kind: get}, response{revision: 2, entry: stored}, true},
		{"a stale read", request{kind: get}, response{revision: 1}, false},
		{"a lost write", request{kind: get}, response{revision: 2}, false},
		{"a revision that comes again", request{kind: put, key: 1, value: "b"}, response{revision: 2}, false},
		{"a swap of the current revision", request{kind: swap, value: "b", expected: 2}, response{revision: 3}, true},
		{"a swap of an old revision", request{kind: swap, value: "b"}, response{revision: 3}, false},
	}
	for _, each := range cases {
		second := porcupine.Operation{Input: each.request, Output: each.response, Call: 2, Return: 3}
		if porcupine.CheckOperations(model, []porcupine.Operation{first, second}) != each.right {
			t.Errorf("%s is judged wrongly", each.name)
		}
	}
}
