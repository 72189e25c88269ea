//! What a consensus layer needs from the engine.
//!
//! The consensus layer drives an [`Engine`]. It seals batches into records ([`Staged`]), appends
//! them as [`Frame`]s, and applies the frames once they are committed. [`seed`] copies a whole
//! database to a new node. [`feed`] and [`JournalTail`] read committed changes.

pub mod feed;
pub mod seed;

#[doc(hidden)]
#[deprecated(note = "use `SharedResources`")]
pub use crate::engine::SharedResources as Commons;
#[doc(hidden)]
pub use calamus_disk::FailPoints;
#[doc(inline)]
pub use {
    crate::engine::recovery::DirectoryDamage,
    crate::engine::scrub::{RepairError, ScrubReport, ScrubStatus},
    crate::engine::{
        CheckpointReport, Engine, EngineStatus, JournalDriver, LogState, RecoveryReport,
        SharedResources, Vote,
    },
    crate::engine::{JournalTail, Pin, PinError, PinInfo, TailCloser, TailError, TailNext},
    crate::journal::{
        CHAIN_START, Frame, FrameError, FrameHeader, FrameKind, MAX_PAYLOAD_BYTES, Payload,
    },
    crate::journal::{Done, JournalMode, JournalOptions, LogEnd},
    crate::space::{
        DiskFull, Fitted, Footprint, LEAST_ORDINARY_FRAME_BYTES, Space, SpaceLevel, SpaceOptions,
        retry::Shortage,
    },
    crate::store::damage::{Damage, DamageCounts, DamagedPart, FoundBy},
    crate::store::record::{OperationKind, OperationView, ValueAt},
    crate::store::record::{PageDiff, Record, RecordError, RecordHeader},
    crate::store::{Applied, AppliedState, ApplyError, BatchId, Published, StagedState},
    crate::store::{meta::NodeIdentity, slots::SlotDamage, versions::ReaderInfo},
    crate::txn::Staged,
    calamus_disk::ids::{ClusterId, DatabaseId, Digest, Generation, PageNumber, RaftId, Timeline},
    calamus_disk::ids::{JournalPosition, LogId, LogIndex, Term},
    calamus_disk::{BLOCK_BYTES, DiskFile, FileMap, OpenMode, RateLimiter},
};
