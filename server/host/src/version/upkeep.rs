//! Keeps the version of a database current, until it is the newest. Each member does this, because
//! the leader may be of a release that does not.
//!
//! - `default` lists the nodes that a survey has found to be older.
//! - A named database may move to any member, so it follows `default`: it copies that list, and takes
//!   the newest version once `default` has it. No older member can run by then. So one command also
//!   covers the databases that are closed, down or dropped at that time.

use std::time::Duration;

use calamus_proto::v1::{Consistency, OlderNode};
use calamus_relay::registry;
use calamus_replication::Node;
use calamus_replication::error::TxnError;
use calamus_replication::version;
use tokio::time::{Instant, timeout};

use super::survey::Survey;
use super::{is_newest, raise};

const TICK: Duration = Duration::from_secs(1);
/// The time between surveys while no node is older. Only a downgrade changes their result.
const QUIET_PAUSE: Duration = Duration::from_secs(10);
/// The time for a member's answer. A hung member delays a start by this much.
const ANSWER_LIMIT: Duration = Duration::from_secs(1);
/// How long a start, an opening or a call waits for a refresh.
const REFRESH_LIMIT: Duration = Duration::from_secs(3);

/// The member of a database whose version is kept current.
#[derive(Clone, Copy)]
pub enum Upkeep<'a> {
    Default(&'a Node),
    Named { node: &'a Node, default: &'a Node },
}

impl Upkeep<'_> {
    fn node(&self) -> &Node {
        let (Upkeep::Default(node) | Upkeep::Named { node, .. }) = self;
        node
    }

    /// Makes the version current now. Returns whether that has succeeded in time.
    #[calamus_proto::compiled_once]
    pub async fn refresh(&self) -> bool {
        if is_newest(self.node()) {
            return true;
        }
        let outcome = match *self {
            Upkeep::Default(node) => timeout(REFRESH_LIMIT, list_older_nodes(node)).await,
            Upkeep::Named { node, default } => timeout(REFRESH_LIMIT, follow(node, default)).await,
        };
        if let Ok(Err(error)) = &outcome {
            tracing::debug!(%error, "the version of the database is updated later");
        }
        matches!(outcome, Ok(Ok(())))
    }

    /// The background task. At the newest version, it never wakes.
    pub(crate) async fn run(self) -> ! {
        let node = self.node();
        let mut surveyed = None;
        let mut quiet_until = Instant::now();
        while !is_newest(node) {
            node.next_tick(TICK).await;
            let nodes = Some((node.members(), registry::standbys(node.engine()).ok()));
            let may_pause = matches!(self, Upkeep::Default(_))
                && nodes == surveyed
                && listed(node).is_ok_and(|older| older.is_empty());
            if may_pause && Instant::now() < quiet_until {
                continue;
            }
            if node.has_live_leader() && self.refresh().await {
                surveyed = nodes;
                quiet_until = Instant::now() + QUIET_PAUSE;
            }
        }
        std::future::pending().await
    }
}

async fn list_older_nodes(node: &Node) -> Result<(), TxnError> {
    if Survey::take(node, ANSWER_LIMIT).await?.older == listed(node)? {
        return Ok(());
    }
    // A member that lags must not write what it has concluded from an old state.
    node.read(Consistency::Linearizable).await?;
    let survey = Survey::take(node, ANSWER_LIMIT).await?;
    store(node, survey.older).await
}

async fn follow(node: &Node, default: &Node) -> Result<(), TxnError> {
    if is_newest(default) {
        return raise(node).await;
    }
    // An opening must not wait for a quorum of `default`.
    if !default.has_live_leader() {
        return Ok(());
    }
    store(node, listed(default)?).await
}

fn listed(node: &Node) -> Result<Vec<OlderNode>, TxnError> {
    Ok(version::older_nodes(&node.engine().read())?)
}

/// Returns once this node's own state has the list.
async fn store(node: &Node, older: Vec<OlderNode>) -> Result<(), TxnError> {
    if older != listed(node)? {
        node.system_txn(version::listing(older)).await?;
        node.read(Consistency::Linearizable).await?;
    }
    Ok(())
}
