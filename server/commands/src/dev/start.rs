//! Starts all nodes and waits until they form a cluster. The replicas start after that.

use std::time::Duration;

use calamus_harness::Wait;
use calamus_harness::process::tail;
use calamus_host::failure::Failure;
use calamus_proto::v1::list_replicas_request::Scope;
use calamus_proto::v1::{NodeStatus, Role};

use super::child::{ChildExit, Children};
use super::event::Printer;
use super::layout::Layout;
use super::monitor::{Monitor, NodeProbe};
use crate::credentials::user_peers;
use crate::replicas::list;

/// Recovery after a kill takes seconds, and seeding a wiped node takes longer.
const START_TIMEOUT: Duration = Duration::from_secs(120);
const LIST_TIMEOUT: Duration = Duration::from_secs(10);
/// How many log lines an error quotes.
const LOG_LINES: usize = 12;

/// Starts every node, and waits until all are voters and know the leader.
pub async fn start(
    children: &mut Children,
    monitor: &mut Monitor,
    printer: &Printer,
) -> Result<(), Failure> {
    let layout = children.layout.clone();
    let wait = Wait::until("the cluster is up")
        .at_most(START_TIMEOUT)
        .every_ms(50);
    let existing = layout
        .nodes
        .iter()
        .find(|node| layout.has_database(&node.name));
    let first = existing.unwrap_or(&layout.nodes[0]);
    children.start(first, None)?;
    if existing.is_none() {
        // The other nodes get the cluster's ids from the first, so it must lead before they start.
        wait_for(children, monitor, &wait, 1, votes).await?;
    }
    for node in layout.nodes.iter().filter(|node| node.name != first.name) {
        children.start(node, Some(&first.address))?;
    }
    let probes = wait_for(children, monitor, &wait, layout.nodes.len(), votes).await?;
    monitor.learn_cluster(&probes);
    print_changes(children, monitor, printer).await;
    Ok(())
}

/// Starts every replica, and waits until all are current. A revoked one only has to respond.
pub async fn start_replicas(
    children: &mut Children,
    monitor: &mut Monitor,
    printer: &Printer,
) -> Result<(), Failure> {
    let layout = children.layout.clone();
    if layout.replicas.is_empty() {
        return Ok(());
    }
    for replica in &layout.replicas {
        children.start(replica, None)?;
    }
    let revoked = revoked_names(&layout).await?;
    let is_up = |node: &NodeStatus| {
        layout.is_replica(&node.name) && (node.working() || revoked.contains(&node.name))
    };
    let wait = Wait::until("the replicas are current")
        .at_most(START_TIMEOUT)
        .every_ms(50);
    wait_for(children, monitor, &wait, layout.replicas.len(), is_up).await?;
    print_changes(children, monitor, printer).await;
    Ok(())
}

async fn revoked_names(layout: &Layout) -> Result<Vec<String>, Failure> {
    let member = &layout.nodes[0].address;
    match list(&user_peers(), member, Scope::Node, LIST_TIMEOUT).await {
        Ok(listed) => Ok(listed.revoked),
        Err(status) => Err(Failure::new(
            "cannot list the replicas",
            status.message(),
            "start again",
        )),
    }
}

async fn print_changes(children: &Children, monitor: &mut Monitor, printer: &Printer) {
    for event in monitor.poll(children).await {
        if !printer.json {
            printer.print(&event);
        }
    }
}

/// Whether a node is a voter that knows the leader.
fn votes(node: &NodeStatus) -> bool {
    let follows = node.role() == Role::Follower && node.voter && !node.leader.is_empty();
    node.role() == Role::Leader || follows
}

/// Waits until `count` nodes are up. Returns the last probe of every node.
async fn wait_for(
    children: &mut Children,
    monitor: &Monitor,
    wait: &Wait,
    count: usize,
    is_up: impl Fn(&NodeStatus) -> bool,
) -> Result<Vec<NodeProbe>, Failure> {
    loop {
        let probes = monitor.probe(children).await;
        // Check for exits first, so that the last response of a dead child does not count.
        if let Some(exit) = children.take_exit() {
            return Err(exited(&children.layout, &exit));
        }
        let statuses = probes.iter().filter_map(NodeProbe::status);
        if statuses.filter(|node| is_up(node)).count() == count {
            return Ok(probes);
        }
        wait.pause().await.map_err(|timeout| {
            let next = format!("read the logs in {}", children.layout.dir.display());
            Failure::new(
                timeout.to_string(),
                probes.iter().map(describe).collect::<Vec<_>>().join("; "),
                next,
            )
        })?;
    }
}

fn describe(probe: &NodeProbe) -> String {
    match probe {
        NodeProbe::Status(status) => format!("{} is {}", status.name, status.state),
        NodeProbe::Down => "a node is down".to_owned(),
        NodeProbe::Silent => "a node does not respond".to_owned(),
        NodeProbe::Stranger => "another process responds on a node's port".to_owned(),
    }
}

fn exited(layout: &Layout, exit: &ChildExit) -> Failure {
    let log = layout.log(&exit.name);
    let lines: Vec<String> = tail(&log)
        .lines()
        .map(|line| format!("\n    {line}"))
        .collect();
    Failure::new(
        format!("{} exited during startup: {}", exit.name, exit.how),
        format!(
            "the last lines of {}:{}",
            log.display(),
            lines[lines.len().saturating_sub(LOG_LINES)..].concat()
        ),
        format!(
            "fix the cause and start again with the same --dir; to start over, remove {}",
            layout.dir.display()
        ),
    )
}
