//! Checks txn ids against dependencies and real time.
//!
//! A writer's id is greater than the ids of all its predecessors. A read-only transaction has the
//! id of the last one it saw, so its id may equal theirs. Transactions without an id are skipped.

use std::collections::HashMap;

use super::anomaly::{Anomaly, Dependency};
use super::facts::{Facts, TransactionNumber};
use super::graph::{Edge, Graph, Node, kinds, moments};
use super::versions::Versions;
use crate::history::{Outcome, TxnId};

/// Checks that the known txn ids agree with the order.
///
/// # Errors
/// The first two transactions whose ids do not.
pub(super) fn check(facts: &Facts<'_>, versions: &Versions, graph: &Graph) -> Result<(), Anomaly> {
    let ids = Ids { facts };
    ids.check_unique()?;
    ids.check_dependencies(graph)?;
    ids.check_real_time(versions)
}

struct Ids<'a> {
    facts: &'a Facts<'a>,
}

impl Ids<'_> {
    fn of(&self, number: TransactionNumber) -> Option<TxnId> {
        match &self.facts.operations[number as usize].outcome {
            Outcome::Ok(returned) => returned.txn_id,
            Outcome::Failed | Outcome::Unknown => None,
        }
    }

    fn appends(&self, number: TransactionNumber) -> bool {
        self.facts.operations[number as usize]
            .call
            .appends()
            .next()
            .is_some()
    }

    fn check_unique(&self) -> Result<(), Anomaly> {
        let mut owners: HashMap<TxnId, TransactionNumber> = HashMap::new();
        for number in (0u32..).take(self.facts.operations.len()) {
            if !self.appends(number) {
                continue;
            }
            let Some(id) = self.of(number) else {
                continue;
            };
            if let Some(other) = owners.insert(id, number) {
                let one = self.facts.transaction(other);
                let other = self.facts.transaction(number);
                return Err(Anomaly::SameTxnId { one, other });
            }
        }
        Ok(())
    }

    fn check_dependencies(&self, graph: &Graph) -> Result<(), Anomaly> {
        // Among a key's unseen writers, it is enough to check the one with the lowest id.
        let mut least: HashMap<Node, TransactionNumber> = HashMap::new();
        for edge in graph.edges() {
            if edge.kind != kinds::UNSEEN || self.of(edge.to).is_none() {
                continue;
            }
            let least = least.entry(edge.from).or_insert(edge.to);
            if self.of(edge.to) < self.of(*least) {
                *least = edge.to;
            }
        }
        let of_versions =
            |edge: &&Edge| edge.kind != kinds::UNSEEN && edge.kind != kinds::REAL_TIME;
        for edge in graph.edges().iter().filter(of_versions) {
            let to = if graph.is_transaction(edge.to) {
                Some(edge.to)
            } else {
                least.get(&edge.to).copied()
            };
            if let Some(to) = to {
                self.check_pair(edge.from, to, edge.dependency())?;
            }
        }
        Ok(())
    }

    /// Does not use the real-time edges, because they can lead through transactions without an id.
    fn check_real_time(&self, versions: &Versions) -> Result<(), Anomaly> {
        let mut greatest: Option<TransactionNumber> = None;
        for (_, number, is_end) in moments(self.facts, &versions.committed) {
            if !is_end {
                if let Some(before) = greatest {
                    self.check_pair(before, number, Dependency::RealTime)?;
                }
            } else if self.of(number).is_some()
                && greatest.is_none_or(|greatest| self.of(greatest) < self.of(number))
            {
                greatest = Some(number);
            }
        }
        Ok(())
    }

    fn check_pair(
        &self,
        before: TransactionNumber,
        after: TransactionNumber,
        dependency: Dependency,
    ) -> Result<(), Anomaly> {
        let (Some(first), Some(second)) = (self.of(before), self.of(after)) else {
            return Ok(());
        };
        let reads_first = first == second && !self.appends(after);
        if first < second || reads_first {
            return Ok(());
        }
        let before = self.facts.transaction(before);
        let after = self.facts.transaction(after);
        Err(Anomaly::TxnIdsAgainstOrder {
            before,
            after,
            dependency,
        })
    }
}
