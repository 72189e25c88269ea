//! A replica inside a program.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use calamus_engine::replica::Engine;
use calamus_engine::{EngineOptions, OpenError, RealDisk, Snapshot, StorageError};
use calamus_proto::v1::{Consistency, ReplicaStatus, SeenTxn};
use calamus_replication::cluster::membership::check_name;
use calamus_replication::error::TxnError;
use calamus_replication::layer::{Layers, PublicTrees};
use calamus_replication::raft::addresses::check_address;
use calamus_replication::{Leadership, Node, NodeConfig};
use calamus_tls::{Dialer, Files, Tls};

use crate::disk_work::blocking;
use crate::follow::{Follower, Settings};
use crate::links;
use crate::role::{Directory, Memory, ROLE_FILE, Role};

/// How a [`Replica`] follows its cluster.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct ReplicaOptions {
    /// Its name in `calamus replica status`. Only the first opening sets it.
    pub name: String,
    /// Addresses of members or replicas, as HOST:PORT. One that answers is enough.
    pub sources: Vec<String>,
    /// The database to follow. `None` stands for the one that the directory follows already, or
    /// else for the default one. A directory never changes its database.
    pub database: Option<String>,
    /// The directory from `calamus pki replica`, for a cluster with TLS.
    pub certificates: Option<PathBuf>,
    /// How long the first opening waits while it makes no progress. The default is 15 s.
    pub patience: Duration,
    /// The sizes of the engine. The journal's segments must hold the cluster's largest frame.
    pub engine: EngineOptions,
}

impl ReplicaOptions {
    /// The defaults, for a replica of this name.
    pub fn new<S: Into<String>>(
        name: impl Into<String>,
        sources: impl IntoIterator<Item = S>,
    ) -> ReplicaOptions {
        let mut engine = EngineOptions::default();
        // It feeds no other replica, and has accepted no writes that it must complete.
        engine.retention_bytes = 0;
        engine.journal.cache_bytes = 2 << 20;
        engine.space.reserve_bytes = 1 << 20;
        ReplicaOptions {
            name: name.into(),
            sources: sources.into_iter().map(Into::into).collect(),
            database: None,
            certificates: None,
            patience: Duration::from_secs(15),
            engine,
        }
    }

    fn check(&self) -> Result<Dialer, String> {
        check_name(&self.name)?;
        if let Some(database) = &self.database {
            calamus_proto::check_database_name(database)?;
        }
        if self.sources.is_empty() {
            return Err("there is no source; give the address of a member or a replica".to_owned());
        }
        for source in &self.sources {
            check_address(source)?;
        }
        let Some(directory) = &self.certificates else {
            return Ok(Dialer::default());
        };
        let tls = Tls::load(Files::in_dir(directory), calamus_tls::Role::Client);
        Ok(Dialer::new(tls.map_err(|error| error.to_string())?))
    }
}

/// Why a [`Replica`] has not done what was asked.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ReplicaError {
    /// An option or the directory is wrong, or the sources belong to another cluster. Nothing was
    /// changed.
    #[error("the replica cannot be opened: {0}")]
    Invalid(String),
    /// A new replica has got no copy. The next opening tries again.
    #[error("the replica gets no copy of its cluster: {0}")]
    Unreachable(String),
    /// The directory cannot be opened.
    #[error(transparent)]
    Open(#[from] OpenError),
    /// The replica cannot prove that its data is as recent as the read demands.
    #[error("{0}")]
    Behind(String),
    /// Its disk has failed. Close it, and open it again.
    #[error("the replica has stopped: {0}")]
    Stopped(String),
}

impl From<StorageError> for ReplicaError {
    fn from(error: StorageError) -> ReplicaError {
        ReplicaError::Open(error.into())
    }
}

fn behind(error: TxnError) -> ReplicaError {
    ReplicaError::Behind(error.message)
}

/// A directory that follows a cluster. The [crate's page](crate) has an example.
///
/// It holds the whole database, and checks no user's rights. A task on the runtime that has opened
/// it keeps it current. Drop each snapshot soon, because it keeps old pages in memory.
pub struct Replica {
    node: Node,
    follower: Arc<Follower>,
}

impl Replica {
    /// Opens or creates the directory. A new replica returns once it has caught up. An existing one
    /// returns without that, also if the cluster is unreachable.
    ///
    /// # Errors
    /// [`ReplicaError::Invalid`], [`ReplicaError::Unreachable`] or [`ReplicaError::Open`].
    ///
    /// # Panics
    /// Outside a tokio runtime.
    pub async fn open(
        path: impl AsRef<Path>,
        options: ReplicaOptions,
    ) -> Result<Replica, ReplicaError> {
        let dialer = options.check().map_err(ReplicaError::Invalid)?;
        let directory = Directory {
            disk: Arc::new(RealDisk::new()),
            path: path.as_ref().to_owned(),
        };
        let mut remembered = memory_of(&directory)?;
        remembered
            .choose_database(options.database.as_deref())
            .map_err(ReplicaError::Invalid)?;
        let dialer = remembered.direct(dialer);
        let engine = open_engine(directory.clone(), &dialer, options.clone()).await?;
        let memory = Memory {
            cluster_id: engine.identity().cluster_id.to_string(),
            sources: options.sources.clone(),
            ..remembered
        };
        let settings = Settings {
            dialer,
            feeds: 0,
            has_fixed_parent: false,
            backups: None,
            public_trees: PublicTrees::default(),
        };
        let follower = Follower::start(engine.clone(), directory, memory, settings);
        let node = Node::start_outside(
            engine,
            NodeConfig::default(),
            Layers::default(),
            follower.clone(),
        );
        let replica = Replica {
            node: node.expect("only a layer can refuse"),
            follower,
        };
        if let Err(state) = replica.first_copy(options.patience).await {
            replica.close().await?;
            return Err(ReplicaError::Unreachable(state));
        }
        Ok(replica)
    }

    /// Waits while the first copy advances. Fails with the replica's state.
    async fn first_copy(&self, patience: Duration) -> Result<(), String> {
        loop {
            let before = self.follower.progress();
            if tokio::time::timeout(patience, self.follower.was_current())
                .await
                .is_ok()
            {
                return Ok(());
            }
            let now = self.follower.progress();
            if now.received_bytes == before.received_bytes
                && now.seedings == before.seedings
                && !now.is_seeding
            {
                return Err(now.state);
            }
        }
    }

    /// The state that the replica has now, whatever its [age](Self::age). It never waits.
    #[must_use]
    pub fn snapshot(&self) -> Snapshot {
        self.node.engine().read().into()
    }

    /// A later snapshot has every commit that is older than this. It is about half a second at most
    /// while all is well, and `None` if the replica has not been current since it was opened.
    #[must_use]
    pub fn age(&self) -> Option<Duration> {
        self.status().age_micros.map(Duration::from_micros)
    }

    /// A state with every commit that is older than `max_age`. The cluster is asked only if the
    /// [age](Self::age) is not below that. With zero, the read is linearizable.
    ///
    /// # Errors
    /// [`ReplicaError::Behind`], after 5 s at most.
    pub async fn snapshot_within(&self, max_age: Duration) -> Result<Snapshot, ReplicaError> {
        self.node.ensure_age(max_age).await.map_err(behind)?;
        Ok(self.snapshot())
    }

    /// A state with this transaction, such as one that the program has just committed through a
    /// client. Timeline 0 stands for any.
    ///
    /// # Errors
    /// [`ReplicaError::Behind`] after 5 s, or if a promotion or a restore has lost the transaction.
    pub async fn snapshot_with(
        &self,
        txn_id: u64,
        timeline: u64,
    ) -> Result<Snapshot, ReplicaError> {
        let (snapshot, _) = self
            .node
            .read_at_least(Consistency::Local, SeenTxn { txn_id, timeline })
            .await
            .map_err(behind)?;
        Ok(snapshot.into())
    }

    /// Waits for a state with a later transaction than `txn_id`, however long that takes.
    ///
    /// # Errors
    /// [`ReplicaError::Stopped`].
    pub async fn snapshot_after(&self, txn_id: u64) -> Result<Snapshot, ReplicaError> {
        let mut applied = self.node.applied();
        let mut leadership = self.node.leadership();
        tokio::select! {
            _ = applied.wait_for(|_| self.node.engine().applied().txn_id.0 > txn_id) => Ok(self.snapshot()),
            _ = leadership.wait_for(|now| matches!(now, Leadership::Stopped { .. })) => Err(ReplicaError::Stopped(self.status().state)),
        }
    }

    /// Its parent, its lag and its state in words.
    #[must_use]
    pub fn status(&self) -> ReplicaStatus {
        self.follower.status()
    }

    /// Stops following and writes a checkpoint. The directory is unlocked once all snapshots are
    /// dropped too. Dropping the replica instead is safe, but the next opening takes longer.
    ///
    /// # Errors
    /// [`ReplicaError::Stopped`] if the checkpoint fails.
    pub async fn close(self) -> Result<(), ReplicaError> {
        let closed = self.node.shutdown(false).await;
        closed.map_err(|error| ReplicaError::Stopped(error.to_string()))
    }
}

impl Drop for Replica {
    fn drop(&mut self) {
        self.follower.abort();
    }
}

/// What the directory remembers. Fails unless it is empty or a plain replica's.
fn memory_of(directory: &Directory) -> Result<Memory, ReplicaError> {
    if !directory.disk.exists(&directory.path)? {
        return Ok(Memory::default());
    }
    let names = directory.disk.list_dir(&directory.path)?;
    let is_harmless = |name: &String| {
        *name == format!("{ROLE_FILE}.new") || calamus_disk::belongs_to_file_system(name)
    };
    match directory.role()? {
        Some(Role::Replica(memory)) if !memory.is_standby && memory.delay_seconds == 0 => {
            Ok(memory)
        }
        None if names.iter().all(is_harmless) => Ok(Memory::default()),
        _ => Err(ReplicaError::Invalid(format!(
            "{} is neither empty nor the directory of a plain replica; choose another",
            directory.path.display()
        ))),
    }
}

async fn open_engine(
    directory: Directory,
    dialer: &Dialer,
    options: ReplicaOptions,
) -> Result<Engine, ReplicaError> {
    if !Engine::exists(&*directory.disk, &directory.path)? {
        let ids = links::identify(dialer, &options.sources, options.patience)
            .await
            .map_err(ReplicaError::Unreachable)?;
        let memory = Memory {
            database: dialer.database().map(str::to_owned),
            ..Memory::default()
        };
        let create =
            move || directory.create_replica(ids, [&options.name, "", ""], memory, options.engine);
        return Ok(blocking(create).await?);
    }
    let (engine, _) =
        blocking(move || Engine::open(directory.disk, &directory.path, options.engine)).await?;
    let own = engine.identity().cluster_id;
    links::check_sources(dialer, &options.sources, own)
        .await
        .map_err(ReplicaError::Invalid)?;
    Ok(engine)
}
