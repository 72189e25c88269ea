//! One copy, and the phase in which a request finds it.
//!
//! ```text
//! closed --> opening --> open --> closing --> closed
//! ```
//!
//! Any phase can change to *failed*. From there the copy opens again, or is closed after another job.

use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

use calamus_replication::error::TxnError;
use calamus_replication::groups::ConsensusGroup;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::watch;
use tokio::time::Instant;

use super::brake::Brake;
use super::folder::{Folder, Note};
use super::loan::Lender;
use super::state::{CopyState, Files, NodeKind};
use crate::catalog::{CopyReport, copy_state};
use crate::database::Database;
use crate::port::Stack;

pub(super) struct LocalCopy {
    pub id: String,
    pub folder: Folder,
    pub group: ConsensusGroup,
    phase: watch::Sender<Phase>,
    state: Mutex<CopyState>,
    /// Code that needs both locks takes that of the state first.
    pub note: Mutex<Note>,
    /// The raft id in the files when they were inspected or made; 0 if they name none. The note has
    /// it only once this release has opened the copy.
    pub inspected_raft_id: AtomicU64,
    pub brake: Brake,
    pub lender: Lender,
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

    fn may_follow(&self, earlier: &Phase) -> bool {
        match self {
            Phase::Opening => matches!(earlier, Phase::Closed | Phase::Failed(_)),
            Phase::Open(_) => matches!(earlier, Phase::Opening),
            // A copy that a drop has halted counts as failed until it closes.
            Phase::Closing => matches!(earlier, Phase::Open(_) | Phase::Closing | Phase::Failed(_)),
            Phase::Closed => !matches!(earlier, Phase::Opening | Phase::Open(_)),
            Phase::Failed(_) => true,
        }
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

impl LocalCopy {
    pub fn new(id: &str, folder: Folder, group: ConsensusGroup, node: NodeKind) -> LocalCopy {
        LocalCopy {
            id: id.to_owned(),
            folder,
            group,
            phase: watch::Sender::new(Phase::Closed),
            state: Mutex::new(CopyState::new(node)),
            note: Mutex::default(),
            inspected_raft_id: AtomicU64::new(0),
            brake: Brake::default(),
            lender: Lender::default(),
        }
    }

    pub fn state(&self) -> MutexGuard<'_, CopyState> {
        self.state.lock()
    }

    /// Only the copy's task calls this.
    ///
    /// # Panics
    ///
    /// If `phase` cannot follow the present one.
    pub fn enter(&self, phase: Phase) {
        assert!(phase.may_follow(&self.phase.borrow()));
        self.phase.send_replace(phase);
    }

    pub fn phases(&self) -> watch::Receiver<Phase> {
        self.phase.subscribe()
    }

    pub fn open(&self) -> Option<Arc<Open>> {
        match &*self.phase.borrow() {
            Phase::Open(open) => Some(open.clone()),
            _ => None,
        }
    }

    /// Whether any node needs the database open.
    pub fn is_kept_open(&self) -> bool {
        self.state().demand.is_needed()
    }

    /// Whether it is neither open, nor opening or closing.
    pub fn is_at_rest(&self) -> bool {
        matches!(*self.phase.borrow(), Phase::Closed | Phase::Failed(_))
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
            let mut phases = self.phases();
            let _ = tokio::time::timeout(limit, phases.wait_for(is_final)).await;
        }
        self.phase.borrow().clone()
    }

    /// Remembers the state of the backups, for the time in which the copy is closed.
    pub fn note_backups(&self, database: &Database) {
        self.note.lock().backups = database.backups();
    }

    /// The state for operators, and the index of the last entry if the copy is open.
    fn progress(&self, phase: &Phase) -> (String, u64) {
        let has_files = *self.state().files() == Files::Present;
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
            self.note.lock().access_control = Some(false);
        } else if let Ok(policy) = access.policy() {
            self.note.lock().access_control = Some(access.is_on(&policy));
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
            report.bytes = self.note.lock().bytes;
        }
        report.access_control = self.note.lock().access_control;
        report
    }
}
