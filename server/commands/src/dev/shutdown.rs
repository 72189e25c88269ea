//! Shuts the cluster down: stops writes, waits until the nodes have the same state, then stops
//! the replicas, the followers and the leader, in that order.
//!
//! SIGUSR1 disables the leadership transfer, and the leader stops last, so there is no election.
//! The shutdown therefore appends no entry, and all data files end up identical.

use std::time::Duration;

use calamus_disk::{Disk, RealDisk};
use calamus_engine::small_file;
use calamus_harness::Wait;
use calamus_host::failure::Failure;
use calamus_host::startup::PID_FILE;
use calamus_proto::v1::{FreezeRequest, NodeStatus, Role};
use futures::future::join_all;
use rustix::process::{Pid, Signal, kill_process};

use super::child::Children;
use super::event::{Event, Printer};
use super::layout::Layout;
use super::monitor::{Monitor, NodeProbe};
use crate::credentials::user_peers;

const CALL_TIMEOUT: Duration = Duration::from_secs(2);
/// How long the nodes may take to reach the same state.
const CONVERGE_TIMEOUT: Duration = Duration::from_secs(20);
/// How long a node may take to exit before it is killed. Its last checkpoint can be large.
const EXIT_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a killed process may take to disappear. The kernel first frees its memory.
const KILL_TIMEOUT: Duration = Duration::from_secs(10);

/// Shuts down all nodes, including those started by hand.
pub async fn shut_down(
    children: &mut Children,
    monitor: &Monitor,
    printer: &Printer,
) -> Result<(), Failure> {
    printer.print(&Event::Ending);
    let ours = live(children, monitor).await;
    let peers = user_peers();
    let freezes = ours
        .iter()
        .filter(|node| !children.layout.is_replica(&node.name))
        .map(|node| peers.freeze(&node.address, FreezeRequest { frozen: true }, CALL_TIMEOUT));
    join_all(freezes).await;
    let converged = converge(children, monitor).await;
    printer.print(&converged);

    let mut order = live(children, monitor).await;
    order.sort_by_key(|status| {
        let is_member = !children.layout.is_replica(&status.name);
        (is_member, status.role() == Role::Leader)
    });
    let mut killed = Vec::new();
    for status in &order {
        let is_clean = stop(children, status).await;
        if !is_clean {
            killed.push(status.name.clone());
        }
    }
    // Skip children that have exited by themselves. Any other remaining node is frozen or hung.
    while children.take_exit().is_some() {}
    killed.extend(kill_all(children).await);
    killed.sort();
    killed.dedup();
    printer.print(&Event::Ended);
    if killed.is_empty() {
        return Ok(());
    }
    Err(Failure::new(
        format!("not every node shut down cleanly: {}", killed.join(", ")),
        "the node failed, or was killed because it did not respond or exit in time",
        "start again with the same --dir: a killed node recovers by itself",
    ))
}

/// Kills all remaining nodes and returns their names.
pub async fn kill_all(children: &mut Children) -> Vec<String> {
    // Dropping a child kills it.
    let mut killed: Vec<String> = std::mem::take(&mut children.running).into_keys().collect();
    for node in children.layout.all() {
        let Some(pid) = lock_holder(&children.layout, &node.name) else {
            continue;
        };
        let _ = kill_process(pid, Signal::KILL);
        wait_for_exit(&children.layout, &node.name, KILL_TIMEOUT).await;
        killed.push(node.name.clone());
    }
    killed
}

/// The nodes of this cluster that respond.
async fn live(children: &Children, monitor: &Monitor) -> Vec<NodeStatus> {
    monitor
        .probe(children)
        .await
        .iter()
        .filter_map(NodeProbe::status)
        .cloned()
        .collect()
}

/// Waits until every live node has applied the last entry of the longest log.
async fn converge(children: &Children, monitor: &Monitor) -> Event {
    let wait = Wait::until("the nodes converge")
        .at_most(CONVERGE_TIMEOUT)
        .every_ms(25);
    loop {
        let mut live = live(children, monitor).await;
        // A removed node receives no more entries, so wait only for the leader's members, and
        // for the replicas that follow them.
        if let Some(leader) = live.iter().find(|status| status.role() == Role::Leader)
            && let Ok(view) = user_peers()
                .status(&leader.address, true, CALL_TIMEOUT)
                .await
        {
            live.retain(|status| {
                if children.layout.is_replica(&status.name) {
                    return status.working();
                }
                view.members
                    .iter()
                    .any(|member| member.raft_id == status.raft_id)
            });
        }
        let last = live
            .iter()
            .filter_map(|status| status.last_log.as_ref().map(|at| at.index))
            .max()
            .unwrap_or(0);
        let applied = |status: &NodeStatus| status.applied.as_ref().map_or(0, |at| at.index);
        if live.iter().all(|status| applied(status) == last) {
            return Event::Equal {
                index: last,
                nodes: live.len(),
            };
        }
        if wait.pause().await.is_err() {
            let words =
                |status: &NodeStatus| format!("{} {} of {last}", status.name, applied(status));
            return Event::NotEqual {
                applied: live.iter().map(words).collect(),
            };
        }
    }
}

/// Asks a node to exit. Returns `false` if it fails or does not exit in time.
async fn stop(children: &mut Children, node: &NodeStatus) -> bool {
    if let Some(child) = children.running.get_mut(&node.name) {
        let clean = match child.signal(Signal::USR1) {
            Ok(()) => {
                let ended = child.end(EXIT_TIMEOUT).await;
                ended.is_ok_and(|exit| exit.success())
            }
            Err(_) => false,
        };
        children.running.remove(&node.name);
        return clean;
    }
    let Some(pid) = i32::try_from(node.process_id).ok().and_then(Pid::from_raw) else {
        return false;
    };
    if kill_process(pid, Signal::USR1).is_err() {
        return false;
    }

    wait_for_exit(&children.layout, &node.name, EXIT_TIMEOUT).await
}

/// The process that holds the lock of a node's directory. This finds a node that was started by
/// hand even if it hangs, and never names a process outside the cluster.
fn lock_holder(layout: &Layout, name: &str) -> Option<Pid> {
    let disk = RealDisk::new();
    let directory = layout.node_dir(name);
    if !layout.has_database(name) {
        return None;
    }
    let is_unlocked = disk.lock(&directory).ok()?.is_some();
    if is_unlocked {
        return None;
    }
    let bytes = small_file::read(&disk, &directory, PID_FILE).ok()??;
    let text = std::str::from_utf8(&bytes).ok()?;
    Pid::from_raw(text.trim().parse().ok()?)
}

/// Waits until a node's directory is unlocked. Returns `false` on timeout.
async fn wait_for_exit(layout: &Layout, name: &str, limit: Duration) -> bool {
    let wait = Wait::until("the node exits").at_most(limit).every_ms(25);
    while lock_holder(layout, name).is_some() {
        if wait.pause().await.is_err() {
            return false;
        }
    }
    true
}
