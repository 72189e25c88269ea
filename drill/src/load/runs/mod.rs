//! Clients that check [`Client::run`] for serializability. Drills and the simulation share them.
//!
//! | run | promise |
//! | --- | --- |
//! | a transfer between two accounts | the final balances are those of the applied transfers |
//! | take a seat if fewer than ten are taken, else free one | no snapshot has eleven |
//! | an audit, which only reads | the balances sum to 0, and the last acknowledged run is visible |
//!
//! Each run that writes also adds 1 to a key of its own, its *receipt*, which so counts how often
//! the run was applied. A client begins two runs at once, so that they race even at a low rate.
//!
//! `closures` has the runs, and `ledger` compares their outcomes with the final data.

mod closures;
mod ledger;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use calamus_client::Client;
use calamus_harness::{Context, Result};
use futures::TryStreamExt;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use tokio::task::JoinSet;

use closures::Bank;
pub use ledger::RunsReport;
use ledger::Transfer;

/// A running load of transactions that retry. Dropping it ends the clients.
pub struct Runs {
    bank: Arc<Bank>,
    stop: Arc<AtomicBool>,
    clients: JoinSet<()>,
}

impl Runs {
    /// Starts the load in `tree`, which must be empty. Each client waits for `pause` after each
    /// pair of runs.
    ///
    /// # Errors
    /// If the first run fails.
    ///
    /// # Panics
    /// If there is no client.
    pub async fn begin(clients: &[Client], tree: &str, pause: Duration, seed: u64) -> Result<Runs> {
        let mut runs = Runs {
            bank: Arc::new(Bank::new(tree)),
            stop: Arc::default(),
            clients: JoinSet::new(),
        };
        let filled = runs.bank.fill_seats(&clients[0]).await;
        filled.context("the first run fails")?;

        let mut seeds = SmallRng::seed_from_u64(seed);
        for client in clients {
            let client = client.clone();
            let bank = Arc::clone(&runs.bank);
            let stop = Arc::clone(&runs.stop);
            let mut rng = SmallRng::from_rng(&mut seeds);
            runs.clients.spawn(async move {
                while !stop.load(Ordering::Relaxed) {
                    race(&bank, &client, &mut rng).await;
                    tokio::time::sleep(pause).await;
                }
            });
        }
        Ok(runs)
    }

    /// The number of acknowledged runs that wrote, so far.
    pub(crate) fn acknowledged(&self) -> u64 {
        self.bank.ledger.lock().report.acknowledged
    }

    /// Waits for the runs in flight, and checks all outcomes against the data that `client` reads.
    ///
    /// # Errors
    /// If the data cannot be read. A broken promise is part of the report, and no error.
    pub async fn end(self, client: &Client) -> Result<RunsReport> {
        self.stop.store(true, Ordering::Relaxed);
        self.clients.join_all().await;

        let scan = client.tree(&self.bank.tree).scan(..).await;
        let entries = scan.context("cannot read what the runs wrote")?;
        let pairs = entries.map_ok(|entry| (entry.key, entry.value));
        let data = pairs.try_collect().await;
        let data = data.context("cannot read all that the runs wrote")?;
        let ledger = std::mem::take(&mut *self.bank.ledger.lock());
        Ok(ledger.close(&data))
    }
}

/// Makes two runs at once.
async fn race(bank: &Bank, client: &Client, rng: &mut SmallRng) {
    let first = Transfer::draw(rng);
    let second = Transfer::draw(rng);
    match rng.random_range(0..3) {
        0 => tokio::join!(bank.transfer(client, first), bank.transfer(client, second)),
        1 => tokio::join!(bank.transfer(client, first), bank.audit(client)),
        _ => tokio::join!(bank.change_seats(client), bank.change_seats(client)),
    };
}
