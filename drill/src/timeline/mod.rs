//! Records when the responses, faults and role changes of a drill happened.
//!
//! Times are microseconds since the start of the timeline, on the monotonic clock of this process.
//! The gaps in a verdict and the plots in a report are computed from the timeline.

mod gaps;
mod roles;

use std::time::{Duration, Instant};

use calamus_harness::{Result, Wait};
use parking_lot::Mutex;
use serde::Serialize;

pub use gaps::{Gap, gaps};
pub use roles::{ReportedRole, RoleChange};

#[doc(hidden)]
#[deprecated(note = "use `CallKind` and `ReportedRole`")]
pub use self::{CallKind as Call, ReportedRole as Seen};

/// Whether a call writes or reads.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum CallKind {
    /// The call can change data.
    Write,
    /// The call only reads.
    Read,
}

/// How a call ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Ending {
    /// The call succeeded.
    Done,
    /// The call certainly had no effect.
    Refused,
    /// The call may or may not have had an effect.
    Unknown,
}

/// A completed call.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub struct Answer {
    /// When the call ended.
    pub at_us: u64,
    /// The latency, including retries.
    pub took_us: u64,
    /// Whether the call was a write or a read.
    pub call: CallKind,
    /// How the call ended.
    pub ending: Ending,
}

/// The meaning of a [`Mark`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum MarkKind {
    /// A fault was injected.
    Fault,
    /// The fault was removed.
    Repair,
    /// All replicas have recovered.
    Whole,
    /// Any other event.
    Note,
}

/// An action or observation of the drill.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Mark {
    /// When it happened.
    pub at_us: u64,
    /// The kind of event.
    pub kind: MarkKind,
    /// A description for people.
    pub what: String,
}

/// The events of a running drill. All its tasks record into one timeline.
#[derive(Debug)]
pub struct Timeline {
    began: Instant,
    answers: Mutex<Vec<Answer>>,
    marks: Mutex<Vec<Mark>>,
    roles: Mutex<Vec<RoleChange>>,
}

/// A copy of a [`Timeline`]'s events.
#[derive(Clone, Debug, Default, Serialize)]
pub struct Recorded {
    /// The duration of the drill.
    pub length_us: u64,
    /// The calls, ordered by their end.
    pub answers: Vec<Answer>,
    /// The marks, in time order.
    pub marks: Vec<Mark>,
    /// The role changes, in time order.
    pub roles: Vec<RoleChange>,
}

impl Default for Timeline {
    fn default() -> Timeline {
        Timeline {
            began: Instant::now(),
            answers: Mutex::default(),
            marks: Mutex::default(),
            roles: Mutex::default(),
        }
    }
}

impl Timeline {
    /// Microseconds since the start.
    pub fn now_us(&self) -> u64 {
        u64::try_from(self.began.elapsed().as_micros()).unwrap_or(u64::MAX)
    }

    /// Records that a call which began at `began_us` has just ended.
    pub fn answered(&self, call: CallKind, ending: Ending, began_us: u64) {
        let at_us = self.now_us();
        self.answers.lock().push(Answer {
            at_us,
            took_us: at_us.saturating_sub(began_us),
            call,
            ending,
        });
    }

    /// Records an event and returns its time.
    pub fn mark(&self, kind: MarkKind, what: impl Into<String>) -> u64 {
        let mut marks = self.marks.lock();
        let at_us = self.now_us();
        marks.push(Mark {
            at_us,
            kind,
            what: what.into(),
        });
        at_us
    }

    /// Records a node's role if it has changed.
    pub fn saw(&self, node: &str, seen: ReportedRole) {
        let mut roles = self.roles.lock();
        let last = roles
            .iter()
            .rev()
            .find(|change| change.node == node)
            .map(|change| change.seen);
        if last != Some(seen) {
            roles.push(RoleChange {
                at_us: self.now_us(),
                node: node.to_owned(),
                seen,
            });
        }
    }

    /// The latest role of each node, ordered by name.
    pub fn roles_now(&self) -> Vec<(String, ReportedRole)> {
        let mut now = std::collections::BTreeMap::new();
        for change in &*self.roles.lock() {
            now.insert(change.node.clone(), change.seen);
        }
        now.into_iter().collect()
    }

    /// Summarizes the calls that have ended since `since_us`.
    pub fn so_far(&self, since_us: u64) -> SoFar {
        let answers = self.answers.lock();
        let recent = answers
            .iter()
            .rev()
            .take_while(|answer| answer.at_us >= since_us);
        let mut so_far = SoFar::default();
        for answer in recent {
            match (answer.ending, answer.call) {
                (Ending::Done, CallKind::Write) => so_far.writes += 1,
                (Ending::Done, CallKind::Read) => so_far.reads += 1,
                (Ending::Refused, _) => so_far.refused += 1,
                (Ending::Unknown, _) => so_far.unknown += 1,
            }
            so_far.slowest_us = so_far.slowest_us.max(answer.took_us);
        }
        drop(answers);
        so_far.last_mark = self.marks.lock().last().cloned();
        so_far
    }

    /// Whether any write that began at or after `since_us` has been acknowledged.
    pub fn wrote_since(&self, since_us: u64) -> bool {
        let answers = self.answers.lock();
        let mut recent = answers
            .iter()
            .rev()
            .take_while(|answer| answer.at_us >= since_us);
        recent.any(|answer| {
            let is_acknowledged = answer.call == CallKind::Write && answer.ending == Ending::Done;
            is_acknowledged && answer.at_us - answer.took_us >= since_us
        })
    }

    /// Waits at most `limit` for [`Timeline::wrote_since`].
    pub(crate) async fn wait_for_write(&self, since_us: u64, limit: Duration) -> Result<()> {
        let wait = Wait::until("a write is acknowledged")
            .at_most(limit)
            .every_ms(2);
        while !self.wrote_since(since_us) {
            wait.pause().await?;
        }
        Ok(())
    }

    /// Returns a copy of all events so far.
    pub fn recorded(&self) -> Recorded {
        let mut answers = self.answers.lock().clone();
        answers.sort_by_key(|answer| answer.at_us);
        Recorded {
            length_us: self.now_us(),
            answers,
            marks: self.marks.lock().clone(),
            roles: self.roles.lock().clone(),
        }
    }
}

/// A summary of recent calls, for the live view.
#[derive(Clone, Debug, Default)]
pub struct SoFar {
    /// Acknowledged writes.
    pub writes: u64,
    /// Successful reads.
    pub reads: u64,
    /// Calls that certainly had no effect.
    pub refused: u64,
    /// Calls with an unknown outcome.
    pub unknown: u64,
    /// The highest latency.
    pub slowest_us: u64,
    /// The last mark.
    pub last_mark: Option<Mark>,
}
