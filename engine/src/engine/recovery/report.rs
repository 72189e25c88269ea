//! What recovery reports to the caller that opens a directory.

use std::time::Duration;

use super::decide::Decision;
use crate::store::slots::SlotDamage;

/// The result of recovery.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct RecoveryReport {
    /// The action that recovery chose.
    #[doc(hidden)]
    pub decision: Decision,
    /// Frames replayed after the checkpoint.
    pub replayed_frames: u64,
    /// Bytes of an incomplete group that were truncated from the end of the journal.
    pub cut_bytes: u64,
    /// Damaged slots of `node.meta` and `vote` that were restored from the other slot.
    pub mended_slots: Vec<SlotDamage>,
    /// How long opening took.
    pub took: Duration,
}
