//! Delays append requests that only announce a new commit index (*commit notes*).
//!
//! Under load, the next request with entries follows within a fraction of a millisecond and carries
//! the commit index too. A separate note wakes every follower twice per entry, and adds about 50 us
//! to a single client's 570 us. The note is therefore held briefly, and dropped if another request
//! arrives.
//!
//! On a saturated node, the next entries take much longer to arrive, and the notes would saturate it
//! further. Its timers run out late, so it holds a note for a multiple of that lateness. A slow disk
//! or a long link makes no timer late, and so delays no note.
//!
//! Dropping it is safe. openraft credits a response to all requests up to its log id, and the later
//! request does not end earlier. Reads and watches on the follower wait for the note. A read
//! index request releases it at once ([`CommitNotes::wanted`]).

use std::collections::HashMap;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use calamus_disk::ids::RaftId;
use futures::StreamExt;
use futures::stream::FusedStream;
use openraft::raft::AppendEntriesRequest;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::{Instant, Sleep, sleep};

use crate::types::TypeConfig;

/// How long a note is held. This is the resolution of the runtime's timer.
const HOLD: Duration = Duration::from_millis(1);
/// The same if entries have replaced the last note in time. The timer then rarely runs out, and
/// only the last entry of a burst waits this long.
const BUSY_HOLD: Duration = Duration::from_millis(4);
/// A timer that runs out this late has waited for the processor.
const LEAST_LATENESS: Duration = Duration::from_millis(2);
/// About so many tasks pass on an answer and the client's next write. Each waits as the timer did.
const TASKS_BETWEEN_WRITES: u32 = 16;
const LONGEST_EXTENSION: Duration = Duration::from_millis(100);

/// One signal per peer, which releases a held note.
#[derive(Clone, Default)]
pub struct CommitNotes(Arc<Mutex<HashMap<RaftId, Arc<Notify>>>>);

impl CommitNotes {
    /// The holder for a new stream to a peer.
    pub(crate) fn holder(&self, peer: RaftId) -> Holder {
        Holder {
            wanted: self.of(peer),
            timer: Box::pin(sleep(HOLD)),
            hold: HOLD,
            last_lateness: Duration::ZERO,
        }
    }

    fn of(&self, peer: RaftId) -> Arc<Notify> {
        Arc::clone(self.0.lock().entry(peer).or_default())
    }

    /// Releases the held note, because the peer waits for the commit index.
    pub(crate) fn wanted(&self, peer: RaftId) {
        self.of(peer).notify_one();
    }
}

/// Holds the notes of one append stream.
pub(crate) struct Holder {
    wanted: Arc<Notify>,
    /// It is kept between notes. A new timer costs a system call, and moving a running one does not.
    timer: Pin<Box<Sleep>>,
    /// How long the next note is held.
    hold: Duration,
    /// How late the timer was when it last ran out.
    last_lateness: Duration,
}

impl Holder {
    /// Returns the next request to send. `input` must be fused, because it may end while a note is
    /// held.
    pub(crate) async fn next_request<S>(
        &mut self,
        input: &mut S,
    ) -> Option<AppendEntriesRequest<TypeConfig>>
    where
        S: FusedStream<Item = AppendEntriesRequest<TypeConfig>> + Unpin,
    {
        let mut request = input.next().await?;
        if !request.entries.is_empty() {
            return Some(request);
        }
        let began = Instant::now();
        self.timer.as_mut().reset(began + self.hold);
        let mut is_extended = false;
        while request.entries.is_empty() {
            tokio::select! {
                biased;
                next = input.next() => match next {
                    Some(next) => request = next,
                    None => break,
                },
                () = self.wanted.notified() => break,
                () = &mut self.timer => {
                    if is_extended || !self.extend_if_saturated() {
                        break;
                    }
                    is_extended = true;
                }
            }
        }
        let is_busy = !request.entries.is_empty() && began.elapsed() < HOLD;
        self.hold = if is_busy { BUSY_HOLD } else { HOLD };
        Some(request)
    }

    /// Restarts the timer, which has run out, if it was late twice in a row. Returns whether it did.
    fn extend_if_saturated(&mut self) -> bool {
        let now = Instant::now();
        let lateness = now - self.timer.deadline();
        let before = std::mem::replace(&mut self.last_lateness, lateness);
        if lateness.min(before) < LEAST_LATENESS {
            return false;
        }
        let extension = LONGEST_EXTENSION.min(lateness * TASKS_BETWEEN_WRITES);
        self.timer.as_mut().reset(now + extension);
        true
    }
}

#[cfg(test)]
mod tests {

    use futures::FutureExt;
    use futures::channel::mpsc;
    use openraft::entry::RaftEntry as _;
    use openraft::vote::RaftVote as _;

    use super::*;
    use crate::types::{CommittedLeaderId, Entry, EntryBody, LeaderId, RaftLogId, RaftVote};

    fn append_request(entries: u64, commit: u64) -> AppendEntriesRequest<TypeConfig> {
        let log_id = |index| RaftLogId::new(CommittedLeaderId::new(1), index);
        AppendEntriesRequest {
            vote: RaftVote::from_leader_id(
                LeaderId {
                    term: 1,
                    voted_for: 1,
                },
                true,
            ),
            prev_log_id: Some(log_id(commit)),
            entries: (1..=entries)
                .map(|number| Entry::new(log_id(commit + number), EntryBody::Blank))
                .collect(),
            leader_commit: Some(log_id(commit)),
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_note_is_held_longer_only_while_the_timers_are_late() {
        let (sender, mut input) = mpsc::unbounded();
        let mut holder = CommitNotes::default().holder(RaftId(1));
        let mut extensions_ms = Vec::new();
        for lateness_ms in [0, 3, 3, 50, 1, 50] {
            sender.unbounded_send(append_request(0, 5)).expect("open");
            let mut held = std::pin::pin!(holder.next_request(&mut input));
            assert!(held.as_mut().now_or_never().is_none());
            tokio::time::advance(HOLD + Duration::from_millis(lateness_ms)).await;
            let polled_at = Instant::now();
            held.await.expect("open");
            extensions_ms.push(polled_at.elapsed().as_millis());
        }
        assert_eq!(extensions_ms, [0, 0, 48, 100, 0, 0]);
    }

    #[tokio::test]
    async fn a_note_is_held_until_entries_a_timeout_or_a_read() {
        let (sender, mut input) = mpsc::unbounded();
        let notes = CommitNotes::default();
        let mut holder = notes.holder(RaftId(1));
        let send = |entries, commit| {
            sender
                .unbounded_send(append_request(entries, commit))
                .expect("open")
        };

        send(0, 5);
        let begun = tokio::time::Instant::now();
        let alone = holder.next_request(&mut input).await.expect("open");
        assert_eq!((alone.entries.len(), begun.elapsed() >= HOLD), (0, true));

        send(0, 6);
        send(0, 7);
        send(1, 7);
        send(1, 8);
        for commit in [7, 8] {
            let request = holder
                .next_request(&mut input)
                .now_or_never()
                .expect("at once")
                .expect("open");
            assert_eq!(
                (
                    request.entries.len(),
                    request.leader_commit.map(|at| at.index())
                ),
                (1, Some(commit))
            );
        }

        send(0, 9);
        notes.wanted(RaftId(2));
        assert!(
            holder.next_request(&mut input).now_or_never().is_none(),
            "another peer asked"
        );
        send(0, 10);
        notes.wanted(RaftId(1));
        let released = holder
            .next_request(&mut input)
            .now_or_never()
            .expect("at once")
            .expect("open");
        assert_eq!(released.leader_commit.map(|at| at.index()), Some(10));

        send(0, 11);
        drop(sender);
        let last = holder
            .next_request(&mut input)
            .await
            .expect("the held note is sent");
        assert_eq!(last.leader_commit.map(|at| at.index()), Some(11));
        assert!(holder.next_request(&mut input).await.is_none());
    }
}
