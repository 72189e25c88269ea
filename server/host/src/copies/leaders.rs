//! Spreads the leaders. Each node gives some of its databases to nodes that lead at least two
//! fewer, which needs no quorum of the catalog.

use std::collections::BTreeMap;
use std::time::Duration;

use calamus_proto::v1::TransferRequest;
use calamus_replication::Node;
use futures::future::join_all;

use super::{Copies, TICK};
use crate::catalog::{Catalog, Entry, EntryRules, Holder};

/// Longer than a tick, so that the other nodes' counts include the last transfers.
const PAUSE: Duration = TICK.saturating_mul(3);
/// One round closes at most this part of a gap, because other nodes may fill it too.
const GAP_DIVISOR: u32 = 4;
const TRANSFERS_PER_ROUND: usize = 8;

impl Copies {
    pub(super) async fn keep_leaders_even(&self) {
        for round in 0..=usize::MAX {
            tokio::time::sleep(PAUSE).await;
            let transfer = |(node, to): (Node, String)| async move {
                if let Err(error) = node.transfer(TransferRequest { to }).await {
                    tracing::debug!(%error, "a leader stays on this node");
                }
            };
            join_all(self.plan_transfers(round).into_iter().map(transfer)).await;
        }
    }

    fn plan_transfers(&self, round: usize) -> Vec<(Node, String)> {
        let mut led = self.awake.copies();
        led.retain(|copy| copy.leads());
        // A database whose transfer keeps failing must not always be the first.
        let first = round % led.len().max(1);
        led.rotate_left(first);

        let catalog = self.store.applied();
        let now_micros = self.now_micros();
        let mut own = led.len() as u32;
        let mut given: BTreeMap<String, u32> = BTreeMap::new();
        let mut transfers = Vec::new();
        for copy in led {
            let Some((open, entry)) = copy.open().zip(self.entry_of(&copy)) else {
                continue;
            };
            let is_in_use = open.since.elapsed() > PAUSE && copy.is_kept_open();
            if !is_in_use || !entry.is_settled {
                continue;
            }
            let others = successors(&catalog, &entry, &self.this.name, now_micros);
            let counts = others.filter_map(|holder| {
                let given = given.get(&holder.node).unwrap_or(&0);
                let count = self.neighbours.leaders_on(&holder.node)? + given * (GAP_DIVISOR - 1);
                Some((count, &holder.node))
            });
            if let Some((count, to)) = counts.min()
                && count + 2 <= own
            {
                own -= 1;
                *given.entry(to.clone()).or_default() += 1;
                transfers.push((open.database.node.clone(), to.clone()));
            }
        }
        transfers.truncate(TRANSFERS_PER_ROUND);
        transfers
    }
}

/// The holders to which `leader` may give a database. A draining one would soon pass it on again.
fn successors<'a>(
    catalog: &Catalog,
    entry: &'a Entry,
    leader: &str,
    now_micros: u64,
) -> impl Iterator<Item = &'a Holder> {
    entry
        .wanted()
        .filter(move |holder| holder.node != leader)
        .filter(move |holder| !catalog.is_draining(&holder.node, now_micros))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_draining_node_gets_no_leader_until_its_mark_expires() {
        let holder = |node: &str| Holder {
            node: node.to_owned(),
            ..Holder::default()
        };
        let entry = Entry {
            holders: ["a", "b", "c"].map(holder).into(),
            ..Entry::default()
        };
        let catalog = Catalog::with_draining("b", 100);
        let names_at = |now_micros| -> Vec<String> {
            let holders = successors(&catalog, &entry, "a", now_micros);
            holders.map(|holder| holder.node.clone()).collect()
        };
        assert_eq!(names_at(99), ["c"]);
        assert_eq!(names_at(100), ["b", "c"]);
    }
}
