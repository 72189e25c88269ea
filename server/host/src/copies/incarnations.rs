//! Keeps a node with an old catalog from serving a name or a route that its database has lost.
//!
//! A group commits without the catalog, so any of its holders may have an old one, or all of them.
//! An entry that loses a claim therefore begins a new *incarnation*, and reserves the claim.
//!
//! 1. A copy runs in one incarnation, from its opening to its closing. It takes only calls that this
//!    node has looked up in an entry of that incarnation or a later one, even if another node has
//!    forwarded them. Its streams end when it closes.
//! 2. The incarnation is part of the group's id on the wire. So copies of different incarnations
//!    exchange no vote, entry, read index or forwarded write. Each takes the other for closed.
//! 3. A copy records its incarnation on disk before it runs, and never runs in an earlier one.
//! 4. The leader releases the claim after a linearizable read. A quorum has then left the earlier
//!    incarnations, and has committed an entry of a later term than any of theirs.
//!
//! So after the release, a call under the lost claim finds no quorum. A write that a former leader
//! has appended under it is either committed already, or never will be. No write costs an extra
//! message, and no clock is involved.
//!
//! A dropped database reserves nothing, because its drop has stopped a quorum already, and has
//! outlasted the lease in which a remaining leader could append.

use std::time::Duration;

use calamus_disk::FailPoints;
use calamus_proto::v1::Consistency;
use calamus_replication::Node;
use calamus_replication::error::{TxnError, reason};
use tokio::time::sleep;

use super::copy::LocalCopy;
use super::folder::Folder;
use super::jobs::{Problem, blocking, with_folder};
use super::{Copies, TICK};
use crate::catalog::Entry;

/// The space for the record, which must succeed on a full disk.
const RECORD_BYTES: u64 = 64 << 10;
/// It is longer than a new client waits for further nodes once one has answered, and shorter than
/// the timeout of its question.
const CONFIRMATION_LIMIT: Duration = Duration::from_millis(400);

/// The id by which the copies of one incarnation call each other. Releases before 0.2.0 know only
/// incarnation 0.
pub(super) fn group_id(id: &str, incarnation: u64) -> String {
    if incarnation == 0 || FailPoints::from_environment().is_set("routes.incarnations_mix") {
        return id.to_owned();
    }
    format!("{id}.{incarnation}")
}

/// The id of the database in a [`group_id`].
pub(super) fn database_of(group_id: &str) -> &str {
    group_id.split_once('.').map_or(group_id, |(id, _)| id)
}

impl Copies {
    /// Records the incarnation of `entry`. It fails if the copy has run in a later one.
    pub(super) async fn enter_incarnation(
        &self,
        copy: &LocalCopy,
        entry: &Entry,
    ) -> Result<(), Problem> {
        let incarnation = entry.incarnation;
        let recorded = with_folder(copy, Folder::records).await?.incarnation;
        if recorded > incarnation {
            // A catalog that only lags catches up here. One that was restored takes the number.
            let raise = |entry: &mut Entry| entry.incarnation = entry.incarnation.max(recorded);
            self.store.amend(&copy.id, raise).await?;
            let text = "its name or routes were newer than this node's catalog; try again";
            return Err(TxnError::not_committed(reason::RECOVERING, text).into());
        }

        // A release relies on the record, which an earlier process may have left unsynced.
        if recorded < incarnation || entry.reserved.is_some() {
            let folder = copy.folder.clone();
            let default = self.default.node.engine().clone();
            let record = move || {
                default.keep_free(RECORD_BYTES);
                folder.record_incarnation(incarnation)
            };
            blocking(record).await?;
        }
        Ok(())
    }

    /// The task of a copy that has opened with the entry `opened`. Only the leader acts.
    pub(super) async fn release_claims(&self, opened: &Entry, node: &Node) -> ! {
        let is_reserved = || {
            let catalog = self.store.applied();
            let entry = catalog.get(&opened.id);
            entry.is_some_and(|entry| entry.reserved.is_some())
        };
        let mut leadership = node.leadership();
        while is_reserved() {
            let leads = leadership.borrow_and_update().leading().is_some();
            if leads && let Err(error) = self.release(opened, node).await {
                tracing::debug!(%error, "the former name and routes are released later");
            }
            tokio::select! {
                Ok(()) = leadership.changed() => {}
                () = sleep(TICK) => {}
            }
        }
        std::future::pending().await
    }

    pub(super) async fn release(&self, opened: &Entry, node: &Node) -> Result<(), TxnError> {
        node.read(Consistency::Linearizable).await?;
        let release = |entry: &mut Entry| {
            if entry.incarnation == opened.incarnation {
                entry.reserved = None;
            }
        };
        self.store.amend(&opened.id, release).await?;
        Ok(())
    }

    /// Waits until the catalog is current, or a quorum confirms the incarnation of `node`.
    ///
    /// A new client stays with the database of the first answers. So a node that can confirm
    /// neither lets the others answer first. It does answer, because local reads need no quorum.
    pub(super) async fn wait_for_confirmation(&self, node: &Node) {
        let has_quorum = async { node.read(Consistency::Linearizable).await.is_ok() };
        tokio::select! {
            Some(_) = self.catch_up() => {}
            true = has_quorum => {}
            () = sleep(CONFIRMATION_LIMIT) => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use calamus_disk::RealDisk;

    use super::*;

    #[test]
    fn the_first_incarnation_has_the_id_that_older_releases_use() {
        assert_eq!([0, 7].map(|number| group_id("ab", number)), ["ab", "ab.7"]);
        assert_eq!(["ab", "ab.7"].map(database_of), ["ab", "ab"]);
    }

    #[test]
    fn the_record_is_the_name_of_a_file_and_never_falls() {
        let dir = tempfile::tempdir().unwrap();
        let folder = Folder::new(Arc::new(RealDisk::new()), dir.path(), "id");
        assert_eq!(folder.records().unwrap().incarnation, 0);
        std::fs::create_dir_all(&folder.path).unwrap();
        folder.record_incarnation(10).unwrap();
        folder.record_incarnation(9).unwrap();
        assert!(folder.path.join("incarnation-10").exists());
        assert_eq!(folder.records().unwrap().incarnation, 10);
    }
}
