//! What the simulation replaces in a node. No flag reaches these.

use std::fmt;
use std::panic::{RefUnwindSafe, UnwindSafe};
use std::sync::Arc;

use calamus_disk::Disk;
use calamus_engine::EngineOptions;
use calamus_replication::NodeConfig;
use tokio::sync::Notify;

/// Changes the options that the flags have given the engine.
pub type AdjustEngine = Arc<dyn Fn(&mut EngineOptions) + Send + Sync>;

/// The same for the consensus of a database.
pub type AdjustConsensus = Arc<dyn Fn(&mut NodeConfig) + Send + Sync>;

/// What a node has just done with its copy of a database.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum CopyStep {
    DirectoryMade,
    Listed,
    Bootstrapped,
    Begun,
    MemberAdded,
    MemberRemoved,
    Settled,
    FilesOpened,
    Opened,
    Closing,
    Stopped,
    Closed,
    DropRecorded,
    DropConfirmed,
    Deleted,
    /// Only a promotion leads here, so it is not in [`Self::ALL`].
    TakenOver,
}

impl CopyStep {
    pub const ALL: [CopyStep; 15] = [
        CopyStep::DirectoryMade,
        CopyStep::Listed,
        CopyStep::Bootstrapped,
        CopyStep::Begun,
        CopyStep::MemberAdded,
        CopyStep::MemberRemoved,
        CopyStep::Settled,
        CopyStep::FilesOpened,
        CopyStep::Opened,
        CopyStep::Closing,
        CopyStep::Stopped,
        CopyStep::Closed,
        CopyStep::DropRecorded,
        CopyStep::DropConfirmed,
        CopyStep::Deleted,
    ];
}

/// The default replaces nothing.
#[derive(Clone, Default)]
pub struct Overrides {
    /// The disk of the node's directory.
    pub disk: Option<Arc<dyn Disk>>,
    /// The disk of the backup targets that are directories. A reload does not keep it.
    pub backup_disk: Option<Arc<dyn Disk>>,
    /// Can set sizes far below those that the flags allow.
    pub adjust_engine: Option<AdjustEngine>,
    /// Can set the limits of batches and sessions, which have no flags.
    pub adjust_consensus: Option<AdjustConsensus>,
    /// Stops this node as SIGUSR1 would. A signal would reach all nodes of the process.
    pub stop: Arc<Notify>,
    /// Is called after each step, and may crash the node.
    pub on_step: Option<Arc<dyn Fn(CopyStep) + Send + Sync>>,
}

// The released command line contains the configuration, and is unwind-safe. A node does not
// continue after a panic of its host.
impl UnwindSafe for Overrides {}
impl RefUnwindSafe for Overrides {}

impl fmt::Debug for Overrides {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Overrides").finish_non_exhaustive()
    }
}
