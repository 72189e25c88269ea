// Command stm makes transfers between accounts with etcd's STM, for `calamus-bench transactions`.
// Its one argument is a task as JSON. It prints a tally for each client as JSON.
package main

import (
	"context"
	"encoding/binary"
	"encoding/json"
	"fmt"
	"log"
	"math/rand/v2"
	"os"
	"sync"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"
)

const (
	prefix = "account-"
	// etcd's default limit.
	putsPerTxn = 128
	// The time for everything but the transfers.
	patience = time.Minute
)

type task struct {
	Address         string `json:"address"`
	Accounts        int    `json:"accounts"`
	Clients         int    `json:"clients"`
	WarmUpSeconds   int    `json:"warm_up_seconds"`
	Seconds         int    `json:"seconds"`
	DeadlineSeconds int    `json:"deadline_seconds"`
}

// tally is what one client has done. Only Commits and Attempts are limited to the measured time.
type tally struct {
	Commits  int           `json:"commits"`
	Attempts int           `json:"attempts"`
	Failed   int           `json:"failed"`
	Longest  time.Duration `json:"longest_ns"`
}

func main() {
	if len(os.Args) != 2 {
		log.Fatal("the task is missing: run this through calamus-bench transactions --vs etcd")
	}
	var t task
	if err := json.Unmarshal([]byte(os.Args[1]), &t); err != nil {
		log.Fatalf("the task is malformed: %v", err)
	}
	if err := t.run(); err != nil {
		log.Fatal(err)
	}
}

func (t task) run() error {
	client, err := clientv3.New(clientv3.Config{Endpoints: []string{t.Address}})
	if err != nil {
		return fmt.Errorf("cannot connect to %s: %w", t.Address, err)
	}
	defer client.Close()
	if err := t.openAccounts(client); err != nil {
		return fmt.Errorf("cannot open the accounts: %w", err)
	}

	begin := time.Now().Add(seconds(t.WarmUpSeconds))
	end := begin.Add(seconds(t.Seconds))
	tallies := make([]tally, t.Clients)
	var clients sync.WaitGroup
	for i := range tallies {
		clients.Go(func() { tallies[i] = t.oneClient(client, begin, end) })
	}
	clients.Wait()

	if err := checkSum(client); err != nil {
		return err
	}
	return json.NewEncoder(os.Stdout).Encode(tallies)
}

// openAccounts creates the accounts, unless an earlier round has done so.
func (t task) openAccounts(client *clientv3.Client) error {
	ctx, cancel := context.WithTimeout(context.Background(), patience)
	defer cancel()
	for first := 0; first < t.Accounts; first += putsPerTxn {
		var puts []clientv3.Op
		for account := first; account < min(first+putsPerTxn, t.Accounts); account++ {
			puts = append(puts, clientv3.OpPut(key(account), encode(0)))
		}
		isMissing := clientv3.Compare(clientv3.Version(key(first)), "=", 0)
		if _, err := client.Txn(ctx).If(isMissing).Then(puts...).Commit(); err != nil {
			return err
		}
	}
	return nil
}

func (t task) oneClient(client *clientv3.Client, begin, end time.Time) tally {
	var done tally
	for time.Now().Before(end) {
		from := rand.IntN(t.Accounts)
		to := (from + 1 + rand.IntN(t.Accounts-1)) % t.Accounts
		began := time.Now()
		attempts, err := t.transfer(client, key(from), key(to))
		ended := time.Now()
		done.Longest = max(done.Longest, ended.Sub(began))
		if err != nil {
			done.Failed++
		} else if ended.After(begin) && ended.Before(end) {
			done.Commits++
			done.Attempts += attempts
		}
	}
	return done
}

// transfer moves 1 between two accounts. The prefetch reads both in one round trip.
func (t task) transfer(client *clientv3.Client, from, to string) (attempts int, err error) {
	ctx, cancel := context.WithTimeout(context.Background(), seconds(t.DeadlineSeconds))
	defer cancel()
	attempt := func(stm concurrency.STM) error {
		attempts++
		payer := decode(stm.Get(from))
		payee := decode(stm.Get(to))
		stm.Put(from, encode(payer-1))
		stm.Put(to, encode(payee+1))
		return nil
	}
	_, err = concurrency.NewSTM(client, attempt,
		concurrency.WithIsolation(concurrency.SerializableSnapshot),
		concurrency.WithPrefetch(from, to),
		concurrency.WithAbortContext(ctx))
	return attempts, err
}

func checkSum(client *clientv3.Client) error {
	ctx, cancel := context.WithTimeout(context.Background(), patience)
	defer cancel()
	accounts, err := client.Get(ctx, prefix, clientv3.WithPrefix())
	if err != nil {
		return fmt.Errorf("cannot read the balances: %w", err)
	}
	var sum int64
	for _, account := range accounts.Kvs {
		sum += decode(string(account.Value))
	}
	if sum != 0 {
		return fmt.Errorf("the balances sum to %d, not to 0", sum)
	}
	return nil
}

func key(account int) string {
	return fmt.Sprintf("%s%010d", prefix, account)
}

func encode(balance int64) string {
	return string(binary.LittleEndian.AppendUint64(nil, uint64(balance)))
}

func decode(value string) int64 {
	return int64(binary.LittleEndian.Uint64([]byte(value)))
}

func seconds(count int) time.Duration {
	return time.Duration(count) * time.Second
}
