//! Delays append requests that only announce a new commit index (*commit notes*).
//!
//! Under load, the next request with entries follows within a fraction of a millisecond and carries
//! the commit index too. A separate note wakes every follower twice per entry, and adds about 50 us
//! to a single client's 570 us. The note is therefore held briefly, and dropped if another request
//! arrives.
//!
//! Building a note costs as much as building a request with entries. So if openraft's stream wakes
//! while the log has no new entries, the hold begins without a poll of that stream. It still waits
//! for entries, and wakes the task again when they come. Each hold ends with a poll, so anything else
//! that it has to report is late by one hold at most.
//!
//! A writer is *busy* if its pause after a commit is short, or at most a few times as long as that
//! commit. Its next note is held for a multiple of that pause, so only the last entry of a burst waits
//! for the timer. The limit of that hold rises with a long heartbeat interval, which an operator
//! chooses for slow nodes or links. No writer would count as busy there otherwise.
//!
//! On a saturated node, the next entries take much longer to arrive, and the notes would saturate it
//! further. Its timers run out late, so it holds a note for a multiple of that lateness.
//!
//! Dropping it is safe. openraft credits a response to all requests up to its log id, and the later
//! request does not end earlier. Reads and watches on the follower wait for the note. A read
//! index request releases it at once ([`CommitNotes::wanted`]).

use std::collections::HashMap;
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use calamus_disk::ids::RaftId;
use futures::stream::FusedStream;
use futures::{FutureExt, StreamExt, pending, poll};
use openraft::raft::AppendEntriesRequest;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::{Instant, Sleep, sleep};

use crate::types::TypeConfig;

/// How long a note is held. This is the resolution of the runtime's timer.
const HOLD: Duration = Duration::from_millis(1);
/// The same for a busy writer: so many of its pauses, within these bounds.
const BUSY_HOLD_PAUSES: u32 = 4;
const SHORTEST_BUSY_HOLD: Duration = Duration::from_millis(4);
const LONGEST_BUSY_HOLD: Duration = Duration::from_millis(16);
/// The heartbeat interval divided by this replaces the upper bound, if it is longer.
const HOLDS_IN_A_HEARTBEAT: u32 = 20;
/// A busy writer pauses for less than so many commits. On a fast disk, the answer and the next
/// request take longer than the commit itself.
const BUSY_PAUSE_COMMITS: u32 = 3;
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
    pub(crate) fn holder(&self, peer: RaftId, heartbeat_interval: Duration) -> Holder {
        let longest_busy_hold = LONGEST_BUSY_HOLD.max(heartbeat_interval / HOLDS_IN_A_HEARTBEAT);
        Holder {
            wanted: self.of(peer),
            timer: Box::pin(sleep(HOLD)),
            hold: HOLD,
            longest_busy_hold,
            last_lateness: Duration::ZERO,
            next_index: 0,
            sent_entries_at: Instant::now(),
            paused_at: None,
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
    longest_busy_hold: Duration,
    /// How late the timer was when it last ran out.
    last_lateness: Duration,
    /// The log index after the last request that was taken from openraft.
    next_index: u64,
    sent_entries_at: Instant,
    /// When the first hold after the last entries began.
    paused_at: Option<Instant>,
}

impl Holder {
    /// Returns the next request to send. `input` must be fused, because it may end while a note is
    /// held. `log_end` returns the index after the last entry of the log.
    pub(crate) async fn next_request<S>(
        &mut self,
        input: &mut S,
        log_end: impl Fn() -> u64,
    ) -> Option<AppendEntriesRequest<TypeConfig>>
    where
        S: FusedStream<Item = AppendEntriesRequest<TypeConfig>> + Unpin,
    {
        let mut note = None;
        let mut was_held = false;
        loop {
            while let Poll::Ready(next) = poll!(input.next()) {
                let Some(request) = next else { return note };
                let first_index = request.prev_log_id.map_or(0, |id| id.index() + 1);
                self.next_index = first_index + request.entries.len() as u64;
                if !request.entries.is_empty() {
                    self.end_pause();
                    return Some(request);
                }
                note = Some(request);
            }
            if note.is_none() {
                // `input` wakes this task.
                pending!();
            } else if was_held {
                self.hold = HOLD;
                return note;
            }
            if log_end() <= self.next_index {
                self.wait_for_entries(&log_end).await;
            }
            was_held = true;
        }
    }

    /// Waits until the log has new entries, the peer wants the note, or the hold is over.
    async fn wait_for_entries(&mut self, log_end: impl Fn() -> u64) {
        let began = Instant::now();
        self.paused_at.get_or_insert(began);
        self.timer.as_mut().reset(began + self.hold);
        let next_index = self.next_index;
        let mut entries = poll_fn(|_| {
            if log_end() > next_index {
                return Poll::Ready(());
            }
            Poll::Pending
        });
        let mut is_extended = false;
        loop {
            tokio::select! {
                biased;
                () = &mut entries => break,
                () = self.wanted.notified() => break,
                () = &mut self.timer => {
                    if is_extended || !self.extend_if_saturated() {
                        return;
                    }
                    is_extended = true;
                }
            }
        }
        // This takes the task's waker from the running timer, whose end would begin another hold.
        let _ = self.timer.as_mut().now_or_never();
    }

    /// Chooses the next hold when entries are sent.
    fn end_pause(&mut self) {
        let now = Instant::now();
        let sent_at = std::mem::replace(&mut self.sent_entries_at, now);
        let Some(paused_at) = self.paused_at.take() else {
            return;
        };
        let commit_time = paused_at - sent_at;
        let pause = now - paused_at;
        let longest_hold = self.longest_busy_hold;
        let longest_pause = (commit_time * BUSY_PAUSE_COMMITS).clamp(HOLD, longest_hold / 2);
        let is_busy = pause < longest_pause;
        self.hold = if is_busy {
            (pause * BUSY_HOLD_PAUSES).clamp(SHORTEST_BUSY_HOLD, longest_hold)
        } else {
            HOLD
        };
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

    use std::cell::Cell;

    use futures::channel::mpsc;
    use openraft::entry::RaftEntry as _;
    use openraft::vote::RaftVote as _;

    use super::*;
    use crate::options::GROUP_TIME_FACTOR;
    use crate::types::{CommittedLeaderId, Entry, EntryBody, LeaderId, RaftLogId, RaftVote};

    const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(100);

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
        let mut holder = CommitNotes::default().holder(RaftId(1), HEARTBEAT_INTERVAL);
        let mut extensions_ms = Vec::new();
        for lateness_ms in [0, 3, 3, 50, 1, 50] {
            sender.unbounded_send(append_request(0, 5)).expect("open");
            let mut held = std::pin::pin!(holder.next_request(&mut input, || 0));
            assert!(held.as_mut().now_or_never().is_none());
            tokio::time::advance(HOLD + Duration::from_millis(lateness_ms)).await;
            let polled_at = Instant::now();
            held.await.expect("open");
            extensions_ms.push(polled_at.elapsed().as_millis());
        }
        assert_eq!(extensions_ms, [0, 0, 48, 100, 0, 0]);
    }

    #[tokio::test(start_paused = true)]
    async fn a_note_is_not_taken_during_its_hold_which_follows_a_busy_writer() {
        let writes = [(0, 0, 4), (1, 3, 1), (1, 2, 8), (30, 7, 16), (30, 9, 1)];
        assert_holds(HEARTBEAT_INTERVAL, &writes).await;
        assert_holds(HEARTBEAT_INTERVAL * GROUP_TIME_FACTOR, &writes).await;
    }

    #[tokio::test(start_paused = true)]
    async fn a_long_heartbeat_interval_lets_a_slow_writer_count_as_busy() {
        let writes = [(30, 9, 36), (30, 24, 50), (30, 25, 1), (2, 9, 1)];
        assert_holds(Duration::from_secs(1), &writes).await;
    }

    /// Each write has the time of its commit, the pause after that, and the expected hold.
    async fn assert_holds(heartbeat: Duration, commit_pause_and_hold_ms: &[(u64, u64, u64)]) {
        let ms = Duration::from_millis;
        let (sender, input) = mpsc::unbounded();
        let taken = Cell::new(0);
        let mut input = input.inspect(|_| taken.set(taken.get() + 1));
        let log_end = Cell::new(0);
        let mut holder = CommitNotes::default().holder(RaftId(1), heartbeat);
        for (index, &(commit_ms, pause_ms, hold_ms)) in (0..).zip(commit_pause_and_hold_ms) {
            let mut next = Box::pin(holder.next_request(&mut input, || log_end.get()));
            assert!(poll!(&mut next).is_pending());
            tokio::time::advance(ms(commit_ms)).await;
            sender
                .unbounded_send(append_request(0, index))
                .expect("open");
            assert!(poll!(&mut next).is_pending());
            assert_eq!(taken.get(), 2 * index);

            tokio::time::advance(ms(pause_ms)).await;
            sender
                .unbounded_send(append_request(1, index))
                .expect("open");
            log_end.set(index + 2);
            let request = next.now_or_never().expect("at once").expect("open");
            assert_eq!((request.entries.len(), holder.hold), (1, ms(hold_ms)));
        }
    }

    #[tokio::test]
    async fn a_note_is_held_until_entries_a_timeout_or_a_read() {
        let (sender, mut input) = mpsc::unbounded();
        let notes = CommitNotes::default();
        let mut holder = notes.holder(RaftId(1), HEARTBEAT_INTERVAL);
        let send = |entries, commit| {
            sender
                .unbounded_send(append_request(entries, commit))
                .expect("open")
        };

        send(0, 5);
        let begun = tokio::time::Instant::now();
        let alone = holder.next_request(&mut input, || 0).await.expect("open");
        assert_eq!((alone.entries.len(), begun.elapsed() >= HOLD), (0, true));

        send(0, 6);
        send(0, 7);
        send(1, 7);
        send(1, 8);
        for commit in [7, 8] {
            let request = holder
                .next_request(&mut input, || 0)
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
            holder
                .next_request(&mut input, || 0)
                .now_or_never()
                .is_none(),
            "another peer asked"
        );
        send(0, 10);
        notes.wanted(RaftId(1));
        let released = holder
            .next_request(&mut input, || 0)
            .now_or_never()
            .expect("at once")
            .expect("open");
        assert_eq!(released.leader_commit.map(|at| at.index()), Some(10));

        send(0, 11);
        drop(sender);
        let last = holder
            .next_request(&mut input, || 0)
            .await
            .expect("the held note is sent");
        assert_eq!(last.leader_commit.map(|at| at.index()), Some(11));
        assert!(holder.next_request(&mut input, || 0).await.is_none());
    }
}
