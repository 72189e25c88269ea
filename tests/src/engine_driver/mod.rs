//! Drives engines like a consensus layer, cuts their power, and compares them with the model in
//! [`crate::oracle`].
//!
//! | module | job |
//! | --- | --- |
//! | [`promise`] | tracks what a node has acknowledged, and checks recovery against it |
//! | [`node`] | one engine: stage, append, truncate, apply, checkpoint, power cut |
//! | [`pair`] | a leader and a follower: elections, replication, commits, seeding |
//! | [`feed`] | checks the operations of each record as a change feed reads them |
//!
//! A *life* is one run of the engines, from their creation to the final comparison. The journal
//! runs inline and there are no background threads, so a life depends only on its seed.

pub mod feed;
pub mod node;
pub mod pair;
pub mod promise;

use std::fmt::Display;
use std::panic::{AssertUnwindSafe, catch_unwind};

use calamus_disk::ids::{ClusterId, RaftId};
use calamus_engine::EngineOptions;
use calamus_engine::journal::JournalMode;
use calamus_engine::replica::NodeIdentity;

/// A failed call, or a difference from the model. It is expected only after an injected fault.
#[derive(Clone, Debug)]
pub struct Failure(pub String);

impl Failure {
    /// Prefixes the message with `place`.
    #[must_use]
    pub fn context(self, place: &str) -> Self {
        Self(format!("{place}: {}", self.0))
    }
}

impl Display for Failure {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.0)
    }
}

/// A difference from the model.
pub fn wrong(what: impl Display) -> Failure {
    Failure(what.to_string())
}

/// Converts the error of a failed call.
pub fn failed<E: Display>(operation: &'static str) -> impl FnOnce(E) -> Failure {
    move |error| Failure(format!("{operation}: {error}"))
}

/// Runs `work`, and reports a panic like any other failure.
pub fn caught(work: impl FnOnce() -> Result<(), Failure>) -> Result<(), String> {
    catch_unwind(AssertUnwindSafe(work))
        .map_err(|panic| crate::panic_message(&*panic))?
        .map_err(|failure| failure.0)
}

/// Reads a seed or a budget from an environment variable.
#[must_use]
pub fn env_number(variable: &str) -> Option<u64> {
    let text = std::env::var(variable).ok()?;
    Some(
        text.parse()
            .unwrap_or_else(|_| panic!("{variable} is {text:?} and should be a number")),
    )
}

/// Deterministic options. The sizes are small, so that tests often reach segment ends and memory
/// limits.
#[must_use]
pub fn small_options() -> EngineOptions {
    let mut options = EngineOptions::default();
    options.journal.segment_bytes = 512 << 10;
    options.journal.max_group_bytes = 128 << 10;
    options.journal.cache_bytes = 64 << 10;
    options.journal.mode = JournalMode::Inline;
    options.retention_bytes = 0;
    options.version_bytes_limit = 16 << 20;
    options.page_cache_bytes = Some(512 << 10);
    options.background = false;
    options
}

/// The identity of a test node.
#[must_use]
pub fn identity(raft_id: u64) -> NodeIdentity {
    NodeIdentity {
        cluster_id: ClusterId(7),
        raft_id: RaftId(raft_id),
        name: format!("n{raft_id}"),
        listen: "127.0.0.1:0".into(),
        advertise: "127.0.0.1:0".into(),
    }
}
