//! Why a watch ends.

use calamus_proto::v1::Member;

use crate::model::outcome::Failure;
use crate::model::position::Position;

/// Why a watch cannot continue. After [`WatchError::Unavailable`], calling it again resumes at the
/// same position.
#[derive(Clone, Debug, PartialEq, thiserror::Error)]
#[non_exhaustive]
pub enum WatchError {
    /// Every reachable node has purged the transactions after the position from its journal.
    #[error(
        "the changes after {position} are no longer held by {}; the oldest available change \
         follows txn {}{}; begin from a scan, and continue the watch from its read point",
        asked.join(", "),
        oldest.txn_id,
        unasked_text(unasked)
    )]
    NotHeld {
        /// The position of the watch.
        position: Position,
        /// The oldest position from which any of those nodes can serve a watch.
        oldest: Box<Position>,
        /// The addresses of those nodes.
        asked: Vec<String>,
        /// The names and addresses of unreachable members, which may still have the transactions.
        unasked: Vec<(String, String)>,
    },
    /// The position belongs to another timeline or database.
    #[error(
        "the position {position} belongs to another timeline than the cluster's, which is \
         {database_id}/{timeline}{}",
        forked_text(position, *forked_at_txn)
    )]
    OtherTimeline {
        /// The position of the watch.
        position: Position,
        /// The cluster's database.
        database_id: String,
        /// The cluster's timeline.
        timeline: u64,
        /// The last transaction common to both timelines; `None` if the cluster's does not descend
        /// from the position's.
        forked_at_txn: Option<u64>,
    },
    /// A node repeated, reordered or skipped a transaction.
    #[error(
        "node {node} broke the order of the watch at {position}: {what}; this is a defect: report \
         it"
    )]
    OutOfOrder {
        /// The position of the watch.
        position: Position,
        /// The node's address.
        node: String,
        /// The unexpected message.
        what: String,
    },
    /// The node rejected the request permanently.
    #[error("{0}")]
    Refused(Failure),
    /// No node could serve the watch within the deadline.
    #[error("no node can be watched now: {0}")]
    Unavailable(Failure),
}

fn unasked_text(unasked: &[(String, String)]) -> String {
    if unasked.is_empty() {
        return String::new();
    }
    let names: Vec<String> = unasked
        .iter()
        .map(|(name, address)| format!("{name} ({address})"))
        .collect();
    format!(
        "; these nodes were not asked and may still have them: {}",
        names.join(", ")
    )
}

fn forked_text(position: &Position, forked: Option<u64>) -> String {
    match forked {
        Some(txn_id) if position.txn_id <= txn_id => format!(
            "; it was forked at txn {txn_id} and includes everything seen so far: check the \
             transactions in between, then continue after txn {txn_id}"
        ),
        Some(txn_id) => format!(
            "; it was forked at txn {txn_id} and lacks the later changes; begin from a scan"
        ),
        None => "; begin from a scan".to_owned(),
    }
}

/// The nodes that have reported the position as purged since the last stream began. The watch tries
/// all others first.
#[derive(Default)]
pub(super) struct NotHeldBy {
    /// Their addresses.
    pub(super) asked: Vec<String>,
    oldest: Option<Position>,
    members: Vec<Member>,
}

impl NotHeldBy {
    /// Records a node's report: its oldest position, and the members that may have more.
    pub(super) fn note(&mut self, address: String, oldest: Position, members: Vec<Member>) {
        if !self.asked.contains(&address) {
            self.asked.push(address);
        }
        let is_older = self
            .oldest
            .as_ref()
            .is_none_or(|before| oldest.txn_id < before.txn_id);
        if is_older {
            self.oldest = Some(oldest);
        }
        self.members = members;
    }

    /// The combined error; `None` if no node has reported.
    pub(super) fn error(&self, position: Position) -> Option<WatchError> {
        let unasked = self
            .members
            .iter()
            .filter(|member| !self.asked.contains(&member.address));
        Some(WatchError::NotHeld {
            position,
            oldest: Box::new(self.oldest.clone()?),
            asked: self.asked.clone(),
            unasked: unasked
                .map(|member| (member.name.clone(), member.address.clone()))
                .collect(),
        })
    }
}
