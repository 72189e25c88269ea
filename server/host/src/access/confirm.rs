//! Waits until the members have applied a change of users or roles.

use std::time::Duration;

use calamus_proto::v1::{Member, NodeStatus};
use calamus_replication::Node;
use futures::future::join_all;

use crate::peer::Peers;

/// How long a change waits for each member to apply it.
const CONFIRM_LIMIT: Duration = Duration::from_secs(3);

const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The status of a member; `None` if it does not answer in time.
pub async fn status_of(node: &Node, member: &Member) -> Option<NodeStatus> {
    let answer = Peers::of(node)
        .status(&node.way_to(member), false, CONFIRM_LIMIT)
        .await;
    answer
        .ok()?
        .node
        .filter(|status| status.raft_id == member.raft_id)
}

/// Returns the names of the members that are down, or have not applied `txn_id` in time.
pub async fn wait_for_members(node: &Node, txn_id: u64) -> Vec<String> {
    let confirm = async |member: &Member| {
        while status_of(node, member).await?.applied_txn < txn_id {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Some(())
    };
    let members = node.members();
    let confirmations = members
        .iter()
        .map(|member| tokio::time::timeout(CONFIRM_LIMIT, confirm(member)));
    let confirmed = join_all(confirmations).await;
    members
        .iter()
        .zip(confirmed)
        .filter(|(_, done)| *done != Ok(Some(())))
        .map(|(member, _)| member.name.clone())
        .collect()
}
