//! The API for programs that embed a node, or parts of one. It names each item, so that the crates
//! behind it are free to change all others.

/// Backup targets, runs and schedules.
pub mod backup {
    /// Converts the engine's types to protocol messages.
    pub mod describe {
        pub use calamus_host::backups::describe::{
            backup, catalog, done, log_id, newest, progress, stage,
        };
    }

    /// The errors of backup requests.
    pub mod error {
        pub use calamus_host::backups::error::RunError;
    }

    /// The backup store for S3-compatible buckets.
    pub mod object {
        #[doc(hidden)]
        #[deprecated(note = "use `RetryPolicy`")]
        pub use calamus_host::backups::object::RetryPolicy as Patience;
        pub use calamus_host::backups::object::{
            BucketStore, PIECE_BYTES, PIECES_UNDER_WAY, RetryPolicy,
        };
    }

    /// Backup locations, and their names in a node's configuration.
    pub mod targets {
        #[doc(hidden)]
        #[deprecated(note = "use `BackupLocation`")]
        pub use calamus_host::backups::location::BackupLocation as PlaceUrl;
        pub use calamus_host::backups::location::BackupLocation;
        pub use calamus_host::backups::targets::Targets;
    }

    pub use feature_backup::{runs, schedule};

    #[doc(hidden)]
    #[deprecated(note = "use `runs` and `targets`")]
    pub use self::{runs as work, targets as place};
}

/// The configuration of a node.
pub mod config {
    pub use calamus_host::config::{DEFAULT_LOG, Endpoint, JoinAs, NodeConfig};
    pub use calamus_host::names::{MAX_NODE_NAME_BYTES, node_name};

    /// Fault injection, for tests and drills.
    pub mod faults {
        pub use calamus_host::config::faults::{
            FaultGate, from_environment, kv_is_shut, raft_id_is_kept, split_percent,
        };
    }

    /// The backup targets of a configuration file.
    pub mod file {
        pub use calamus_host::backups::settings::{
            BackupSettings, ScheduleSettings, TargetSettings,
        };
        pub use calamus_host::config::file::Settings;
    }
}

/// A cluster of child processes on one machine: `calamus dev`.
pub mod dev {
    pub use calamus_commands::dev::{DEFAULT_FIRST_PORT, DevOptions, run};
}

/// Exit codes, and errors for people.
pub mod failure {
    pub use calamus_host::failure::{Exit, Failure};
}

/// Single calls to nodes, without TLS.
pub mod peer {
    use std::time::Duration;

    use calamus_host::peer::Peers;
    pub use calamus_host::peer::{FORWARDED_METADATA, innermost, mark_forwarded, may_pass};
    use calamus_proto::v1::cluster_client::ClusterClient;
    use calamus_proto::v1::{
        AddRequest, AddResponse, FreezeRequest, FreezeResponse, SeedFromRequest, SeedFromResponse,
        StatusResponse,
    };
    use tonic::Status;
    use tonic::transport::Channel;

    /// Announces a node's changed address.
    pub mod address {
        pub use calamus_host::peer::address::keep_known;
    }

    /// Connects to the `Cluster` service at `address` (HOST:PORT).
    pub async fn connect(
        address: &str,
        within: Duration,
    ) -> Result<ClusterClient<Channel>, Status> {
        Peers::default().connect(address, within).await
    }

    /// Opens a channel to the node at `address` (HOST:PORT).
    pub async fn channel(address: &str, within: Duration) -> Result<Channel, Status> {
        Peers::default().channel(address, within).await
    }

    /// Fetches the status of the node at `address`, and with `all_nodes` that of every member it
    /// knows.
    pub async fn status(
        address: &str,
        all_nodes: bool,
        limit: Duration,
    ) -> Result<StatusResponse, Status> {
        Peers::default().status(address, all_nodes, limit).await
    }

    /// Adds a node to the cluster of the node at `address`.
    pub async fn add(
        address: &str,
        request: AddRequest,
        limit: Duration,
    ) -> Result<AddResponse, Status> {
        Peers::default().add(address, request, limit).await
    }

    /// Stops or resumes the admission of transactions on the node at `address`.
    pub async fn freeze(
        address: &str,
        request: FreezeRequest,
        limit: Duration,
    ) -> Result<FreezeResponse, Status> {
        Peers::default().freeze(address, request, limit).await
    }

    /// Sets the preferred seeding source of the node at `address`.
    pub async fn seed_from(
        address: &str,
        request: SeedFromRequest,
        limit: Duration,
    ) -> Result<SeedFromResponse, Status> {
        Peers::default().seed_from(address, request, limit).await
    }
}

/// The process of a node.
pub mod process {
    /// Ties a process to the life of its parent.
    pub mod parent {
        pub use calamus_host::process::parent::{VARIABLE, tie};
    }
}

/// The preferred source for seeding a node.
pub mod seeding {
    pub use calamus_host::config::PreferredSource;
    pub use calamus_host::seeding::SeedPreference;

    #[doc(hidden)]
    #[deprecated(note = "use `PreferredSource` and `SeedPreference`")]
    pub use self::{PreferredSource as SeedWish, SeedPreference as Wishes};
}

/// A whole node: `calamus serve`.
pub mod serve {
    use calamus_host::config::faults::FaultGate;
    use calamus_host::config::{NodeConfig, ServeConfig};
    use calamus_host::failure::Failure;
    pub use calamus_host::startup::PID_FILE;

    use crate::FEATURES;

    /// Runs a node until it receives a shutdown signal.
    pub fn run(config: &NodeConfig, gate: FaultGate) -> Result<(), Failure> {
        let config = ServeConfig::new(config, &FEATURES.serve_flags());
        calamus_host::serve::run(config, FEATURES, gate)
    }
}

/// The gRPC services of a node, for a program that has a server of its own.
pub mod services {
    use std::sync::Arc;

    use calamus_host::access::Access;
    use calamus_host::backups::targets::Targets;
    use calamus_host::config::ServeConfig;
    use calamus_host::database::Database;
    use calamus_host::feature::{Assembled, calls_of, console_of};
    pub use calamus_host::port::health::Health;
    use calamus_host::seeding::SeedPreference;
    use calamus_replication::Node;
    use feature_backup::runs::Runs;
    use tonic::service::Routes;

    use crate::FEATURES;

    /// Converts errors to gRPC statuses.
    pub mod status {
        pub use calamus_host::status::{of_node_error, of_run_error, of_txn_error, with_detail};
    }

    /// Builds the services of `node`, and the handle that sets their health. Health starts as
    /// NOT_SERVING. The services admit every caller: TLS and access control belong to
    /// `calamus serve`, as do the features that need a layer.
    pub async fn routes(
        node: &Node,
        targets: Targets,
        runs: Runs,
        seeding: SeedPreference,
    ) -> Result<(Routes, Health), tonic_reflection::server::Error> {
        let features = vec![
            feature_backup::feature_with(runs),
            feature_cluster::feature(),
            feature_kv::feature(),
            feature_monitor::feature(),
            feature_users::feature(),
            feature_watch::feature(),
        ];
        let config = ServeConfig::defaults(&FEATURES.serve_flags());
        let calls = calls_of(&features);
        let console = console_of(&features);
        let database = Database::new(
            Arc::default(),
            Access::plain(node),
            config,
            targets.fixed(),
            seeding,
            calls,
            console,
        );
        let assembled = Assembled::start(&database, features).await;
        let assembled = assembled.map_err(|failure| {
            tonic_reflection::server::Error::InvalidFileDescriptorSet(failure.to_string())
        })?;
        Ok((assembled.routes, assembled.health))
    }
}

/// Opening or creating a node's directory, and joining a cluster.
pub mod startup {
    use std::sync::Arc;

    use calamus_disk::Disk;
    use calamus_host::config::{NodeConfig, ServeConfig};
    use calamus_host::failure::Failure;
    pub use calamus_host::startup::Opened;

    use crate::FEATURES;

    #[doc(hidden)]
    #[allow(deprecated)]
    pub use crate::compat::place;

    /// The flags of a first start, kept until the node is a member.
    pub mod first_start {
        pub use calamus_host::startup::first_start::{FILE, FirstStart, How};
    }

    /// Tells a directory from its copy.
    pub mod home {
        pub use calamus_host::startup::home::{FILE, Home, check, remember};
    }

    /// Joins a cluster, without TLS.
    pub mod join {
        use std::time::Duration;

        use calamus_host::failure::Failure;
        use calamus_host::peer::Peers;
        use calamus_host::startup::join;
        pub use calamus_host::startup::join::{Joined, check_name};
        use calamus_proto::v1::AddRequest;

        /// Asks the node at `host` for the ids and the members of its cluster.
        pub async fn ask(host: &str, timeout: Duration) -> Result<Joined, Failure> {
            join::ask(&Peers::default(), host, timeout).await
        }

        /// Asks the cluster at `host` to add a node, until it does or refuses for good.
        pub async fn become_member(host: &str, request: AddRequest) -> Result<(), Failure> {
            join::become_member(&Peers::default(), host, request).await
        }
    }

    /// Binds a node's own port.
    pub mod listen {
        pub use calamus_host::startup::listen::{Listening, bind};
    }

    /// The small files of a node's directory.
    pub mod small_file {
        use std::path::Path;

        use calamus_engine::{Disk, StorageError, small_file};

        /// Creates or replaces `DIR/name`. The file is durable on return.
        pub fn write(
            disk: &dyn Disk,
            directory: &Path,
            name: &str,
            content: &[u8],
        ) -> Result<(), StorageError> {
            small_file::write(disk, directory, name, content)
        }

        /// Reads `DIR/name`; `None` if it does not exist.
        pub fn read(
            disk: &dyn Disk,
            directory: &Path,
            name: &str,
        ) -> Result<Option<Vec<u8>>, StorageError> {
            small_file::read(disk, directory, name)
        }

        /// Removes `DIR/name` if it exists. The removal is durable on return.
        pub fn remove(disk: &dyn Disk, directory: &Path, name: &str) -> Result<(), StorageError> {
            small_file::remove(disk, directory, name)
        }
    }

    /// Opens or creates the directory that `config` names.
    pub async fn open(config: &NodeConfig, disk: Arc<dyn Disk>) -> Result<Opened, Failure> {
        let config = ServeConfig::new(config, &FEATURES.serve_flags());
        for feature in FEATURES.create() {
            feature.check(&config)?;
        }
        calamus_host::startup::open(&config, disk).await
    }
}

/// Streams of committed changes.
pub mod watch {
    pub use feature_watch::{WatchStream, Watches};
}
