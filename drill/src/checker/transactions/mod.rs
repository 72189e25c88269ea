//! Checks the strict serializability of transactions that append to lists and read them.
//!
//! The longest list read from a key gives the order of its versions. Every other list must be a
//! prefix of it. This yields the dependencies (Adya, "Weak Consistency", MIT 1999; Kingsbury and
//! Alvaro, "Elle", VLDB 2020):
//!
//! | dependency | from | to |
//! | --- | --- | --- |
//! | write-write | the writer of an element | the writer of the next element |
//! | write-read | the writer of a list's last element | the reader of that list |
//! | read-write | the reader of a list | the writer of the first element that the list lacks |
//! | real time | a transaction that ended | a transaction that began later |
//!
//! `versions` first finds the anomalies that need no graph. After that, the history is valid if and
//! only if the graph has no cycle: in any topological order, each transaction reads exactly the
//! appends of its predecessors. The check is therefore exact, not a heuristic.
//!
//! An *unseen* append is one that no list shows. It follows the readers of the longest list and the
//! writer of its last element. To avoid a quadratic number of edges, these dependencies pass
//! through one *end node* per key.
//!
//! A transaction with an unknown outcome counts as fully committed if any list shows one of its
//! appends. It has no end, so it precedes nothing in real time. A failed transaction must not be
//! visible at all.
//!
//! Known txn ids must ascend along every dependency.
//!
//! Apart from sorting, the check takes linear time. A transaction gets real-time edges only from
//! those that ended last, at most one per concurrent client.
//!
//! | file | role |
//! | --- | --- |
//! | `facts` | indexes appends and reads by key |
//! | `versions` | the version order of each key, and the anomalies that need no graph |
//! | `graph` | the dependency graph |
//! | `components` | Tarjan's strongly connected components |
//! | `cycles` | finds and classifies a short cycle |
//! | `txn_ids` | checks txn ids against dependencies and real time |
//! | `anomaly` | describes a violation |

mod anomaly;
mod components;
mod cycles;
mod facts;
mod graph;
mod txn_ids;
mod versions;

#[cfg(test)]
mod components_test;
#[cfg(test)]
mod speed_test;
#[cfg(test)]
mod transactions_test;
#[cfg(test)]
mod txn_ids_test;

use super::Conclusion;
use crate::history::TransactionHistory;
use facts::{EarlyResult, Facts};
use graph::Graph;
use versions::Versions;

pub use anomaly::{Anomaly, CycleEdge, CycleKind, Dependency, TransactionViolation};

/// Checks whether the transactions can have run one at a time, each between its start and its end.
///
/// All lists are initially empty.
pub fn transactions(history: &TransactionHistory) -> Conclusion<TransactionViolation> {
    match examine(history) {
        Ok(()) => Conclusion::Ok,
        Err(EarlyResult::Wrong(anomaly)) => {
            Conclusion::Violation(Box::new(TransactionViolation { anomaly: *anomaly }))
        }
        Err(EarlyResult::Undecided(why)) => Conclusion::Undecided(why),
    }
}

fn examine(history: &TransactionHistory) -> Result<(), EarlyResult> {
    let facts = Facts::of(history)?;
    let versions = Versions::of(&facts)?;
    let graph = Graph::of(&facts, &versions);
    if let Some(anomaly) = cycles::find(&facts, &graph) {
        return Err(anomaly.into());
    }
    Ok(txn_ids::check(&facts, &versions, &graph)?)
}
