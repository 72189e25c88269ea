//! Keeps the membership small enough for `node.meta`, where every checkpoint stores it.

use std::collections::BTreeMap;

use calamus_engine::store::meta::MAX_MEMBERSHIP_BYTES;

use super::Change;
use crate::error::NodeError;
use crate::types::{Membership, NodeInfo};

/// The header of an encoded membership, and the counts of two voter sets.
const HEADER_BYTES: usize = 8 + 2 * 2;
/// The most that a node takes besides its name and address: its id, its flags, two lengths, the id
/// that it replaces, and its id in two voter sets.
const NODE_BYTES: usize = 8 + 1 + 2 * 2 + 8 + 2 * 8;

type Nodes<'a> = BTreeMap<u64, &'a NodeInfo>;

/// Refuses a change that makes the membership too large. Space is kept for every change of roles,
/// so that promotions and removals are never refused.
pub(super) fn check(membership: &Membership, change: &Change) -> Result<(), NodeError> {
    let mut nodes: Nodes<'_> = membership.nodes().map(|(id, node)| (*id, node)).collect();
    let before = most_bytes(&nodes);
    apply_to(change, &mut nodes);
    check_fits(&nodes, before)
}

/// Refuses a first membership that is too large.
pub(super) fn check_first(nodes: &BTreeMap<u64, NodeInfo>) -> Result<(), NodeError> {
    let nodes = nodes.iter().map(|(id, node)| (*id, node)).collect();
    check_fits(&nodes, 0)
}

/// A membership that took `before` bytes may stay that large.
fn check_fits(nodes: &Nodes<'_>, before: usize) -> Result<(), NodeError> {
    let after = most_bytes(nodes);
    if after <= before.max(MAX_MEMBERSHIP_BYTES) {
        return Ok(());
    }
    Err(NodeError::Refused(format!(
        "the list of members would take up to {after} bytes, and the limit is \
         {MAX_MEMBERSHIP_BYTES}: remove a member first, or use shorter names and addresses"
    )))
}

fn apply_to<'a>(change: &'a Change, nodes: &mut Nodes<'a>) {
    match change {
        Change::AddNodes(added) | Change::AddVoters(added) => {
            for (id, node) in added {
                nodes.entry(*id).or_insert(node);
            }
        }
        Change::SetNodes(set) | Change::ReplaceAllNodes(set) => {
            nodes.extend(set.iter().map(|(id, node)| (*id, node)));
        }
        Change::RemoveNodes(removed) => nodes.retain(|id, _| !removed.contains(id)),
        Change::Batch(changes) => {
            for change in changes {
                apply_to(change, nodes);
            }
        }
        _ => {}
    }
}

/// The largest encoding of a membership of these nodes, whatever their roles.
fn most_bytes(nodes: &Nodes<'_>) -> usize {
    let sizes = nodes
        .values()
        .map(|node| NODE_BYTES + node.name.len() + node.address.len());
    HEADER_BYTES + sizes.sum::<usize>()
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;
    use crate::types::codec;

    fn node() -> NodeInfo {
        NodeInfo {
            name: "n".repeat(60),
            address: "a".repeat(60),
            replaces: Some(1),
            ..NodeInfo::default()
        }
    }

    /// The largest membership of `count` nodes: all are in both voter sets.
    fn joint(count: u64) -> Membership {
        let ids: BTreeSet<u64> = (1..=count).collect();
        let nodes: BTreeMap<u64, NodeInfo> = ids.iter().map(|id| (*id, node())).collect();
        Membership::new(vec![ids.clone(), ids], nodes).unwrap()
    }

    #[test]
    fn a_member_is_refused_exactly_if_it_might_not_fit() {
        for count in 1..100 {
            let addition = Change::AddNodes(BTreeMap::from([(count + 1, node())]));
            let fits = codec::encode(&joint(count + 1)).len() <= MAX_MEMBERSHIP_BYTES;
            assert_eq!(check(&joint(count), &addition).is_ok(), fits, "{count}");
        }
    }

    #[test]
    fn a_membership_over_the_limit_can_change_but_not_grow() {
        let large = joint(100);
        let update = |node| Change::Batch(vec![Change::SetNodes(BTreeMap::from([(1, node)]))]);
        assert!(check(&large, &Change::RemoveVoters(BTreeSet::from([1]))).is_ok());
        assert!(check(&large, &update(node())).is_ok());

        let mut longer = node();
        longer.address.push('a');
        let refused = check(&large, &update(longer));
        assert!(matches!(refused, Err(NodeError::Refused(_))));
    }
}
