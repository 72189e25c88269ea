//! Whether a parent's log continues that of a child.
//!
//! A chain value covers all entries before it, so one comparison decides. The first row applies:
//!
//! | the child's last entry | verdict |
//! | --- | --- |
//! | is of another cluster | foreign |
//! | is of a later era | not now: the parent has missed a promotion |
//! | has the parent's chain value | follow |
//! | is on a timeline from which the parent's does not descend | foreign |
//! | lies beyond a promotion that the child has missed | superseded |
//! | has another chain value | foreign |
//! | is purged on the parent | purged |
//! | lies beyond the parent's log, in an earlier term | foreign |
//! | lies beyond the parent's log | follow: the child checks each frame and beacon itself |

use calamus_engine::replica::{Engine, FrameKind, LogEnd, LogId, LogIndex, Record};
use calamus_proto::era_of;
use calamus_proto::relay::v1::refusal::Reason;
use calamus_proto::relay::v1::{self as wire, History, Refusal};
use calamus_replication::types::{plain_log_id_from_wire, plain_log_id_to_wire};
use serde::{Deserialize, Serialize};

const PARTED: &str = "it has another history";

/// Where a forced promotion has left the earlier history. The default is that of no promotion.
/// The fields are those of [`wire::Fork`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Fork {
    pub era: u64,
    pub shared_entries: u64,
    pub shared_txn: u64,
    pub kept_entries: u64,
    pub kept_term: u64,
    pub timeline: u64,
    pub last_era: u64,
}

impl From<wire::Fork> for Fork {
    fn from(fork: wire::Fork) -> Fork {
        Fork {
            era: fork.era,
            shared_entries: fork.shared_entries,
            shared_txn: fork.shared_txn,
            kept_entries: fork.kept_entries,
            kept_term: fork.kept_term,
            timeline: fork.timeline,
            last_era: fork.last_era,
        }
    }
}

/// The number of entries up to and including `last`.
pub(crate) fn entries(last: Option<LogId>) -> u64 {
    last.map_or(0, |last| last.index.0.saturating_add(1))
}

pub(crate) fn era(last: Option<LogId>) -> u64 {
    last.map_or(0, |last| era_of(last.term.0))
}

pub(crate) fn end_of(engine: &Engine) -> LogEnd {
    LogEnd {
        previous: engine.log_state().last,
        chain: engine.last_chain(),
    }
}

/// The history of a replica.
pub(crate) fn of(engine: &Engine) -> History {
    let end = end_of(engine);
    let knows_timeline = engine
        .applied()
        .log_id
        .is_some_and(|applied| era_of(applied.term.0) == era(end.previous));
    History {
        cluster_id: engine.identity().cluster_id.to_string(),
        database_id: engine.database_id().to_string(),
        last: end.previous.map(plain_log_id_to_wire),
        chain: end.chain,
        timeline: if knows_timeline {
            engine.timeline().0
        } else {
            0
        },
    }
}

/// The timeline of a promotion that `engine` has stored but not applied. Any sound record of its era
/// names it. It blocks.
pub(crate) fn stored_timeline(engine: &Engine) -> Option<u64> {
    let last = engine.log_state().last;
    let unapplied = entries(engine.applied().log_id)..entries(last);
    unapplied
        .rev()
        .map(LogIndex)
        .take_while(|index| era(engine.log_id(*index)) == era(last))
        .find_map(|index| timeline_of_record(engine, index))
}

fn timeline_of_record(engine: &Engine, index: LogIndex) -> Option<u64> {
    let frames = engine.read_frames(index, index.next(), 1).ok()?;
    let frame = frames.first()?;
    if frame.kind() != FrameKind::Record {
        return None;
    }
    let header = Record::decode_header(frame.payload().bytes()).ok()?;
    Some(header.timeline.0)
}

/// Whether the log of `engine` has a promotion that is not applied.
pub(crate) fn has_stored_promotion(engine: &Engine) -> bool {
    era(engine.applied().log_id) < era(engine.log_state().last)
}

/// The promotions that `engine` has applied, oldest first.
///
/// # Errors
/// If they cannot be read.
pub fn forks(engine: &Engine) -> Result<Vec<wire::Fork>, String> {
    let mut forks = Vec::new();
    for fork in engine.forks().map_err(|error| error.to_string())? {
        if let Some(promotion) = fork.promotion {
            forks.push(wire::Fork {
                era: era_of(promotion.term),
                shared_entries: promotion.shared_entries,
                shared_txn: promotion.shared_txn,
                kept_entries: promotion.kept_entries,
                kept_term: promotion.kept_term,
                forked_from: fork.forked_from.0,
                timeline: fork.timeline.0,
                ordered_at_micros: promotion.ordered_at_micros,
                last_era: 0,
            });
        }
    }
    let last_era = forks.last().map_or(0, |last| last.era);
    for fork in &mut forks {
        fork.last_era = last_era;
    }
    Ok(forks)
}

/// Whether the end of `log` may be on this timeline.
fn may_be_on(log: &History, timeline: u64) -> bool {
    log.timeline == 0 || log.timeline == timeline
}

/// Whether `log` may be on the timeline that `fork` has left. A node that has stored a rival's
/// promotion but not applied it names no timeline, so the era counts too.
pub(crate) fn may_precede(log: &History, fork: &wire::Fork) -> bool {
    let last = log.last.map(plain_log_id_from_wire);
    era(last) <= era_of(fork.kept_term) && may_be_on(log, fork.forked_from)
}

pub(crate) fn refusal(reason: Reason, why: impl Into<String>) -> Refusal {
    Refusal {
        reason: reason.into(),
        why: why.into(),
        ..Refusal::default()
    }
}

/// Whether a refusal of [`compare`] says that the two logs have parted at an unknown place.
pub(crate) fn has_parted(refusal: &Refusal) -> bool {
    refusal.reason() == Reason::Foreign && refusal.why.starts_with(PARTED)
}

/// Applies the table above to the applied part of the parent's log.
pub(crate) fn compare(parent: &Engine, child: &History) -> Result<(), Refusal> {
    let cluster_id = parent.identity().cluster_id.to_string();
    if child.cluster_id != cluster_id || child.database_id != parent.database_id().to_string() {
        let why = format!(
            "it belongs to cluster {cluster_id}, and this replica to cluster {:.32}",
            child.cluster_id
        );
        return Err(refusal(Reason::Foreign, why));
    }
    let snapshot = parent.read();
    let own = snapshot.view().applied.log_id;
    let timeline = snapshot.view().superblock.timeline.0;
    drop(snapshot);

    let last = child.last.map(plain_log_id_from_wire);
    if era(last) > era(own) {
        return Err(refusal(
            Reason::NotNow,
            "it has not heard of the last promotion",
        ));
    }
    let is_beyond = entries(last) > entries(own);
    let is_purged = entries(last) < entries(parent.log_state().last_purged);
    let chain = match last {
        Some(last) if !is_beyond => parent.chain_at(last.index),
        _ => None,
    };
    let differs = chain.is_some_and(|chain| chain != child.chain);
    if chain != Some(child.chain) && era(last) < era(own) {
        let forks = forks(parent).map_err(|why| refusal(Reason::NotNow, why))?;
        let fork = forks.into_iter().find(|fork| fork.era > era(last));
        if fork.is_some_and(|fork| !may_precede(child, &fork)) {
            let why = format!("{PARTED}: this replica has followed another promotion");
            return Err(refusal(Reason::Foreign, why));
        }
        if fork.is_some_and(|fork| entries(last) > fork.shared_entries) {
            let why = "a forced promotion has lost this replica's last entries";
            return Err(Refusal {
                fork,
                ..refusal(Reason::Superseded, why)
            });
        }
    }
    let has_other_timeline = own.is_some() && era(last) == era(own) && !may_be_on(child, timeline);
    if differs || has_other_timeline || (is_beyond && last < own) {
        let why = format!(
            "{PARTED}: its log differs from this replica's within the first {} entries",
            entries(last)
        );
        return Err(refusal(Reason::Foreign, why));
    }
    if is_purged {
        return Err(refusal(
            Reason::Purged,
            "it has purged this replica's next frame",
        ));
    }
    Ok(())
}

/// Refuses a copy of `source` that would take entries from `child` which it has not saved.
/// `heard_era` is the latest era of which the child has heard. Rival promotions may share an era, so
/// `saved_for` names the timeline of the one whose losses it has saved. An older release names none.
pub(crate) fn check_copy(
    source: &Engine,
    child: &History,
    heard_era: u64,
    saved_for: Option<u64>,
) -> Result<(), String> {
    if let Err(refusal) = compare(source, child) {
        let has_saved = refusal.fork.is_some_and(|fork| match saved_for {
            Some(timeline) => fork.timeline == timeline,
            None => fork.era <= heard_era,
        });
        if refusal.reason() == Reason::Purged || has_saved {
            return Ok(());
        }
        return Err(refusal.why);
    }
    // A damaged replica asks any node. If the members are lost, it may have more than all others.
    if entries(child.last.map(plain_log_id_from_wire)) > entries(source.applied().log_id) {
        return Err("it lacks this replica's last entries".to_owned());
    }
    Ok(())
}
