//! The state of one copy, and the next job for it.

use std::sync::{Arc, Weak};
use std::time::Duration;

use calamus_engine::replica::{Engine, NodeIdentity};
use calamus_replication::error::TxnError;
use calamus_replication::groups::ConsensusGroup;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::Instant;

use super::brake::Brake;
use super::folder::{Folder, Note};
use super::outsider::Outsider;
use crate::access::Roster;
use crate::catalog::{CopyReport, Entry, EntryRules, Stage, State, copy_state};
use crate::database::Database;
use crate::port::Stack;

/// A copy stays open this long after the last keep-open request has ended. So the news of a last
/// call reaches the other nodes before they close.
pub(super) const GRACE: Duration = Duration::from_millis(1500);

pub(super) struct LocalCopy {
    pub id: String,
    pub folder: Folder,
    pub group: ConsensusGroup,
    /// Only the copy's task changes it.
    pub phase: watch::Sender<Phase>,
    pub facts: Mutex<Facts>,
    pub brake: Brake,
}

/// What a request finds.
#[derive(Clone)]
pub(super) enum Phase {
    Closed,
    Opening,
    Open(Arc<Open>),
    /// It takes no more calls, but still writes its files.
    Closing,
    /// Its last job has failed, and will be repeated.
    Failed(TxnError),
}

impl Phase {
    pub fn has_opened_or_failed(&self) -> bool {
        matches!(self, Phase::Open(_) | Phase::Failed(_))
    }
}

/// A copy that takes calls.
pub(super) struct Open {
    pub database: Arc<Database>,
    /// The way of requests from the node's own port, and from the addresses for etcd.
    pub own: Stack,
    pub foreign: Stack,
    pub since: Instant,
    pub incarnation: u64,
    /// Whether it has caught up with a leader.
    pub is_ready: watch::Sender<bool>,
    /// Each call of a client holds a clone until its answer ends.
    pub calls: Arc<()>,
}

impl Open {
    fn progress(&self) -> (String, u64) {
        let status = self.database.node.status();
        let last_index = status.last_log.map_or(0, |last| last.index);
        if status.state == copy_state::READY && !*self.is_ready.borrow() {
            return ("catching up".to_owned(), last_index);
        }
        (status.state, last_index)
    }
}

/// What this node knows about the files of a copy.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) enum Files {
    #[default]
    Unknown,
    Present,
    /// There are none, or the catalog does not list their raft id.
    Unlisted,
    Damaged(String),
    /// They lag too far, and the disk cannot hold a seed beside them.
    Outdated(String),
    /// They lack something that this copy has promised to another.
    RolledBack(String),
}

impl Files {
    /// Why the files cannot serve, if they need a refill.
    pub fn defect(&self) -> Option<String> {
        match self {
            Files::Damaged(why) | Files::Outdated(why) | Files::RolledBack(why) => {
                Some(why.clone())
            }
            Files::Unknown | Files::Present | Files::Unlisted => None,
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Job {
    Inspect,
    Prepare,
    Run,
    ReadRoster,
    ConfirmDrop,
    Delete,
    Measure,
    Follow,
    TakeOver,
    /// Deletes the stand-by copy of a deleted database.
    Forget,
}

#[derive(Default)]
pub(super) struct Facts {
    pub has_task: bool,
    pub files: Files,
    pub note: Note,
    pub outsider: Outsider,
    /// The job withdraws it before it closes the engine, so that a cancelled pass does not count.
    pub engine_to_scrub: Weak<Engine>,
    /// Until when this node needs the database, and until when any node does.
    needed_here_until: Option<Instant>,
    needed_anywhere_until: Option<Instant>,
    /// The job that has failed, and when it is repeated.
    pub retry: Option<(Job, Instant)>,
    pub failures: u32,
    /// When this node last opened it for work of its own, and the entry of that time.
    pub last_visit: Option<(Instant, Arc<Entry>)>,
    /// The visits in a row after which its members were still not in order.
    pub futile_visits: u32,
    /// Its users, until its next job begins.
    pub roster: Option<Arc<Roster>>,
    /// Whether a call waits for them.
    pub needs_roster: bool,
}

impl Facts {
    /// Records this node's keep-open request. Returns whether it had none.
    pub fn keep_open(&mut self, time: Duration) -> bool {
        let now = Instant::now();
        let is_new = self.needed_here_until <= Some(now);
        self.needed_here_until = self.needed_here_until.max(Some(now + time));
        self.needed_anywhere_until = self.needed_anywhere_until.max(self.needed_here_until);
        is_new
    }

    /// Records another node's request. It is never passed on, or the requests would renew each
    /// other.
    pub fn hear_keep_open(&mut self, time: Duration) {
        self.needed_anywhere_until = self.needed_anywhere_until.max(Some(Instant::now() + time));
    }

    /// What is left of this node's keep-open request.
    pub fn own_keep_open(&self, now: Instant) -> Option<Duration> {
        self.needed_here_until?.checked_duration_since(now)
    }

    /// The time until the copy closes; zero if it should be closed.
    pub fn time_left(&self) -> Duration {
        let Some(until) = self.needed_anywhere_until else {
            return Duration::ZERO;
        };
        (until + GRACE).saturating_duration_since(Instant::now())
    }

    /// What the node `this` must do next to follow `entry`.
    pub fn next_job(&self, entry: &Entry, this: &NodeIdentity) -> Option<Job> {
        let outside = self.outsider_job(entry, &this.name);
        if outside.is_some() || self.outsider.is_on_standby {
            return outside;
        }
        let holder = entry.holder(&this.name)?;
        if entry.state() == State::Deleting {
            return Some(Job::Delete);
        }
        let is_dropped = matches!(entry.state(), State::Dropping | State::Dropped);
        if holder.stage() == Stage::Removed {
            // A dropped database cannot show that it works without this copy.
            return (!is_dropped).then_some(Job::Delete);
        }
        if is_dropped && holder.confirmed_drops < entry.drops {
            return Some(Job::ConfirmDrop);
        }
        if self.files == Files::Unknown {
            return Some(Job::Inspect);
        }
        if !matches!(entry.state(), State::Creating | State::Ready) {
            return None;
        }

        let can_run = holder.raft_id != 0 && self.files == Files::Present;
        if can_run {
            if !self.time_left().is_zero() {
                return Some(Job::Run);
            }
            if self.needs_roster && self.roster.is_none() {
                return Some(Job::ReadRoster);
            }
            return None;
        }
        let has_turn = entry.founding.is_some() || entry.holders[0].node == this.name;
        // A leaving copy is not replaced. But its files may only have met an outdated catalog.
        let is_needed = holder.stage() == Stage::Wanted || holder.raft_id != 0;
        (has_turn && is_needed).then_some(Job::Prepare)
    }
}

impl LocalCopy {
    pub fn new(id: &str, folder: Folder, group: ConsensusGroup) -> LocalCopy {
        LocalCopy {
            id: id.to_owned(),
            folder,
            group,
            phase: watch::Sender::new(Phase::Closed),
            facts: Mutex::default(),
            brake: Brake::default(),
        }
    }

    pub fn open(&self) -> Option<Arc<Open>> {
        match &*self.phase.borrow() {
            Phase::Open(open) => Some(open.clone()),
            _ => None,
        }
    }

    /// Whether any node needs the database open.
    pub fn is_kept_open(&self) -> bool {
        self.facts.lock().time_left() > GRACE
    }

    pub fn has_failed(&self) -> bool {
        matches!(*self.phase.borrow(), Phase::Failed(_))
    }

    pub fn leads(&self) -> bool {
        self.open().is_some_and(|open| open.database.node.leads())
    }

    /// Waits until the phase is as `is_final` wants it, but at most for `limit`, and returns it.
    pub async fn phase_within(&self, limit: Duration, is_final: fn(&Phase) -> bool) -> Phase {
        if !is_final(&self.phase.borrow()) {
            let mut phases = self.phase.subscribe();
            let _ = tokio::time::timeout(limit, phases.wait_for(is_final)).await;
        }
        self.phase.borrow().clone()
    }

    /// Remembers the state of the backups, for the time in which the copy is closed.
    pub fn note_backups(&self, database: &Database) {
        let reports = database.reports().iter();
        let backups = reports
            .flat_map(|report| report.backups(database))
            .collect();
        self.facts.lock().note.backups = backups;
    }

    /// The state for operators, and the index of the last entry if the copy is open.
    fn progress(&self, phase: &Phase) -> (String, u64) {
        let has_files = self.facts.lock().files == Files::Present;
        let state = match phase {
            Phase::Open(open) => return open.progress(),
            Phase::Opening => copy_state::OPENING,
            Phase::Failed(_) => "failed",
            Phase::Closing | Phase::Closed if has_files => copy_state::CLOSED,
            Phase::Closing | Phase::Closed => copy_state::NO_FILES,
        };
        (state.to_owned(), 0)
    }

    /// Notes whether the database checks its callers, once `open` has caught up.
    pub fn note_access_control(&self, open: &Open) {
        if !*open.is_ready.borrow() {
            return;
        }
        let access = &open.database.access;
        if access.allows_plain() {
            self.facts.lock().note.access_control = Some(false);
        } else if let Ok(policy) = access.policy() {
            self.facts.lock().note.access_control = Some(access.is_on(&policy));
        }
    }

    /// Says only whether the copy is open or has failed. Unlike [`Self::report`], it reads no page.
    pub fn brief_report(&self) -> CopyReport {
        self.brief_report_in(&self.phase.borrow())
    }

    fn brief_report_in(&self, phase: &Phase) -> CopyReport {
        let mut report = CopyReport {
            id: self.id.clone(),
            ..CopyReport::default()
        };
        match phase {
            Phase::Failed(error) => report.problem.clone_from(&error.message),
            Phase::Open(_) | Phase::Opening | Phase::Closing => report.is_open = true,
            Phase::Closed => {}
        }
        report
    }

    pub fn report(&self) -> CopyReport {
        let phase = self.phase.borrow().clone();
        let mut report = self.brief_report_in(&phase);
        (report.state, report.last_index) = self.progress(&phase);
        if let Phase::Open(open) = phase {
            self.note_access_control(&open);
            report.leads = open.database.node.leads();
            report.bytes = open.database.node.used_bytes();
        } else {
            report.bytes = self.facts.lock().note.bytes;
        }
        report.access_control = self.facts.lock().note.access_control;
        report
    }
}
