//! One transfer, on Calamus and on PostgreSQL. `tests/go/stm` has the same for etcd.
//!
//! On each system, the client asks for both balances at once, computes the new ones, and sends both
//! with the commit. Accounts begin at 0, and may be overdrawn.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

use anyhow::Result;
use calamus_client::{Client, Op, Options, Transaction, Txn, TxnError};

use crate::calamus::TREE;
use crate::postgres::{Backend, Postgres, is_serialization_failure};
use crate::workload::key;

const PREFIX: &str = "account-";
const ACCOUNTS_PER_TXN: usize = 1000;

/// The free space lets PostgreSQL update a row without touching the index.
const SCHEMA: &str =
    "CREATE TABLE accounts (id bigint PRIMARY KEY, balance bigint NOT NULL) WITH (fillfactor = 50)";
const READ: &str = "SELECT one.balance, other.balance FROM accounts one, accounts other
    WHERE one.id = $1 AND other.id = $2";
const STATEMENTS: [(&str, &str); 5] = [
    ("begin", "BEGIN ISOLATION LEVEL SERIALIZABLE"),
    ("read", READ),
    ("write", "UPDATE accounts SET balance = $2 WHERE id = $1"),
    ("commit", "COMMIT"),
    ("sum", "SELECT sum(balance)::bigint FROM accounts"),
];

/// A system with accounts.
pub trait Bank: Send + Sync + 'static {
    async fn open_accounts(&self, accounts: u64, clients: usize) -> Result<()>;

    /// Moves 1 between two different accounts, and returns the number of attempts.
    fn transfer(
        &self,
        client: usize,
        from: u64,
        to: u64,
    ) -> impl Future<Output = Result<u64>> + Send;

    /// The sum of all balances.
    async fn sum(&self) -> Result<i64>;
}

impl Bank for Client {
    async fn open_accounts(&self, accounts: u64, _: usize) -> Result<()> {
        for first in (0..accounts).step_by(ACCOUNTS_PER_TXN) {
            let mut txn = Txn::new();
            for account in (first..accounts).take(ACCOUNTS_PER_TXN) {
                txn = txn.then(Op::put(TREE, key(PREFIX, account), 0_i64.to_le_bytes()));
            }
            self.txn(txn).await?;
        }
        Ok(())
    }

    async fn transfer(&self, _: usize, from: u64, to: u64) -> Result<u64> {
        let from = &key(PREFIX, from);
        let to = &key(PREFIX, to);
        let attempts = &AtomicU64::new(0);
        let attempt = |txn: Transaction| async move {
            attempts.fetch_add(1, Ordering::Relaxed);
            let (payer, payee) = tokio::try_join!(txn.get_int(TREE, from), txn.get_int(TREE, to))?;
            txn.put(TREE, from, (payer - 1).to_le_bytes());
            txn.put(TREE, to, (payee + 1).to_le_bytes());
            Ok::<_, TxnError>(())
        };
        self.run(attempt).await?;
        Ok(attempts.load(Ordering::Relaxed))
    }

    async fn sum(&self) -> Result<i64> {
        let mut entries = self.tree(TREE).scan(..).await?;
        let mut sum = 0;
        while let Some(entry) = entries.next_entry().await? {
            sum += i64::from_le_bytes(entry.value.as_ref().try_into()?);
        }
        Ok(sum)
    }
}

impl Bank for Postgres {
    async fn open_accounts(&self, accounts: u64, clients: usize) -> Result<()> {
        let fill = format!("INSERT INTO accounts SELECT generate_series(0, {accounts} - 1), 0");
        for sql in [SCHEMA, &fill, "VACUUM ANALYZE accounts"] {
            self.backend(0).await.query(sql).await?;
        }
        for client in 0..clients {
            let mut backend = self.backend(client).await;
            // A scan of a small table would conflict with every other transfer.
            backend.query("SET enable_seqscan = off").await?;
            for (name, sql) in STATEMENTS {
                backend.prepare(name, sql).await?;
            }
        }
        Ok(())
    }

    /// It retries at once, as pgbench does, and for as long as Calamus does.
    async fn transfer(&self, client: usize, from: u64, to: u64) -> Result<u64> {
        let mut backend = self.backend(client).await;
        let deadline = Instant::now() + Options::default().deadline;
        let mut attempts = 1;
        while let Err(error) = attempt_in_sql(&mut backend, from, to).await {
            if backend.is_in_transaction() {
                backend.query("ROLLBACK").await?;
            }
            if !is_serialization_failure(&error) || Instant::now() >= deadline {
                return Err(error);
            }
            attempts += 1;
        }
        Ok(attempts)
    }

    async fn sum(&self) -> Result<i64> {
        let mut backend = self.backend(0).await;
        backend.execute("sum", &[]);
        let [sum] = backend.integers().await?;
        Ok(sum)
    }
}

async fn attempt_in_sql(backend: &mut Backend, from: u64, to: u64) -> Result<()> {
    backend.execute("begin", &[]);
    backend.execute("read", &[&from.to_be_bytes(), &to.to_be_bytes()]);
    let [payer, payee] = backend.integers().await?;

    let mut writes = [(from, payer - 1), (to, payee + 1)];
    // Locking rows in key order avoids deadlocks.
    writes.sort_unstable();
    for (account, balance) in writes {
        backend.execute("write", &[&account.to_be_bytes(), &balance.to_be_bytes()]);
    }
    backend.execute("commit", &[]);
    backend.commit().await.map(drop)
}
