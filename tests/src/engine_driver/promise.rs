//! Tracks what a node has acknowledged, which limits the states that a power cut may leave.

use std::path::Path;
use std::sync::Arc;

use calamus_disk::Disk;
use calamus_disk::ids::LogIndex;
use calamus_engine::EngineOptions;
use calamus_engine::offline::verify::check_pages;
use calamus_engine::replica::{Engine, Vote};

use super::{Failure, failed, wrong};
use crate::oracle::{Entry, State, common, state_at};

/// One permitted result of a power cut.
#[derive(Clone)]
pub struct PermittedLog {
    /// The longest permitted log, from index 0.
    pub log: Vec<Arc<Entry>>,
    /// The number of acknowledged entries, which must survive.
    pub at_least: usize,
    /// The number of entries in the last finished checkpoint.
    pub checkpointed: usize,
    /// The minimum number of entries that recovery must apply.
    pub applied: usize,
}

/// All permitted results of a power cut. The set widens before an operation, and narrows when it is
/// acknowledged.
#[derive(Clone)]
pub struct Promise {
    /// Whether the database must exist.
    pub created: bool,
    /// The log must match one of these.
    pub permitted: Vec<PermittedLog>,
    /// The vote must be one of these.
    pub votes: Vec<Option<Vote>>,
    /// The committed entries. Recovery must not apply any other.
    pub committed_log: Vec<Arc<Entry>>,
    /// The number of entries that may be purged.
    pub purged: usize,
    /// The node's latest activity. It only names steps, and is not part of the promise.
    pub activity: &'static str,
}

impl Promise {
    /// The promise of a node whose database does not exist yet.
    #[must_use]
    pub fn empty() -> Self {
        let permitted = PermittedLog {
            log: Vec::new(),
            at_least: 0,
            checkpointed: 0,
            applied: 0,
        };
        Self {
            created: false,
            permitted: vec![permitted],
            votes: vec![None],
            committed_log: Vec::new(),
            purged: 0,
            activity: "create",
        }
    }

    /// Equal promises have equal hashes. Length and last chain value identify a log.
    #[must_use]
    pub fn hash(&self) -> u128 {
        let log = |log: &[Arc<Entry>]| (log.len(), log.last().map(|entry| entry.frame.chain()));
        let permitted: Vec<_> = self
            .permitted
            .iter()
            .map(|permitted| {
                (
                    log(&permitted.log),
                    permitted.at_least,
                    permitted.checkpointed,
                    permitted.applied,
                )
            })
            .collect();
        let all = (
            self.created,
            permitted,
            &self.votes,
            log(&self.committed_log),
            self.purged,
        );
        xxhash_rust::xxh3::xxh3_128(format!("{all:?}").as_bytes())
    }

    /// Records that an append or a truncation was acknowledged.
    pub fn log_is(&mut self, log: Vec<Arc<Entry>>) {
        let last = self.permitted.last().expect("never empty");
        let at_least = log.len();
        let checkpointed = last.checkpointed;
        let applied = last.applied;
        self.permitted = vec![PermittedLog {
            log,
            at_least,
            checkpointed,
            applied,
        }];
    }

    /// Records the start of an append or a truncation that leads to `log`.
    pub fn log_becomes(&mut self, log: &[Arc<Entry>]) {
        let last = self.permitted.last().expect("never empty").clone();
        let shorter = last.log.len().min(log.len());
        let log = if log.len() > last.log.len() {
            log.to_vec()
        } else {
            last.log
        };
        self.permitted = vec![PermittedLog {
            log,
            at_least: last.at_least.min(shorter),
            ..last
        }];
    }
}

/// A node after recovery.
pub struct Reopened {
    /// The open engine.
    pub engine: Engine,
    /// Its whole log, the purged beginning included.
    pub log: Vec<Arc<Entry>>,
    /// The number of applied entries.
    pub applied: usize,
}

fn count(index: Option<LogIndex>) -> usize {
    index.map_or(0, |index| usize::try_from(index.0).expect("small") + 1)
}

/// Opens a crashed directory, and checks it against the promise.
pub fn open_checked(
    disk: &Arc<dyn Disk>,
    directory: &Path,
    options: EngineOptions,
    promise: &Promise,
) -> Result<Reopened, Failure> {
    let (engine, report) =
        Engine::open(disk.clone(), directory, options).map_err(failed("open"))?;
    let state = engine.log_state();
    let last = count(state.last.map(|last| last.index));
    let first = count(state.last_purged.map(|purged| purged.index));
    if first > promise.purged {
        return Err(wrong(format!(
            "the journal starts with entry {first}, and {} may be purged",
            promise.purged
        )));
    }
    let mut frames = Vec::new();
    while first + frames.len() < last {
        let from = LogIndex((first + frames.len()) as u64);
        frames.extend(
            engine
                .read_frames(from, LogIndex(last as u64), 1 << 20)
                .map_err(failed("read frames"))?,
        );
    }
    let fits = |permitted: &&PermittedLog| {
        permitted.log.len() >= last
            && last >= permitted.at_least
            && frames
                .iter()
                .zip(&permitted.log[first..])
                .all(|(frame, entry)| *frame == entry.frame)
            && (first < last
                || first == 0
                || state.last == Some(permitted.log[first - 1].frame.log_id()))
    };
    let Some(permitted) = promise.permitted.iter().find(fits) else {
        let bounds: Vec<_> = promise
            .permitted
            .iter()
            .map(|permitted| (permitted.at_least, permitted.log.len()))
            .collect();
        return Err(wrong(format!(
            "the journal holds entries {first} to {last}; acknowledged and requested: {bounds:?}"
        )));
    };
    if !promise.votes.contains(&engine.vote()) {
        return Err(wrong(format!(
            "the vote is {:?} and not one of {:?}",
            engine.vote(),
            promise.votes
        )));
    }
    let log = permitted.log[..last].to_vec();
    let applied = count(engine.applied().log_id.map(|log_id| log_id.index));
    let committed = common(&promise.committed_log, &log);
    if applied < permitted.applied || applied > committed {
        let least = permitted.applied;
        return Err(wrong(format!(
            "recovery applied {applied} entries, not {least} to {committed}; {report:?}"
        )));
    }
    let checkpointed = count(engine.checkpointed().log_id.map(|log_id| log_id.index));
    if checkpointed < permitted.checkpointed || checkpointed > applied {
        let promised = permitted.checkpointed;
        return Err(wrong(format!(
            "the checkpoint is at {checkpointed}, not from {promised} to {applied}"
        )));
    }
    check_state(&engine, &log, applied)
        .map_err(|failure| failure.context(&format!("after recovery ({report:?})")))?;
    Ok(Reopened {
        engine,
        log,
        applied,
    })
}

/// Compares an engine's applied state and contents with the model, and runs the whole-file check.
pub fn check_state(engine: &Engine, log: &[Arc<Entry>], applied: usize) -> Result<(), Failure> {
    let expected: Arc<State> = state_at(log, applied);
    let found = engine.applied();
    let last = applied.checked_sub(1).map(|last| &log[last].frame);
    if found.log_id != last.map(|frame| frame.log_id())
        || last.is_some_and(|frame| frame.chain() != found.chain)
    {
        return Err(wrong(format!(
            "applied is {:?}, not {:?}",
            found.log_id,
            last.map(|frame| frame.log_id())
        )));
    }
    if (found.txn_id, &found.membership) != (expected.txn_id, &expected.membership) {
        return Err(wrong(format!(
            "the state is {found:?} at entry {applied}, not txn {}",
            expected.txn_id
        )));
    }
    let read = engine.read();
    expected
        .compare(&read)
        .map_err(|what| wrong(format!("at entry {applied}: {what}")))?;
    let report = check_pages(&read, &mut |_| {}).map_err(failed("check"))?;
    if !report.is_clean() {
        return Err(wrong(format!(
            "the whole-file check at entry {applied} found {:?}",
            report.problems
        )));
    }
    if report.digest != found.digest {
        return Err(wrong(format!(
            "the pages' digest is {}, and the state's {}",
            report.digest, found.digest
        )));
    }
    Ok(())
}
