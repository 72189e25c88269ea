//! Which node could prove that an image is outdated, and the rule for an image that was put back.
//!
//! The evidence comes from the nodes' progress and disks, and not from their records of promises.

use std::collections::BTreeMap;

use calamus_disk::ids::{LogId, LogIndex, RaftId};
use calamus_host::failure::Failure;
use calamus_replication::Node;
use parking_lot::Mutex;

use super::image::{Image, PUT_BACK, stored_vote};
use crate::cluster::{Member, cluster, directory};
use crate::kernel::ProcessId;
use crate::trace::{self, require};

/// What makes the manual promise that a rollback is detected.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Evidence {
    /// A running peer has led, and has received a later acknowledgement.
    Acknowledgement,
    /// The stored vote of a peer is for a later candidacy.
    Vote,
    /// The node's own process has closed the copy in a later state.
    Closing,
}

/// What one process knows about one database.
#[derive(Clone, Default)]
pub(super) struct Knowledge {
    process: Option<ProcessId>,
    pub members: usize,
    applied: Option<LogId>,
    /// The last entry of a term of its own that each peer has acknowledged, by name.
    acknowledged: BTreeMap<String, LogId>,
}

static KNOWLEDGE: Mutex<BTreeMap<RaftId, Knowledge>> = Mutex::new(BTreeMap::new());

/// The acknowledgement that the image that was put back contradicts, if that is the evidence.
struct Promise {
    entry: Option<LogId>,
    /// Whether the node has had a ceiling that reaches the entry.
    is_kept_by_ceiling: bool,
}

static PROMISE: Mutex<Promise> = Mutex::new(Promise {
    entry: None,
    is_kept_by_ceiling: false,
});

/// What the running process of an image's node has reported about its database.
pub(super) fn knowledge_of(image: &Image) -> Option<Knowledge> {
    let process = image.member.state().process;
    let known = KNOWLEDGE.lock().get(&image.raft_id).cloned()?;
    (known.process == process).then_some(known)
}

impl Evidence {
    /// Whether the node of `witness` has this evidence against the image `old` now.
    pub fn exists(self, old: &Image, witness: &Image) -> bool {
        let is_own = old.raft_id == witness.raft_id;
        let known = knowledge_of(witness).unwrap_or_default();
        match self {
            Evidence::Acknowledgement => {
                let entry = known.acknowledged.get(&old.member.name);
                entry.is_some_and(|entry| entry.term >= old.term && Some(*entry) > old.last)
            }
            Evidence::Vote => {
                let vote = stored_vote(witness.member, &witness.folder);
                !is_own
                    && vote
                        .is_some_and(|vote| vote.node == Some(old.raft_id) && vote.term > old.term)
            }
            Evidence::Closing => is_own && known.applied > old.last && old.is_closed(),
        }
    }

    /// Records this evidence, before the image `old` is put back.
    pub(super) fn record(self, old: &Image, witness: &Image) {
        let mut entry = None;
        if self == Evidence::Acknowledgement {
            let known = knowledge_of(witness).unwrap_or_default();
            entry = known.acknowledged.get(&old.member.name).copied();
        }
        *PROMISE.lock() = Promise {
            entry,
            is_kept_by_ceiling: false,
        };
    }
}

/// A step of the probe, in each running database.
pub fn report(member: &Member, node: &Node) {
    if !cluster().plan.rolls_back {
        return;
    }
    check_takes_no_part(member, node);

    let engine = node.engine();
    let raft_id = engine.identity().raft_id;
    let mut latest = Knowledge {
        process: None,
        members: node.members().len(),
        applied: engine.applied().log_id.min(engine.log_state().durable),
        acknowledged: acknowledgements(node),
    };
    latest.process = member.state().process;
    let mut all = KNOWLEDGE.lock();
    if let Some(earlier) = all.remove(&raft_id)
        && earlier.process == latest.process
    {
        for (name, entry) in earlier.acknowledged {
            latest.acknowledged.entry(name).or_insert(entry);
        }
    }
    all.insert(raft_id, latest);
}

fn acknowledgements(node: &Node) -> BTreeMap<String, LogId> {
    let mut entries = BTreeMap::new();
    let leads = node.leadership().borrow().leading();
    let Some((term, last)) = leads.zip(node.engine().log_state().last) else {
        return entries;
    };
    let lags = node.peer_lags();
    // A peer may have got the entries up to here from a seeding, without acknowledging any.
    let checkpointed = node.status().checkpointed.map(|position| position.index);
    for lag in lags {
        let index = last.index.0.saturating_sub(lag.entries);
        if lag.answers
            && Some(index) > checkpointed
            && let Some(entry) = node.engine().log_id(LogIndex(index))
            && entry.term == term
        {
            entries.insert(lag.name, entry);
        }
    }
    entries
}

fn put_back_on(member: &Member) -> Option<Image> {
    let image = PUT_BACK.lock().clone()?;
    (image.member.name == member.name).then_some(image)
}

/// No copy opens from files that were put back, and `default` takes no vote or entry into them.
/// The exception is an image with an uncertain end, whose ceiling keeps the promise.
fn check_takes_no_part(member: &Member, node: &Node) {
    let Some(image) = put_back_on(member) else {
        return;
    };
    let engine = node.engine();
    if !image.is_of_machine() && engine.identity().raft_id != image.raft_id {
        return;
    }
    let is_own = engine.identity().raft_id == image.raft_id;
    let mut promise = PROMISE.lock();
    if is_own && promise.entry.is_some() && engine.log_ceiling() >= promise.entry {
        promise.is_kept_by_ceiling = true;
    }
    let is_kept_by_ceiling = promise.is_kept_by_ceiling;
    drop(promise);

    let (_, folder) = engine.location();
    let has_voted = engine.vote().is_some_and(|vote| vote.term > image.term);
    let takes_part = folder != directory() || has_voted || engine.log_state().last > image.last;
    if takes_part && is_own && is_kept_by_ceiling {
        trace::count("rollbacks that a node has taken for an uncertain end", 1);
        *PUT_BACK.lock() = None;
        return;
    }
    require!(
        !takes_part,
        "{} takes part with {}, which was rolled back",
        member.name,
        folder.display()
    );
}

/// Whether `failure` is the refusal of a disk that was indeed put back.
pub fn explains(member: &Member, failure: &Failure) -> bool {
    let is_put_back = put_back_on(member).is_some_and(|image| image.is_of_machine());
    is_put_back && failure.why.contains("put back to an earlier state")
}
