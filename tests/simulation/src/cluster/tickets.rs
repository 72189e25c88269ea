//! A layer that issues numbered tickets, and the load on it.
//!
//! In a rolling upgrade, only some nodes have the layer, and a leader without it refuses its
//! requests. The layer also caches its counter, as layers may, so it relies on being told of every
//! lost batch and every change of leader.

use std::collections::BTreeSet;
use std::sync::atomic::Ordering;
use std::time::Duration;

use calamus_disk::ids::Term;
use calamus_engine::ReadTxn;
use calamus_replication::Node;
use calamus_replication::error::Outcome;
use calamus_replication::layer::{Layer, LayerError, LayerTxn};

use super::cluster;
use crate::plan::time_between;
use crate::trace::{self, require};

const TREE: &str = "$tickets";
const LAST: &[u8] = b"last";

#[derive(Default)]
pub(super) struct Tickets {
    cached_last: Option<u64>,
}

impl Layer for Tickets {
    const NAME: &str = "tickets";
    type Request = ();
    type Response = u64;

    fn run(&mut self, txn: &mut LayerTxn<'_>, (): ()) -> Result<u64, LayerError> {
        let stored = match txn.get(TREE, LAST)? {
            Some(entry) => match entry.value.to_vec()?.try_into() {
                Ok(bytes) => u64::from_le_bytes(bytes),
                Err(_) => return Err(LayerError::unreadable(TREE, "a number has 8 bytes")),
            },
            None => 0,
        };
        require!(
            self.cached_last.is_none_or(|cached| cached == stored),
            "a layer was not told to forget: it has cached {:?}, and its tree holds {stored}",
            self.cached_last
        );
        let ticket = stored + 1;
        txn.put(TREE, LAST, &ticket.to_le_bytes())?;
        self.cached_last = Some(ticket);
        Ok(ticket)
    }

    fn lead(&mut self, _: Term, _: &ReadTxn, _: Duration) -> Result<(), LayerError> {
        self.forget();
        Ok(())
    }

    fn forget(&mut self) {
        self.cached_last = None;
    }
}

/// The tickets that callers have received.
#[derive(Default)]
pub struct Issued {
    numbers: BTreeSet<u64>,
    /// The requests that were sent, and not refused.
    possible: u64,
}

pub(super) async fn draw_for_ever(node: Node) -> ! {
    while !cluster().is_ending.load(Ordering::Relaxed) {
        draw(&node).await;
        tokio::time::sleep(time_between(300.0, 3000.0)).await;
    }
    std::future::pending().await
}

async fn draw(node: &Node) {
    let highest_before = {
        let issued = &mut cluster().ledger.lock().tickets;
        issued.possible += 1;
        issued.numbers.last().copied().unwrap_or(0)
    };
    let called = node.call::<Tickets>(&()).await;
    let issued = &mut cluster().ledger.lock().tickets;
    match called {
        Ok(called) => {
            let ticket = called.response;
            require!(
                issued.numbers.insert(ticket) && ticket > highest_before,
                "ticket {ticket} was issued twice, or after ticket {highest_before}"
            );
            require!(
                ticket <= issued.possible,
                "ticket {ticket} was issued, although only {} requests were not refused",
                issued.possible
            );
            trace::count("tickets", 1);
        }
        Err(error) if error.outcome == Outcome::NotCommitted => issued.possible -= 1,
        Err(_) => {}
    }
}
