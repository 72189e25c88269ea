//! Loads the dump of a whole database: its entries go to hidden trees, and one transaction renames
//! them all.
//!
//! | tree | key | value |
//! | --- | --- | --- |
//! | `$.load` | `running`, `finished` | the id of that load, big endian |
//! | | `leftovers` | empty; other trees than those of the running load wait to be removed |
//! | `$.load.ID.N` | | the entries of the manifest's tree N |
//! | `$.load.replaced.*` | | the system trees that a load has replaced |
//!
//! # Why a load is whole or absent
//!
//! - **A crash of the client or a leader** leaves only hidden trees. All progress is in them, and a
//!   repeated step writes the same again. A load that stays silent is given up.
//! - **A missing step** shows in the last one, which compares each tree with the manifest.
//! - **Another client** may write meanwhile. The last step checks again that the database is empty,
//!   so it replaces nothing that was acknowledged.
//! - **Versions** are kept, because lifetimes and leases name them. The first step moves the txn ids
//!   past those of the dump, so every later write has a higher version.
//! - **The layers' memory**, such as the clock of lifetimes, does not fit the new trees. No layer runs
//!   on a state with another `last_finish` than the one that it leads with: see `layers.rs`.

mod finish;
#[cfg(test)]
mod load_test;

use std::time::Duration;

use calamus_disk::ids::{Term, TxnId};
use calamus_engine::ReadTxn;
use calamus_proto::v1::load_step::Kind;
use calamus_proto::v1::{DumpManifest, DumpedEntries, LoadStep};

use crate::error::reason;
use crate::layer::{Agenda, Layer, LayerError, LayerTxn, State, StateKinds};
use crate::version::Capability;

pub(crate) const TREE: &str = "$.load";
const RUNNING: &[u8] = b"running";
const FINISHED: &[u8] = b"finished";
const LEFTOVERS: &[u8] = b"leftovers";

/// The most trees of a dump, because one transaction renames them all.
pub const MAX_TREES: usize = 10_000;
/// A load without a step for this long is given up.
const SILENCE: Duration = Duration::from_secs(600);
/// What one chore removes.
const SWEPT_PAGES: u64 = 1_000;
const SWEPT_TREES: usize = 32;

/// The layer that loads a database. Every node has it. An empty step is its chore.
pub struct Load {
    kinds: StateKinds,
    /// When this leader has begun, or has last run a step.
    heard_at: Duration,
}

impl Load {
    pub(crate) fn new(kinds: StateKinds) -> Load {
        Load {
            kinds,
            heard_at: Duration::ZERO,
        }
    }

    fn begin(
        &self,
        txn: &mut LayerTxn<'_>,
        id: u64,
        manifest: &DumpManifest,
    ) -> Result<(), LayerError> {
        finish::check(txn, &self.kinds, manifest)?;
        give_up(txn)?;
        txn.put(TREE, RUNNING, &id.to_be_bytes())?;
        // As after a restore, the clock passes the versions that the source has given out since.
        let last_skipped = TxnId(manifest.txn_id.max(txn.wall_micros()));
        txn.write(TREE)?.skip_txn_ids_at_commit(last_skipped);
        Ok(())
    }

    fn is_silent(&self, state: &impl State, now: Duration) -> Result<bool, LayerError> {
        Ok(now >= self.heard_at + SILENCE && stored_id(state, RUNNING)?.is_some())
    }
}

impl Layer for Load {
    /// The dot keeps it apart from the layers of programs, whose names have none.
    const NAME: &str = ".load";
    type Request = LoadStep;
    type Response = ();

    fn run(&mut self, txn: &mut LayerTxn<'_>, step: LoadStep) -> Result<(), LayerError> {
        txn.may_take_long()?;
        if step == LoadStep::default() {
            txn.frees_space();
            if self.is_silent(txn.state(), txn.now())? {
                give_up(txn)?;
            }
            return sweep(txn);
        }
        txn.require(Capability::DatabaseLoad)?;
        self.heard_at = txn.now();

        let id = step.load_id;
        let is_running = stored_id(txn.state(), RUNNING)? == Some(id);
        if stored_id(txn.state(), FINISHED)? == Some(id) {
            return Ok(());
        }
        match step.kind {
            Some(Kind::Begin(_)) if is_running => Ok(()),
            Some(Kind::Begin(manifest)) => self.begin(txn, id, &manifest),
            _ if !is_running => Err(LayerError::refused(
                "this load has ended, because another one has begun or it was silent for ten \
                 minutes; nothing was loaded, so start it again",
            )),
            Some(Kind::Entries(part)) => stage(txn, id, &part),
            Some(Kind::Finish(manifest)) => {
                finish::run(txn, &self.kinds, id, &manifest)?;
                give_up(txn)?;
                txn.put(TREE, FINISHED, &id.to_be_bytes())
            }
            Some(Kind::Abandon(_)) => {
                txn.frees_space();
                give_up(txn)
            }
            // A kind of a later release is decoded as `None`.
            _ => Err(malformed("a step has an unknown kind")),
        }
    }

    fn lead(&mut self, _: Term, _: &ReadTxn, now: Duration) -> Result<(), LayerError> {
        self.heard_at = now;
        Ok(())
    }

    fn agenda(&self) -> Option<Agenda> {
        Some(Agenda::open_while(|state| {
            Ok(state.get(TREE, RUNNING)?.is_some() || state.get(TREE, LEFTOVERS)?.is_some())
        }))
    }

    fn chores(&mut self, state: &ReadTxn, now: Duration) -> Result<Vec<LoadStep>, LayerError> {
        if state.get(TREE, LEFTOVERS)?.is_some() || self.is_silent(state, now)? {
            return Ok(vec![LoadStep::default()]);
        }
        Ok(Vec::new())
    }
}

/// The transaction that has finished the last load of this state, if there was one.
pub(super) fn last_finish(state: &impl State) -> Result<Option<TxnId>, LayerError> {
    Ok(state.get(TREE, FINISHED)?.map(|entry| entry.version))
}

fn stored_id(state: &impl State, key: &[u8]) -> Result<Option<u64>, LayerError> {
    let Some(stored) = state.value(TREE, key)? else {
        return Ok(None);
    };
    match stored.try_into() {
        Ok(bytes) => Ok(Some(u64::from_be_bytes(bytes))),
        Err(_) => Err(LayerError::unreadable(TREE, "an id has 8 bytes")),
    }
}

fn staging_prefix(id: u64) -> String {
    format!("{TREE}.{id:016x}.")
}

/// Creates the hidden tree for a tree of the manifest if it is missing, and returns its name.
fn staging_tree(
    txn: &mut LayerTxn<'_>,
    id: u64,
    place: usize,
    many_values: bool,
) -> Result<String, LayerError> {
    if place >= MAX_TREES {
        return Err(malformed("it has too many trees"));
    }
    let tree = format!("{}{place}", staging_prefix(id));
    if many_values {
        txn.write(&tree)?.create_multi_tree(&tree)?;
    } else {
        txn.create_tree(&tree)?;
    }
    Ok(tree)
}

fn stage(txn: &mut LayerTxn<'_>, id: u64, part: &DumpedEntries) -> Result<(), LayerError> {
    let tree = staging_tree(txn, id, part.tree as usize, part.many_values)?;
    let versions = 1..txn.id().0;
    let batch = txn.write(&tree)?;
    for entry in &part.entries {
        if !versions.contains(&entry.version) {
            return Err(malformed("an entry has an impossible version"));
        }
        let version = TxnId(entry.version);
        if part.many_values {
            batch.add_copy(&tree, &entry.key, &entry.value, version)?;
        } else {
            batch.put_copy(&tree, &entry.key, &entry.value, version)?;
        }
    }
    Ok(())
}

/// Ends the running load, and leaves its hidden trees to [`sweep`].
fn give_up(txn: &mut LayerTxn<'_>) -> Result<(), LayerError> {
    if txn.delete(TREE, RUNNING)? {
        txn.put(TREE, LEFTOVERS, &[])?;
    }
    Ok(())
}

/// Removes some of the hidden trees that no load needs.
fn sweep(txn: &mut LayerTxn<'_>) -> Result<(), LayerError> {
    let mut leftovers = txn.list_trees()?;
    leftovers.retain(|tree| tree.name.starts_with("$.load."));
    if let Some(id) = stored_id(txn.state(), RUNNING)? {
        let needed = staging_prefix(id);
        leftovers.retain(|tree| !tree.name.starts_with(&needed));
    }
    if leftovers.is_empty() {
        txn.delete(TREE, LEFTOVERS)?;
    }
    let mut pages = 0;
    for tree in leftovers.iter().take(SWEPT_TREES) {
        txn.drop_tree_part(&tree.name, SWEPT_PAGES)?;
        pages += tree.pages;
        if pages >= SWEPT_PAGES {
            break;
        }
    }
    Ok(())
}

fn malformed(why: &str) -> LayerError {
    let text =
        format!("the dump is malformed: {why}; nothing was loaded, so dump the database again");
    LayerError::invalid(reason::BAD_OPERATION, text)
}
