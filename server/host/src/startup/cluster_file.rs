//! The file `DIR/cluster`, which records the node's identity and the addresses of its peers.
//!
//! If the engine's files are too damaged to open, the node uses this file to ask its peers for a
//! refill (see [`super::refill`]). It is only a hint: the peers' responses decide. The running node
//! keeps it up to date. A directory from an earlier version has no such file, and stores the
//! identity only in `node.meta`.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use calamus_disk::Disk;
use calamus_disk::error::StorageError;
use calamus_disk::ids::{ClusterId, RaftId};
use calamus_engine::replica::NodeIdentity;
use calamus_engine::store::meta::{NodeMeta, SLOT_BYTES};
use calamus_engine::store::slots::SlotFile;
use calamus_proto::v1::Aim;
use calamus_replication::Node;
use serde::{Deserialize, Serialize};
use tracing::warn;

use super::aside;
use calamus_engine::small_file;

/// The name of the file.
pub const FILE: &str = crate::process::restart::CLUSTER_FILE;

/// How often the file is compared with the current membership.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The content of the file. Addresses are HOST:PORT.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterFile {
    /// 32 hex digits.
    pub cluster_id: String,
    pub name: String,
    pub raft_id: u64,
    pub listen: String,
    pub advertise: String,
    /// The addresses of the other members.
    pub others: Vec<String>,
}

impl ClusterFile {
    /// The current content for `node`; `None` if it is not a member.
    fn of(node: &Node) -> Option<ClusterFile> {
        node.own_entry()?;
        let identity = node.engine().identity();
        let members = node.members();
        let others = members
            .iter()
            .filter(|member| member.raft_id != identity.raft_id.0);
        let mut others: Vec<String> = others.map(|member| node.way_to(member)).collect();
        others.sort();
        Some(ClusterFile {
            others,
            ..ClusterFile::without_peers(identity)
        })
    }

    fn without_peers(identity: NodeIdentity) -> ClusterFile {
        let NodeIdentity {
            cluster_id,
            raft_id: RaftId(raft_id),
            name,
            listen,
            advertise,
        } = identity;
        ClusterFile {
            cluster_id: cluster_id.to_string(),
            name,
            raft_id,
            listen,
            advertise,
            others: Vec::new(),
        }
    }

    /// Combines `DIR/cluster` and `DIR/node.meta`, as far as they are readable.
    pub fn read(disk: &dyn Disk, directory: &Path) -> Option<ClusterFile> {
        let known = small_file::read_json(disk, directory, FILE).ok().flatten();
        let slot = SlotFile::read(disk, &directory.join("node.meta"), SLOT_BYTES).ok();
        let identity = slot
            .and_then(|slot| NodeMeta::decode(&slot).ok())
            .map(|meta| ClusterFile::without_peers(meta.identity));
        ClusterFile::merge(known, identity)
    }

    /// Merges the file (`known`) with the identity from `node.meta` (`now`).
    ///
    /// If the clusters differ, the directory was restored or recovered since, and the file is
    /// stale. Within one cluster the peer addresses stay valid, even if the node has rejoined under
    /// a new raft id.
    fn merge(known: Option<ClusterFile>, now: Option<ClusterFile>) -> Option<ClusterFile> {
        match (known, now) {
            (Some(known), Some(now)) if known.cluster_id == now.cluster_id => Some(ClusterFile {
                others: known.others,
                ..now
            }),
            (known, now) => now.or(known),
        }
    }

    /// The parsed cluster id.
    pub fn cluster(&self) -> Option<ClusterId> {
        u128::from_str_radix(&self.cluster_id, 16)
            .ok()
            .map(ClusterId)
    }
}

/// The background task that keeps the file up to date. It also logs when files set aside by a
/// refill can be removed.
pub async fn keep_updated(node: &Node, disk: &Arc<dyn Disk>, directory: &Path) -> ! {
    let is_sound = small_file::read_json::<ClusterFile>(&**disk, directory, FILE).is_ok();
    let mut written = if is_sound {
        ClusterFile::read(&**disk, directory)
    } else {
        None
    };
    let mut refilled = false;
    loop {
        if let Some(current) = ClusterFile::of(node)
            && written.as_ref() != Some(&current)
        {
            // Recorded even if the write fails, so that a failing disk does not get the same write
            // again.
            written = Some(current.clone());
            let disk = Arc::clone(disk);
            let directory = directory.to_path_buf();
            let write = move || small_file::write_json(&*disk, &directory, FILE, &current);
            if let Err(why) = run_blocking(write).await {
                warn!(
                    why,
                    "cannot write the file `cluster`; without it this node cannot refill itself \
                     after damage"
                );
            }
        }

        let this = node.engine().identity().raft_id;
        if !refilled && is_caught_up(node, this).await {
            let disk = Arc::clone(disk);
            let directory = directory.to_path_buf();
            let log = move || aside::log_removable_folders(&*disk, &directory);
            if let Err(why) = run_blocking(log).await {
                warn!(why, "cannot look for damaged files that were set aside");
            }
            refilled = true;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Whether this node is a voter, or an intended non-voter that has caught up.
async fn is_caught_up(node: &Node, this: RaftId) -> bool {
    let members = node.members();
    match members.iter().find(|member| member.raft_id == this.0) {
        Some(member) if member.voter => true,
        Some(member) if member.aim() != Aim::Voter => node.wait_ready(POLL_INTERVAL).await.is_ok(),
        _ => false,
    }
}

/// Runs disk I/O on a blocking thread, so that a hung disk cannot block the workers.
async fn run_blocking(
    work: impl FnOnce() -> Result<(), StorageError> + Send + 'static,
) -> Result<(), String> {
    tokio::task::spawn_blocking(work)
        .await
        .map_err(|panic| panic.to_string())?
        .map_err(|error| error.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn peer_addresses_are_kept_within_one_cluster_only() {
        let known = |cluster: &str, raft_id, others: &[&str]| ClusterFile {
            cluster_id: cluster.to_owned(),
            name: "n1".to_owned(),
            raft_id,
            listen: "a:1".to_owned(),
            advertise: "a:1".to_owned(),
            others: others.iter().map(|&other| other.to_owned()).collect(),
        };
        let file = known("c", 1, &["b:1"]);
        let joined_again = known("c", 2, &[]);
        let restored = known("d", 3, &[]);
        assert_eq!(
            ClusterFile::merge(Some(file.clone()), Some(joined_again)),
            Some(known("c", 2, &["b:1"]))
        );
        assert_eq!(
            ClusterFile::merge(Some(file.clone()), Some(restored.clone())),
            Some(restored)
        );
        assert_eq!(ClusterFile::merge(Some(file.clone()), None), Some(file));
        assert_eq!(ClusterFile::merge(None, None), None);
    }
}
