//! Backups as a seed source. They supply the pages of a full backup and the frames of its
//! increments. A node supplies the remaining frames.

use std::ops::ControlFlow;

use calamus_disk::ids::{ClusterId, DatabaseId};
use calamus_engine::backup::{Backups, RestoreError};
use calamus_engine::replica::Engine;
use calamus_engine::replica::seed::{SeedChunk, SeedResume};

/// A location that holds backups of this cluster.
pub struct SeedArchive {
    name: String,
    backups: Backups,
    database_id: DatabaseId,
    cluster_id: ClusterId,
}

impl SeedArchive {
    /// Creates a source that accepts only backups of the database and cluster of `node`.
    #[must_use]
    pub fn new(name: impl Into<String>, backups: Backups, node: &Engine) -> Self {
        let database_id = node.database_id();
        let cluster_id = node.identity().cluster_id;
        Self {
            name: name.into(),
            backups,
            database_id,
            cluster_id,
        }
    }

    /// The display name.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Passes the newest backup chain to `on_piece`, resuming after `received`; see
    /// [`Backups::seed`]. Blocks.
    ///
    /// # Errors
    /// If the location is unreachable, the chain belongs to another cluster, or it does not match
    /// `received`.
    pub fn seed(
        &self,
        received: Option<&SeedResume>,
        on_piece: &mut dyn FnMut(SeedChunk) -> ControlFlow<()>,
    ) -> Result<(), RestoreError> {
        self.backups
            .seed(self.database_id, self.cluster_id, received, on_piece)
    }
}
