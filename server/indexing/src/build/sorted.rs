//! Builds an index in sorted runs, so that a step changes a few pages instead of one for each entry.
//!
//! A *run* has the entries of the documents in a range of keys. Its first steps read documents into the
//! leader's memory, and extend the range. Its further steps insert the entries in their order. Each step
//! is a transaction on a blocking thread, so no snapshot outlives it. The catalog has the range, and the
//! *position* of the last entry that was passed.
//!
//! ```text
//!              run.start                run.end                      cursor
//!   complete       |      in the run       |    left by a lost run     |    not covered
//! ```
//!
//! # Why the index ends up equal to its tree
//!
//! An entry is *pending* if its document is in the range, and it sorts after the position. After each
//! transaction:
//!
//! 1. A document has a pending entry exactly if the newest change to it, in the run and the
//!    [log], is a put. A step extends the range in the transaction in which it reads the
//!    documents, and from then on the hook logs each change to a pending entry.
//! 2. The home has only entries that covered documents have now. The hook always deletes from the home,
//!    and a step takes the whole log before it inserts. So a unique index never finds a false duplicate.
//!    It finds a real one when the second entry is inserted, at the latest.
//! 3. The home has all entries of the documents before `run.end`, except for pending ones. The hook
//!    writes all others itself, and the position passes an entry only by inserting it.
//!
//! # A lost run
//!
//! A leader drops its runs when it stops leading, and whenever a step may have been rolled back. It also
//! drops a run whose changes outgrow its memory or a step. The next step, on any node, finds a range
//! without a run. It empties the range, which keeps all three rules, discards the log, and reads from
//! `run.start` again. Each loss halves the next run, down to a single step, which cannot be lost. So a
//! build advances however often leaders change.
//!
//! An older leader would take all keys before the cursor for complete. So without
//! [`Capability::SortedRuns`], each run is a single step, which leaves nothing of it in the catalog.

use std::collections::BTreeMap;

use bytes::Bytes;
use calamus_engine::limits::tuned;
use calamus_replication::layer::{LayerError, LayerTxn, State};
use calamus_replication::version::Capability;

use super::run::{Change, NodeBudget, RUN_BYTES, Run};
use super::{log, scan};
use crate::catalog::StoredRun;
use crate::{Index, Kind, Sorting};

/// A step inserts so many entries, and one more for each change that it has taken from the log.
const STEP_ENTRIES: usize = 2500;
/// It ends earlier once it has changed so many bytes of pages, or a quarter of what a record may have.
const STEP_PAGE_BYTES: usize = 1 << 20;

/// The runs of a leader.
#[derive(Default)]
pub struct Runs {
    by_index_id: BTreeMap<u64, Run>,
    budget: NodeBudget,
}

impl Runs {
    pub fn new(budget: NodeBudget) -> Runs {
        Runs {
            by_index_id: BTreeMap::new(),
            budget,
        }
    }

    pub fn clear(&mut self) {
        self.by_index_id.clear();
    }

    /// Frees the runs of indexes that have failed, were dropped or have started again.
    pub fn remove_retired<K: Kind>(&mut self, state: &impl State) -> Result<(), LayerError> {
        let mut indexes = Index::<K>::with_successors(state, None)?;
        indexes.retain(|index| index.stored.run.is_some());
        self.by_index_id
            .retain(|id, _| indexes.iter().any(|index| index.id() == *id));
        Ok(())
    }

    /// Does one step, and returns whether the index has all documents. An error drops the run.
    pub(super) fn step<K: Kind>(
        &mut self,
        txn: &mut LayerTxn<'_>,
        index: &mut Index<K>,
        sorting: &Sorting<K>,
    ) -> Result<bool, LayerError> {
        let log = index.log_tree();
        let mut kept = self.by_index_id.remove(&index.id());
        if !log::fits_a_step(txn, &log)? {
            kept = None;
        }
        let is_first_step = kept.is_none();
        if is_first_step {
            empty_lost_range(index);
            if !log::discard(txn, &log)? {
                return Ok(false);
            }
        }

        let mut run = kept.unwrap_or_default();
        let changes = log::take(txn, &log)?;
        let step_entries = tuned("index.step_entries", STEP_ENTRIES) + changes.len();
        run.add(changes);

        let mut stored = match index.stored.run.clone() {
            Some(stored) => stored,
            None => StoredRun::empty_at(index.stored.cursor.clone().into()),
        };
        let mut is_at_end = false;
        if !run.is_read {
            is_at_end = self.read(txn, index, sorting, &mut run, &mut stored)?;
        }
        if run.is_read {
            let limit = if is_first_step {
                None
            } else {
                Some(step_entries)
            };
            insert(txn, index, sorting, &mut run, &mut stored.position, limit)?;
        }

        if run.is_read && run.is_empty() {
            txn.drop_tree(&log)?;
            index.stored.run = None;
            index.stored.lost_runs = index.stored.lost_runs.saturating_sub(1);
            if stored.end < index.stored.cursor {
                index.stored.run = Some(StoredRun::empty_at(stored.end));
            }
            // If an earlier step has reached the end, further keys may have come since.
            return Ok(is_at_end);
        }
        index.stored.run = Some(stored);
        if run.reserve(&self.budget, run.bytes) {
            self.by_index_id.insert(index.id(), run);
        }
        Ok(false)
    }

    /// Adds the next documents to the run, and returns whether they are the last of the tree.
    fn read<K: Kind>(
        &self,
        txn: &LayerTxn<'_>,
        index: &mut Index<K>,
        sorting: &Sorting<K>,
        run: &mut Run,
        stored: &mut StoredRun,
    ) -> Result<bool, LayerError> {
        let keys_before = index.stored.built_keys;
        let scanned = scan::next_documents(txn, index, &stored.end)?;
        stored.keys += index.stored.built_keys - keys_before;
        stored.end = scanned.end.into();

        let mut changes = Vec::with_capacity(scanned.documents.len());
        for (_, document) in scanned.documents {
            for (key, value) in (sorting.entries)(document) {
                changes.push(Change {
                    key,
                    value: Some(value),
                });
            }
        }
        let bytes_before = run.bytes;
        run.add(changes);

        // There must be space for another such step, and for the changes during the inserts.
        let after_next_step = run.bytes + (run.bytes - bytes_before);
        let wanted_bytes = after_next_step + after_next_step / 2;
        let run_bytes = tuned("index.run_bytes", RUN_BYTES);
        let most_bytes = run_bytes.checked_shr(index.stored.lost_runs).unwrap_or(0);
        run.is_read = scanned.is_last
            || run.bytes >= most_bytes
            || !txn.allows(Capability::SortedRuns)?
            || !run.reserve(&self.budget, wanted_bytes);
        Ok(scanned.is_last)
    }
}

/// Gives up the run that the catalog describes, if there is one.
fn empty_lost_range<K: Kind>(index: &mut Index<K>) {
    let stored = &mut index.stored;
    if let Some(run) = &mut stored.run
        && run.start < run.end
    {
        stored.built_keys = stored.built_keys.saturating_sub(run.keys);
        stored.lost_runs = stored.lost_runs.saturating_add(1);
        *run = StoredRun::empty_at(run.start.clone());
    }
}

/// Inserts the next entries. Without `most_entries` it inserts all, however many pages they change.
fn insert<K: Kind>(
    txn: &mut LayerTxn<'_>,
    index: &Index<K>,
    sorting: &Sorting<K>,
    run: &mut Run,
    position: &mut Bytes,
    most_entries: Option<usize>,
) -> Result<(), LayerError> {
    // The first entry counts as a whole page, so the share must exceed that in the smallest journal.
    let step_bytes = STEP_PAGE_BYTES.min(txn.record_limit() / 4);
    let most_bytes = txn.record_bytes_bound() + step_bytes;
    let mut passed = 0;
    while let Some(change) = run.pop() {
        let is_newest = change.key != *position;
        if is_newest && let Some(value) = &change.value {
            (sorting.insert)(txn, index, &change.key, value)?;
        }
        *position = change.key;
        passed += 1;
        if let Some(most_entries) = most_entries
            && (passed >= most_entries || txn.record_bytes_bound() >= most_bytes)
        {
            break;
        }
    }
    Ok(())
}
