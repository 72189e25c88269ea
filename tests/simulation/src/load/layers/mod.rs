//! The clients of the four layers. Only some runs have them, because they take much processor time.
//!
//! | file | promise |
//! | --- | --- |
//! | `documents` | a secondary or a text index finds what a scan of its tree finds |
//! | `builds` | an index equals its tree, whatever was written during its build |
//! | `counters` | each add and reset counts once, and a repeated merge changes nothing |
//! | `series` | exactly the acknowledged samples are there, with their rollups |

pub mod builds;
mod counters;
mod documents;
mod series;

use calamus_client::{Client, Committed, Session, Txn, TxnError};
use tokio::task::JoinSet;

use super::{insist, tolerate};
use crate::trace;

pub fn begin(client: &Client, tasks: &mut JoinSet<()>) {
    trace::count("runs with layers", 1);
    tasks.spawn(documents::run(client.clone()));
    tasks.spawn(counters::run(client.clone()));
    tasks.spawn(series::run(client.clone()));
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
