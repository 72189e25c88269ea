//! The runs. They check what they read in every attempt, because an attempt that later conflicts
//! has a consistent snapshot too.

use calamus_client::{Client, KeyRange, Outcome, Transaction, TxnError};
use parking_lot::Mutex;

use super::ledger::{ACCOUNTS, Ledger, MAX_SEATS, SEATS, Transfer, account_key, receipt_key};

/// What the clients share.
pub(super) struct Bank {
    pub(super) tree: String,
    pub(super) ledger: Mutex<Ledger>,
}

impl Bank {
    pub(super) fn new(tree: &str) -> Bank {
        Bank {
            tree: tree.to_owned(),
            ledger: Mutex::default(),
        }
    }

    /// Takes all seats but one, so that the race for the last begins at once.
    pub(super) async fn fill_seats(&self, client: &Client) -> Result<(), TxnError> {
        let fill = |txn: Transaction| async move {
            for seat in 1..MAX_SEATS {
                txn.put(&self.tree, format!("{SEATS}-{seat}"), "");
            }
            Ok(())
        };
        client.run(fill).await
    }

    pub(super) async fn transfer(&self, client: &Client, transfer: Transfer) {
        let tree = &self.tree;
        let run = self.ledger.lock().begin(Some(transfer));
        let attempt = |txn: Transaction| async move {
            self.sign(&txn, run);
            for (account, change) in transfer.changes() {
                let balance = txn.get_int(tree, account_key(account)).await?;
                txn.put(tree, account_key(account), (balance + change).to_le_bytes());
            }
            Ok(())
        };
        let result = client.run(attempt).await;
        self.ledger.lock().complete(run, Outcome::of(&result));
    }

    /// It reads only ranges and inserts a new key, so only the check of a range can stop it.
    pub(super) async fn change_seats(&self, client: &Client) {
        let tree = &self.tree;
        let run = self.ledger.lock().begin(None);
        let attempt = |txn: Transaction| async move {
            self.sign(&txn, run);
            let taken = txn.count(tree, KeyRange::prefix(SEATS)).await?;
            self.ledger.lock().check_seats(taken);
            if taken < MAX_SEATS {
                txn.put(tree, format!("{SEATS}{run}"), "");
                return Ok(());
            }
            for seat in txn.scan(tree, KeyRange::prefix(SEATS)).limit(1).await? {
                txn.delete(tree, seat.key);
            }
            Ok(())
        };
        let result = client.run(attempt).await;
        self.ledger.lock().complete(run, Outcome::of(&result));
    }

    /// Reads one account after the other, so that transfers commit in between.
    pub(super) async fn audit(&self, client: &Client) {
        let tree = &self.tree;
        let last_acknowledged = self.ledger.lock().last_acknowledged;
        let attempt = |txn: Transaction| async move {
            let mut sum = 0;
            for account in 0..ACCOUNTS {
                sum += txn.get_int(tree, account_key(account)).await?;
            }
            self.ledger.lock().check_sum(sum);
            if let Some(run) = last_acknowledged {
                let times = txn.get_int(tree, receipt_key(run)).await?;
                self.ledger.lock().check_receipt(run, times);
            }
            Ok::<_, TxnError>(())
        };
        if client.run(attempt).await.is_ok() {
            self.ledger.lock().report.audits += 1;
        }
    }

    /// Counts an attempt, and adds the receipt to it. An unread add causes no conflict.
    fn sign(&self, txn: &Transaction, run: usize) {
        self.ledger.lock().report.attempts += 1;
        txn.add(&self.tree, receipt_key(run), 1);
    }
}
