//! Stops a follower whose leader lacks entries that the follower has applied.
//!
//! Raft rules that out, if disks keep what they have synced. A disk that reports a sync too early
//! loses acknowledged entries in a power cut. If a quorum loses them, it elects a leader without
//! them, while another node has applied them.
//!
//! openraft does not compare entries up to its commit index. It would acknowledge the leader's
//! entries without storing them, and this node would go on serving data that the cluster no longer
//! has. So the service compares first.
//!
//! # Why a sound cluster never stops here
//!
//! This node has applied only entries that were committed in its own term or before. A leader of
//! that term or a later one has all of them. The applied position is read before the term, so this
//! also holds while both advance. A leader of an earlier term may differ, and openraft rejects it
//! for its vote.

use calamus_disk::ids::{LogId, Term};
use calamus_engine::replica::Engine;
use tonic::Status;

use super::core::Core;

/// Compares the `log_ids` of a message from the leader of `term`, which are in log order, with the
/// applied entries.
///
/// # Errors
/// `DATA_LOSS` if one differs. The consensus is then stopped.
pub(crate) fn check(
    engine: &Engine,
    core: &Core,
    term: Term,
    log_ids: impl Iterator<Item = LogId>,
) -> Result<(), Status> {
    let Some(applied) = *core.applied.borrow() else {
        return Ok(());
    };
    // The journal does not know a purged entry, but no applied entry has a later term than the
    // last.
    let differs = |theirs: &LogId| {
        theirs.term > applied.term
            || engine
                .log_id(theirs.index)
                .is_some_and(|own| own != *theirs)
    };
    let Some(theirs) = log_ids
        .take_while(|theirs| theirs.index <= applied.index)
        .find(differs)
    else {
        return Ok(());
    };
    let has_later_vote = engine.vote().is_some_and(|vote| vote.term > term);
    if has_later_vote || term < applied.term {
        return Ok(());
    }
    let why = format!(
        "the cluster has lost acknowledged writes: the leader of term {term} has the entry \
         {theirs}, where this node has applied another one, and all up to {applied}. The disks of \
         a quorum have reported syncs that they had not done, or its directories were put back to \
         an earlier state. Check the write caches of those disks. Keep a copy of this node's \
         directory, which has the lost writes; then empty it, and let the node join again"
    );
    let refusal = Status::data_loss(why.clone());
    let core = core.clone();
    // Set at once, so that this node neither reads nor votes as a member in between.
    core.stop.set(&why);
    tokio::spawn(async move { core.shutdown(&why).await });
    Err(refusal)
}
