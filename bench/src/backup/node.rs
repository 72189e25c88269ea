//! Starts and removes the nodes whose seeding is measured.

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result};
use calamus_client::{Client, Options};
use calamus_harness::serve::{self, SERVE};
use calamus_harness::{Node, Wait, node_status};
use calamus_proto::v1::{NodeStatus, Role};

/// The timeout for each step, long enough for a slow disk.
pub const LIMIT: Duration = Duration::from_secs(600);

/// Polls every 20 ms, which is precise enough for steps that take seconds.
fn wait_until(condition: &str) -> Wait {
    Wait::until(condition).at_most(LIMIT).every_ms(20)
}

async fn pause(node: &mut Node, wait: &Wait) -> Result<()> {
    node.check_running()?;
    Ok(wait.pause().await.map_err(|timeout| node.error(timeout))?)
}

/// Starts a node with extra `serve` flags, and waits until it accepts connections.
pub async fn start(node: &mut Node, binary: &Path, flags: &[&str]) -> Result<()> {
    let mut command = serve::command(Command::new(binary), SERVE, node.directory());
    command
        .args(["--name", node.name(), "--listen", node.address()])
        .args(flags);
    node.start(command)?;
    let wait = wait_until("the node listens").every_ms(2);
    while tokio::net::TcpStream::connect(node.address())
        .await
        .is_err()
    {
        pause(node, &wait).await?;
    }
    Ok(())
}

/// The node's own status, however slowly the node responds.
pub async fn status(node: &Node) -> Result<NodeStatus> {
    node_status(node.channel(), LIMIT)
        .await
        .with_context(|| node.error("no status"))
}

/// Waits until the node leads.
pub async fn wait_until_leading(node: &mut Node) -> Result<()> {
    let wait = wait_until("the node leads");
    while node
        .status()
        .await
        .is_none_or(|status| status.role() != Role::Leader)
    {
        pause(node, &wait).await?;
    }
    Ok(())
}

/// Waits until the node has applied everything that the leader had applied just before.
pub async fn wait_until_caught_up(
    node: &mut Node,
    leader: impl AsyncFn() -> Result<NodeStatus>,
) -> Result<NodeStatus> {
    let wait = wait_until("the node has caught up");
    loop {
        let wanted = leader()
            .await?
            .applied
            .context("the leader has applied nothing")?
            .index;
        match status(node).await {
            Ok(status)
                if status
                    .applied
                    .is_some_and(|applied| applied.index >= wanted) =>
            {
                return Ok(status);
            }
            last => pause(node, &wait)
                .await
                .with_context(|| format!("wanted index {wanted}, got {last:?}"))?,
        }
    }
}

/// Removes a node from its cluster and wipes it. The leader rejects that while it is promoting the
/// node.
pub async fn remove_node(mut node: Node, leader: &str) -> Result<()> {
    let client = Client::connect([leader], Options::default()).await?;
    let wait = wait_until("the node is removed");
    while let Err(error) = client.cluster().remove(node.name(), "").await {
        // After an unknown outcome the node may be gone already.
        if client
            .cluster()
            .status(true)
            .await?
            .members
            .iter()
            .all(|member| member.name != node.name())
        {
            break;
        }
        wait.pause().await.context(error)?;
    }
    Ok(node.wipe()?)
}
