//! The file `DIR/removed`, by which a removed node still knows of its removal after a restart.
//!
//! Without it, a node that has applied its removal would look like a new one that waits to be added.
//! The file holds the raft id in decimal, so it means nothing once the directory has another id.

use std::path::Path;
use std::sync::Arc;

use calamus_disk::Disk;
use calamus_engine::small_file;
use calamus_replication::Node;
use tracing::warn;

const FILE: &str = "removed";

/// The background task that reads the file at the start, and writes it after a removal.
pub(super) async fn remember(node: &Node, disk: &Arc<dyn Disk>, dir: &Path) -> ! {
    let own_id = node.engine().identity().raft_id.0;
    let stored: Option<u64> = small_file::read_json(&**disk, dir, FILE).ok().flatten();
    if stored == Some(own_id) {
        node.recall_removal();
        std::future::pending::<!>().await;
    }

    node.removed().await;
    let disk = Arc::clone(disk);
    let dir = dir.to_path_buf();
    tokio::task::spawn_blocking(move || {
        if let Err(error) = small_file::write_json(&*disk, &dir, FILE, &own_id) {
            warn!(%error, "cannot record this node's removal");
        }
    });
    std::future::pending().await
}
