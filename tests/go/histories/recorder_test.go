package histories

import (
	"context"
	"fmt"
	"math/rand/v2"
	"time"

	"github.com/anishathalye/porcupine"
	clientv3 "go.etcd.io/etcd/client/v3"
)

const (
	callTimeout = time.Second
	// The pace keeps a history small enough for the checker.
	callInterval = 10 * time.Millisecond
	removalsKey  = "removals"
)

// A recorder is one client that makes random calls, one at a time.
type recorder struct {
	id     int
	client *clientv3.Client
	random *rand.Rand
	began  time.Time
	// seen is the revision of each key as this client last read it.
	seen [keyCount]int64

	answered []porcupine.Operation
	// unknown are the writes that failed. They may have happened.
	unknown []porcupine.Operation
}

func (r *recorder) run(stop context.Context) {
	pace := time.NewTicker(callInterval)
	defer pace.Stop()
	for number := 0; stop.Err() == nil; number++ {
		<-pace.C
		key := r.random.IntN(keyCount)
		kinds := []kind{get, get, get, put, swap, swap, remove}
		r.record(request{
			kind:     kinds[r.random.IntN(len(kinds))],
			key:      key,
			value:    fmt.Sprintf("%d-%d", r.id, number),
			expected: r.seen[key],
		})
	}
}

func (r *recorder) record(call request) {
	ctx, cancel := context.WithTimeout(context.Background(), callTimeout)
	defer cancel()
	operation := porcupine.Operation{ClientId: r.id, Input: call, Call: time.Since(r.began).Nanoseconds()}
	answer, err := r.send(ctx, call)
	operation.Return = time.Since(r.began).Nanoseconds()
	operation.Output = answer
	if err == nil {
		r.answered = append(r.answered, operation)
	} else if call.kind != get {
		r.unknown = append(r.unknown, operation)
	}
}

func (r *recorder) send(ctx context.Context, call request) (response, error) {
	key := fmt.Sprintf("key-%d", call.key)
	switch call.kind {
	case get:
		got, err := r.client.Get(ctx, key)
		if err != nil {
			return response{}, err
		}
		answer := response{revision: got.Header.Revision}
		for _, stored := range got.Kvs {
			answer.entry = entry{value: string(stored.Value), modified: stored.ModRevision, version: stored.Version}
		}
		r.seen[call.key] = answer.entry.modified
		return answer, nil
	case put:
		written, err := r.client.Put(ctx, key, call.value)
		if err != nil {
			return response{}, err
		}
		return response{revision: written.Header.Revision}, nil
	case swap:
		unchanged := clientv3.Compare(clientv3.ModRevision(key), "=", call.expected)
		return commit(r.client.Txn(ctx).If(unchanged).Then(clientv3.OpPut(key, call.value)))
	default:
		return commit(r.client.Txn(ctx).Then(clientv3.OpDelete(key), clientv3.OpPut(removalsKey, call.value)))
	}
}

func commit(txn clientv3.Txn) (response, error) {
	committed, err := txn.Commit()
	if err != nil {
		return response{}, err
	}
	return response{revision: committed.Header.Revision, refused: !committed.Succeeded}, nil
}
