//! Whether a directory is a member's or a replica's, and how that changes.
//!
//! | file in the directory | content |
//! | --- | --- |
//! | `role` | a [`Role`]. A member that has never been a replica has none |
//! | `next-role` | a [`Change`] that the next start must complete: see `change.rs` |
//! | `lost-*` | what a forced promotion has lost: see `lost.rs` |

mod change;
#[cfg(test)]
mod change_test;
mod error;
pub(crate) mod lost;
mod lost_lines;
#[cfg(test)]
mod lost_test;
#[cfg(test)]
mod outcome_test;

use std::path::PathBuf;
use std::sync::Arc;

use calamus_engine::replica::{Engine, NodeIdentity, RaftId};
use calamus_engine::{Disk, EngineOptions, OpenError, StorageError, small_file};
use calamus_proto::DEFAULT_DATABASE;
use calamus_tls::Dialer;
use serde::{Deserialize, Serialize};

pub use self::change::{Change, NEXT_ROLE_FILE};
pub use self::error::ChangeError;
pub use self::lost::PREFIX as LOST_PREFIX;
use crate::history::Fork;
pub use crate::history::forks;
use crate::links::Ids;

/// The name of the file with the [`Role`].
pub const ROLE_FILE: &str = "role";

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "role", rename_all = "kebab-case")]
#[allow(clippy::large_enum_variant, reason = "a directory has one")]
pub enum Role {
    /// It was a stand-by, and may still be started with the flags of one.
    Member,
    Replica(Memory),
}

/// What a replica remembers across its starts.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Memory {
    /// A restore into the directory gives it another cluster id, and so ends this role.
    pub cluster_id: String,
    /// The addresses that the operator has given.
    pub sources: Vec<String>,
    /// Those of the members and the stand-by nodes, as last heard.
    pub roots: Vec<String>,
    pub is_standby: bool,
    pub delay_seconds: u64,
    /// While it is paused, the number of entries that it applies.
    pub paused_at: Option<u64>,
    /// Whether it has ever held a recent state. Before that it may lack the users and their rights.
    pub was_current: bool,
    /// Where the latest history of which it was told has left its own.
    pub fork: Fork,
    /// The named database that it follows; `None` for the default one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub database: Option<String>,
    /// That database's id in the catalog, which names the folder of its backups.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub catalog_id: Option<String>,
}

impl Memory {
    /// The name of the database that it follows.
    pub fn database_name(&self) -> &str {
        self.database.as_deref().unwrap_or(DEFAULT_DATABASE)
    }

    /// Takes the database that the operator has named, if any.
    ///
    /// # Errors
    /// If the replica exists already, and follows another.
    pub fn choose_database(&mut self, name: Option<&str>) -> Result<(), String> {
        let own = self.database_name();
        let Some(name) = name.filter(|name| *name != own) else {
            return Ok(());
        };
        if !self.cluster_id.is_empty() {
            return Err(format!(
                "the directory is a replica of the database {own:?}, not of {name:?}"
            ));
        }
        self.database = Some(name.to_owned());
        Ok(())
    }

    /// Panics unless a running replica may remember `next` in the place of this.
    pub(crate) fn check_change(&self, next: &Memory) {
        assert!(
            next.cluster_id == self.cluster_id && next.is_standby == self.is_standby,
            "a running replica keeps its cluster and its role"
        );
        assert!(
            next.fork.last_era >= self.fork.last_era,
            "a replica never returns to the history of an earlier promotion"
        );
    }
    /// Makes `dialer` reach the database that it follows.
    pub fn direct(&self, dialer: Dialer) -> Dialer {
        match &self.database {
            Some(name) => dialer.for_database(name),
            None => dialer,
        }
    }
}

/// A node's directory.
#[derive(Clone)]
pub struct Directory {
    pub disk: Arc<dyn Disk>,
    pub path: PathBuf,
}

impl Directory {
    /// # Errors
    /// If the file is unreadable or damaged.
    pub fn role(&self) -> Result<Option<Role>, StorageError> {
        small_file::read_json(&*self.disk, &self.path, ROLE_FILE)
    }

    /// # Errors
    /// If the disk fails. The file then has its old or its new content.
    pub fn set_role(&self, role: &Role) -> Result<(), StorageError> {
        small_file::write_json(&*self.disk, &self.path, ROLE_FILE, role)
    }

    /// Creates the empty database of a replica. The role is written first, so that no start takes
    /// the directory for a member's.
    ///
    /// # Errors
    /// Those of [`Engine::create`].
    pub fn create_replica(
        &self,
        ids: Ids,
        [name, listen, advertise]: [&str; 3],
        memory: Memory,
        options: EngineOptions,
    ) -> Result<Engine, OpenError> {
        calamus_disk::create_dir_durable(&*self.disk, &self.path)?;
        let cluster_id = ids.cluster.to_string();
        self.set_role(&Role::Replica(Memory {
            cluster_id,
            ..memory
        }))?;
        let identity = NodeIdentity {
            cluster_id: ids.cluster,
            raft_id: RaftId(rand::random_range(1..=u64::MAX)),
            name: name.to_owned(),
            listen: listen.to_owned(),
            advertise: advertise.to_owned(),
        };
        Engine::create(
            self.disk.clone(),
            &self.path,
            &identity,
            ids.database,
            options,
        )
    }
}
