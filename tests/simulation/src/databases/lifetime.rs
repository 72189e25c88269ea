//! A tenant's key that outlives the run. Its database then counts time while it is closed, and must
//! never count more than has passed.

use std::cell::Cell;
use std::time::Duration;

use calamus_client::{Client, Lifetime, Op, Txn};
use tokio::time::Instant;

use crate::trace::{self, require};

const TREE: &str = "lasting";
/// Longer than any run, but shorter than the large jumps of the wall clocks.
const TTL: Duration = Duration::from_secs(900);
/// An answer has whole milliseconds.
const ROUNDING: Duration = Duration::from_millis(2);

#[derive(Default)]
pub struct LastingKey {
    promised_until: Cell<Option<Instant>>,
}

impl LastingKey {
    /// Writes the key, or checks what is left of its lifetime. The calls may fail.
    pub async fn keep(&self, client: &Client) {
        let Some(promised_until) = self.promised_until.get() else {
            return self.write(client).await;
        };
        let Ok(lifetime) = client.tree(TREE).lifetime("key").await else {
            return;
        };
        let least = promised_until.saturating_duration_since(Instant::now());
        require!(
            matches!(lifetime, Lifetime::Remaining(left) if left + ROUNDING >= least),
            "a key must live for {least:?} more, but its lifetime is {lifetime:?}"
        );
        trace::count("lifetimes checked in named databases", 1);
    }

    async fn write(&self, client: &Client) {
        let promised_until = Instant::now() + TTL;
        let put = Op::put_expiring(TREE, "key", "", TTL);
        if client.txn(Txn::new().then(put)).await.is_ok() {
            self.promised_until.set(Some(promised_until));
        }
    }
}
