//! The clients of the four layers. Only some runs have them, because they take much processor time.
//!
//! | file | promise |
//! | --- | --- |
//! | `documents` | a secondary or a text index finds what a scan of its tree finds |
//! | `counters` | each add and reset counts once, and a repeated merge changes nothing |
//! | `series` | exactly the acknowledged samples are there, with their rollups |

mod counters;
mod documents;
mod series;

use std::fmt::Display;
use std::time::Duration;

use calamus_client::{Client, Committed, Session, Txn, TxnError};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use super::{PATIENCE, is_ending};
use crate::trace::{self, require};

const RETRY_PAUSE: Duration = Duration::from_millis(250);

pub fn begin(client: &Client, tasks: &mut JoinSet<()>) {
    trace::count("runs with layers", 1);
    tasks.spawn(documents::run(client.clone()));
    tasks.spawn(counters::run(client.clone()));
    tasks.spawn(series::run(client.clone()));
}

/// Any call may fail among faults, but not because a layer has noticed a bug of its own.
fn tolerate(what: &str, error: impl Display) {
    let line = format!("{what} has failed: {error}");
    require!(!line.contains("is a bug"), "{line}");
    trace::note(line);
}

/// Repeats a call until it succeeds, which it must do soon once the cluster is healthy.
async fn insist<T, E, F>(what: &str, call: impl Fn() -> F) -> T
where
    E: Display,
    F: Future<Output = Result<T, E>>,
{
    let mut healthy_since = None;
    loop {
        match call().await {
            Ok(answer) => return answer,
            Err(error) => tolerate(what, error),
        }
        if is_ending() {
            let waited = healthy_since.get_or_insert_with(Instant::now).elapsed();
            require!(
                waited < PATIENCE,
                "{what} keeps failing in a healthy cluster"
            );
        }
        sleep(RETRY_PAUSE).await;
    }
}

/// Commits a transaction exactly once, so that its client always knows the whole state.
async fn commit_once(what: &str, session: &Session, txn: Txn) -> Committed {
    let attempt = || async {
        let pending = match session.unanswered().pop() {
            Some(unknown) => unknown,
            None => session.begin(txn.clone()).await?,
        };
        let outcome = pending.run().await;
        if !matches!(outcome, Err(TxnError::Unknown(_))) {
            session.answered(pending.sequence());
        }
        outcome
    };
    insist(what, attempt).await
}
