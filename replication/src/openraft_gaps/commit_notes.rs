//! Delays append requests that only announce a new commit index (*commit notes*).
//!
//! Under load, the next request with entries follows within a fraction of a millisecond and carries
//! the commit index too. A separate note wakes every follower twice per entry, and adds about 50 us
//! to a single client's 570 us. The note is therefore held briefly, and dropped if another request
//! arrives.
//!
//! Dropping it is safe. openraft credits a response to all requests up to its log id, and the later
//! request does not end earlier. Only reads on the follower wait for the note, so a read index
//! request releases it at once ([`CommitNotes::wanted`]).

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use calamus_disk::ids::RaftId;
use futures::StreamExt;
use futures::stream::FusedStream;
use openraft::raft::AppendEntriesRequest;
use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::types::TypeConfig;

/// How long a note is held. This is the resolution of the runtime's timer.
const HOLD: Duration = Duration::from_millis(1);

/// One signal per peer, which releases a held note.
#[derive(Clone, Default)]
pub struct CommitNotes(Arc<Mutex<HashMap<RaftId, Arc<Notify>>>>);

impl CommitNotes {
    pub(crate) fn of(&self, peer: RaftId) -> Arc<Notify> {
        Arc::clone(self.0.lock().entry(peer).or_default())
    }

    /// Releases the held note, because the peer waits for the commit index.
    pub(crate) fn wanted(&self, peer: RaftId) {
        self.of(peer).notify_one();
    }
}

/// Returns the next request to send. `input` must be fused, because it may end while a note is
/// held.
pub(crate) async fn next_request<S>(
    input: &mut S,
    wanted: &Notify,
) -> Option<AppendEntriesRequest<TypeConfig>>
where
    S: FusedStream<Item = AppendEntriesRequest<TypeConfig>> + Unpin,
{
    let mut request = input.next().await?;
    if !request.entries.is_empty() {
        return Some(request);
    }
    let hold = tokio::time::sleep(HOLD);
    tokio::pin!(hold);
    while request.entries.is_empty() {
        tokio::select! {
            biased;
            next = input.next() => match next {
                Some(next) => request = next,
                None => break,
            },
            () = wanted.notified() => break,
            () = &mut hold => break,
        }
    }
    Some(request)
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

    #[tokio::test]
    async fn a_note_is_held_until_entries_a_timeout_or_a_read() {
        let (sender, mut input) = mpsc::unbounded();
        let notes = CommitNotes::default();
        let wanted = notes.of(RaftId(1));
        let send = |entries, commit| {
            sender
                .unbounded_send(append_request(entries, commit))
                .expect("open")
        };

        send(0, 5);
        let begun = tokio::time::Instant::now();
        let alone = next_request(&mut input, &wanted).await.expect("open");
        assert_eq!((alone.entries.len(), begun.elapsed() >= HOLD), (0, true));

        send(0, 6);
        send(0, 7);
        send(1, 7);
        send(1, 8);
        for commit in [7, 8] {
            let request = next_request(&mut input, &wanted)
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
            next_request(&mut input, &wanted).now_or_never().is_none(),
            "another peer asked"
        );
        send(0, 10);
        notes.wanted(RaftId(1));
        let released = next_request(&mut input, &wanted)
            .now_or_never()
            .expect("at once")
            .expect("open");
        assert_eq!(released.leader_commit.map(|at| at.index()), Some(10));

        send(0, 11);
        drop(sender);
        let last = next_request(&mut input, &wanted)
            .await
            .expect("the held note is sent");
        assert_eq!(last.leader_commit.map(|at| at.index()), Some(11));
        assert!(next_request(&mut input, &wanted).await.is_none());
    }
}
