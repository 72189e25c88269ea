//! Checks the linearizability of operations on single keys.
//!
//! Each key gets the backtracking search of Wing and Gong ("Testing and Verifying Concurrent
//! Objects", JPDC 1993). The search *places* operations in an order, one at a time. An operation is
//! *open* if no unplaced operation ended before it began. It is *legal* if its response matches the
//! current state. The search places an open, legal operation and backtracks if there is no such
//! operation. It never visits the same set of placed operations with the same state twice (Lowe,
//! "Testing for linearizability", CCPE 2017).
//!
//! The search ignores failed operations and unknown reads, which have no effect and reveal nothing.
//! Any other unknown operation has no end, so it precedes nothing. An operation with a result is
//! *definite*.
//!
//! Three rules speed up the search without losing any solution:
//!
//! 1. **Place a read-only operation as soon as it is open and legal.** Reads and rejected swaps
//!    leave the state unchanged, so any valid order stays valid if they move to its front.
//! 2. **Place an unknown operation only if another operation needs it.** Consider a valid order
//!    with the fewest unknown operations. Each of them is followed by an operation that depends on
//!    the state it produces, or it could be omitted. That operation is already open, because
//!    placing an operation without an end opens no other.
//! 3. **Try definite operations first, earliest end first.** This affects only the speed.
//!
//! Whether the search can pass an operation's end depends only on the operations that began
//! earlier. The furthest end that it fails to pass therefore closes the shortest invalid prefix of
//! the history. A violation names the operation that ends there.
//!
//! | file | role |
//! | --- | --- |
//! | `entry` | an operation's effect on the state |
//! | `events` | a linked list of the starts and ends of unplaced operations |
//! | `placed` | a compact set of the placed operations |
//! | `search` | the search |
//! | `explain` | describes a violation |

mod entry;
mod events;
mod explain;
mod placed;
mod search;

#[cfg(test)]
mod keys_test;
#[cfg(test)]
mod speed_test;

use std::collections::BTreeMap;

use super::{Bounds, Conclusion, Undecided};
use crate::history::{KeyCall, KeyHistory, Operation};
use entry::Entry;
use search::{Search, SearchResult};

pub use explain::{KeyViolation, Stuck};

/// Checks whether every operation can have taken effect at one instant between its start and its
/// end.
///
/// All keys are initially absent. The result names the smallest key with a violation, even if
/// another key is undecided.
pub fn linearizable(history: &KeyHistory, bounds: &Bounds) -> Conclusion<KeyViolation> {
    let mut keys: BTreeMap<_, Vec<Operation<KeyCall>>> = BTreeMap::new();
    for operation in history.operations() {
        keys.entry(operation.call.key)
            .or_default()
            .push(operation.clone());
    }
    let deadline = std::time::Instant::now().checked_add(bounds.time);
    let mut undecided = None;
    for (key, operations) in keys {
        let entries: Vec<Entry> = operations
            .iter()
            .enumerate()
            .filter_map(|(source, operation)| Entry::of(operation, source))
            .collect();
        match Search::new(&entries, bounds.memory_bytes, deadline).run() {
            SearchResult::Order => {}
            SearchResult::None(stuck) => {
                let violation = KeyViolation::new(key, &operations, &entries, &stuck);
                return Conclusion::Violation(Box::new(violation));
            }
            SearchResult::TimeIsUp => {
                undecided.get_or_insert(Undecided::Time {
                    key,
                    allowed: bounds.time,
                });
            }
            SearchResult::MemoryIsFull => {
                undecided.get_or_insert(Undecided::Memory {
                    key,
                    allowed_bytes: bounds.memory_bytes,
                });
            }
        }
    }
    undecided.map_or(Conclusion::Ok, Conclusion::Undecided)
}
