//! What a directory remembers of its cluster: the file `DIR/cluster`.
//!
//! It stands beside the engine's files, for when those are damaged beyond opening: who the node was, and where the others are,
//! so that they can fill it again (see [`super::refill`]). It decides nothing by itself: the other nodes are asked, and know
//! better. While the node runs it is kept up to date; a directory of before it has the identity in `node.meta` only.

use std::convert::Infallible;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use calamus_engine::NodeIdentity;
use calamus_engine::checkpoint::meta::{NodeMeta, SLOT_BYTES};
use calamus_engine::env::Disk;
use calamus_engine::error::StorageError;
use calamus_engine::ids::{ClusterId, RaftId};
use calamus_engine::slots::SlotFile;
use calamus_proto::v1::Aim;
use calamus_replication::Node;
use serde::{Deserialize, Serialize};
use tracing::warn;

use super::refill;
use super::small_file;

/// The name of the file.
pub const FILE: &str = "cluster";

/// How often it is compared with what the node knows.
const LOOK: Duration = Duration::from_secs(1);

/// What is remembered.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Known {
    /// 32 hex digits.
    pub cluster_id: String,
    /// What the node is called.
    pub name: String,
    /// What it is to the consensus.
    pub raft_id: u64,
    /// Where it listens: HOST:PORT.
    pub listen: String,
    /// Where others reach it: HOST:PORT.
    pub advertise: String,
    /// Where the other members are: HOST:PORT each.
    pub others: Vec<String>,
}

impl Known {
    /// What a node knows now; `None` if it is no member.
    fn of(node: &Node) -> Option<Known> {
        node.own_entry()?;
        let identity = node.engine().identity();
        let members = node.members();
        let others = members.iter().filter(|member| member.raft_id != identity.raft_id.0);
        let mut others: Vec<String> = others.map(|member| node.way_to(member)).collect();
        others.sort();
        Some(Known { others, ..Known::alone(identity) })
    }

    fn alone(identity: NodeIdentity) -> Known {
        Known {
            cluster_id: identity.cluster_id.to_string(),
            name: identity.name,
            raft_id: identity.raft_id.0,
            listen: identity.listen,
            advertise: identity.advertise,
            others: Vec::new(),
        }
    }

    /// What `DIR/cluster` and `DIR/node.meta` say, as far as they can be read.
    pub fn read(disk: &dyn Disk, directory: &Path) -> Option<Known> {
        let bytes = small_file::read(disk, directory, FILE).ok().flatten();
        let known: Option<Known> = bytes.and_then(|bytes| serde_json::from_slice(&bytes).ok());
        let slot = SlotFile::read(disk, &directory.join("node.meta"), SLOT_BYTES).ok();
        let identity = slot.and_then(|slot| NodeMeta::decode(&slot).ok()).map(|meta| Known::alone(meta.identity));
        Known::together(known, identity)
    }

    /// `now` is who the node is, by its node.meta. Where `known` is of another cluster, a backup was restored here since, or the
    /// node was made a cluster of its own: then it is out of date. In the same cluster the others are where they were, also if
    /// the node has joined again since under another raft id.
    fn together(known: Option<Known>, now: Option<Known>) -> Option<Known> {
        match (known, now) {
            (Some(known), Some(now)) if known.cluster_id == now.cluster_id => {
                Some(Known { others: known.others, ..now })
            }
            (known, now) => now.or(known),
        }
    }

    /// The cluster.
    pub fn cluster(&self) -> Option<ClusterId> {
        u128::from_str_radix(&self.cluster_id, 16).ok().map(ClusterId)
    }

    /// Writes `DIR/cluster`.
    ///
    /// # Errors
    /// When the disk refuses.
    pub fn write(&self, disk: &dyn Disk, directory: &Path) -> Result<(), StorageError> {
        let bytes = serde_json::to_vec_pretty(self).expect("strings and numbers are always JSON");
        small_file::write(disk, directory, FILE, &bytes)
    }
}

/// Runs beside the node, for as long as that does: keeps the file true, and says when the damaged files of before are not needed
/// any more.
pub async fn keep(node: &Node, disk: &Arc<dyn Disk>, directory: &Path) -> Infallible {
    let mut written = Known::read(&**disk, directory);
    let mut refilled = false;
    loop {
        let known = Known::of(node);
        if known.is_some() && known != written {
            let (disk, directory, fresh) = (Arc::clone(disk), directory.to_path_buf(), known.clone());
            let result = on_a_thread(move || fresh.expect("looked at").write(&*disk, &directory)).await;
            if let Err(why) = result {
                warn!(why, "cannot write the file `cluster`; without it this node cannot be filled again by itself");
            }
            // A disk that refuses is not asked again for the same.
            written = known;
        }
        let this = node.engine().identity().raft_id;
        if !refilled && has_everything(node, this).await {
            let (disk, directory): (_, PathBuf) = (Arc::clone(disk), directory.to_path_buf());
            if let Err(why) = on_a_thread(move || refill::not_needed(&*disk, &directory)).await {
                warn!(why, "cannot look for damaged files that were set aside");
            }
            refilled = true;
        }
        tokio::time::sleep(LOOK).await;
    }
}

/// Whether this node votes, or is not meant to and has caught up.
async fn has_everything(node: &Node, this: RaftId) -> bool {
    match node.members().iter().find(|member| member.raft_id == this.0) {
        Some(member) if member.voter => true,
        Some(member) if member.aim() != Aim::Voter => node.wait_ready(LOOK).await.is_ok(),
        _ => false,
    }
}

/// A disk may hang, and the threads that serve must not.
async fn on_a_thread(work: impl FnOnce() -> Result<(), StorageError> + Send + 'static) -> Result<(), String> {
    match tokio::task::spawn_blocking(work).await {
        Ok(done) => done.map_err(|error| error.to_string()),
        Err(broken) => Err(broken.to_string()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_others_are_remembered_within_one_cluster_only() {
        let known = |cluster: &str, raft_id, others: &[&str]| Known {
            cluster_id: cluster.to_owned(),
            name: "n1".to_owned(),
            raft_id,
            listen: "a:1".to_owned(),
            advertise: "a:1".to_owned(),
            others: others.iter().map(|&other| other.to_owned()).collect(),
        };
        let (file, joined_again, restored) = (known("c", 1, &["b:1"]), known("c", 2, &[]), known("d", 3, &[]));
        assert_eq!(Known::together(Some(file.clone()), Some(joined_again)), Some(known("c", 2, &["b:1"])));
        assert_eq!(Known::together(Some(file.clone()), Some(restored.clone())), Some(restored));
        assert_eq!(Known::together(Some(file.clone()), None), Some(file));
        assert_eq!(Known::together(None, None), None);
    }
}
