//! The names and paths of earlier releases.
//!
//! The compiler does not yet warn about deprecated re-exports. Type aliases would warn, but they
//! would break tuple constructors and imports of enum variants.

#[deprecated(note = "use `engine`")]
pub use crate::engine::{recovery, scrub};
#[deprecated(note = "use `offline::verify`")]
pub use crate::offline::verify::{CheckReport, Problem, ProblemKind, Progress};
#[deprecated(note = "use `offline`")]
pub use crate::offline::{
    self as care, DirectoryReport, Finding, FindingKind, Lost, SalvageError, SalvageReport,
    Salvaged, check_directory, salvage, verify,
};
#[deprecated(note = "use `replica`")]
pub use crate::replica::{
    Applied, AppliedState, ApplyError, BLOCK_BYTES, BatchId, CHAIN_START, CheckpointReport,
    ClusterId, Damage, DamageCounts, DamagedPart, DatabaseId, Digest, DirectoryDamage, DiskFile,
    DiskFull, Done, Engine, EngineStatus, FileMap, Footprint, FoundBy, Frame, FrameError,
    FrameHeader, FrameKind, Generation, JournalMode, JournalOptions, JournalPosition, JournalTail,
    LogId, LogIndex, LogState, MAX_PAYLOAD_BYTES, NodeIdentity, OpenMode, OperationKind,
    OperationView, PageDiff, PageNumber, Payload, Pin, PinError, PinInfo, Published, RaftId,
    ReaderInfo, Record, RecordError, RecordHeader, RecoveryReport, RepairError, ScrubReport,
    ScrubStatus, Shortage, SlotDamage, Space, SpaceLevel, SpaceOptions, Staged, StagedState,
    TailCloser, TailError, TailNext, Term, Timeline, ValueAt, Vote, feed, seed,
};
#[deprecated(note = "use `store`")]
pub use crate::store::{damage, slots, versions};
#[deprecated(note = "use `tree`")]
pub use crate::tree::{Chunks, Keys, Range, ValueChunk, ValuesCursor, alloc, btree, page};
#[deprecated(note = "use `txn`")]
pub use crate::txn::{BatchPages, Reserved, TreeView, WriteCursor};
#[deprecated(note = "use the crate `calamus-disk`")]
pub use calamus_disk::{self as env, error, ids};

#[doc(hidden)]
pub mod checkpoint {
    #[deprecated(note = "use `store::meta`")]
    pub use crate::store::meta::{self, NodeMeta};
}
