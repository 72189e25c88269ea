//! What the statuses of the nodes imply: the leader, the lags and the releases.

use calamus_proto::v1::{NodeStatus, Role};

/// The leader with the highest term among the nodes that responded.
pub(crate) fn leader(members: &[NodeStatus]) -> Option<&NodeStatus> {
    members
        .iter()
        .filter(|node| node.role() == Role::Leader)
        .max_by_key(|node| node.term)
}

/// The number of entries by which a node lags the leader; `None` if either is unreachable.
pub(super) fn lag(node: &NodeStatus, members: &[NodeStatus]) -> Option<u64> {
    let leader = leader(members)?;
    if node.unreachable {
        return None;
    }
    Some(last_index(leader).saturating_sub(last_index(node)))
}

/// The index of a node's last log entry, or 0 if its log is empty.
pub(super) fn last_index(node: &NodeStatus) -> u64 {
    node.last_log.as_ref().map_or(0, |at| at.index)
}

pub(super) fn version(node: &NodeStatus) -> &str {
    if node.version.is_empty() {
        "0.1.0"
    } else {
        &node.version
    }
}
