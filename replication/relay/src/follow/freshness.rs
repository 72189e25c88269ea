//! Proves how recent a replica's data is. Every proof begins with a quorum round on a member, whose
//! applied state after it is a *mark*. The mark has every commit before the round.
//!
//! - **A question** climbs to the member. Each node on the way answers it from a question of its
//!   own that it has sent *afterwards*. So the round begins after the read, and no clock is used.
//! - **A beacon** descends twice a second. The parent says how long after the *arrival* of one of
//!   the child's reports its mark was current. The child adds that to the time at which it *sent*
//!   the report, which was earlier. So delays only make the data seem older, and no reading of one
//!   clock is compared with another's.
//!
//! A mark counts once the replica has that entry, with the same chain value.

use std::collections::VecDeque;
use std::sync::Arc;

use boot_time::Instant;
use calamus_engine::replica::{Engine, FailPoints, LogIndex};
use calamus_proto::relay::v1::{Confirmation, Mark};
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};

/// A replica that lags keeps no more marks than this.
const MOST_PENDING: usize = 256;

/// The questions of a replica's readers and children. One at a time is on its way up.
#[derive(Default)]
pub(super) struct Questions {
    state: Mutex<State>,
    /// Notified when a question is wanted.
    pub wanted: Notify,
    answered: watch::Sender<Confirmation>,
}

#[derive(Default)]
struct State {
    /// The number of the last question that was sent.
    asked: u64,
    /// When it was sent, until it is answered.
    open_since: Option<Instant>,
    is_wanted: bool,
}

impl Questions {
    /// Returns the answer to a question that is sent after this call.
    pub async fn confirm(self: Arc<Self>) -> Option<Mark> {
        let number = {
            let mut state = self.state.lock();
            state.is_wanted = true;
            state.asked + 1
        };
        self.wanted.notify_one();
        let mut answered = self.answered.subscribe();
        let answer = answered.wait_for(|answer| answer.question >= number).await;
        answer.ok()?.mark
    }

    /// The number of the question to send now, if any.
    pub fn next(&self) -> Option<u64> {
        let mut state = self.state.lock();
        if !state.is_wanted || state.open_since.is_some() {
            return None;
        }
        state.is_wanted = false;
        state.open_since = Some(Instant::now());
        state.asked += 1;
        Some(state.asked)
    }

    /// Hands out the answer to the open question, and returns when that was sent.
    pub fn answer(&self, answer: Confirmation) -> Option<Instant> {
        let mut state = self.state.lock();
        if answer.question != state.asked {
            return None;
        }
        let sent_at = state.open_since.take()?;
        let before = self.answered.send_replace(answer);
        assert!(
            before.question < state.asked,
            "each question has one answer, and a repeated one has a new number"
        );
        Some(sent_at)
    }

    /// Asks again, for a new parent.
    pub fn repeat(&self) {
        let mut state = self.state.lock();
        state.open_since = None;
        state.is_wanted = true;
    }
}

/// Whether the log has the chain value of a mark that it has reached. A mark that is purged already
/// lies before frames that the same parent has continued.
pub(super) fn agrees(engine: &Engine, mark: &Mark) -> bool {
    let chain = engine.chain_at(LogIndex(mark.index));
    chain.is_none_or(|chain| chain == mark.chain)
        || FailPoints::from_environment().is_set("relay.no_chain_check")
}

/// The marks that the replica has not reached yet, each with the moment at which it was current.
#[derive(Default)]
pub(super) struct Marks(VecDeque<(Mark, Instant)>);

impl Marks {
    pub fn add(&mut self, mark: Mark, current_at: Instant) {
        if self.0.len() == MOST_PENDING {
            self.0.pop_back();
        }
        self.0.push_back((mark, current_at));
    }

    /// Takes the marks among the first `entries`, and returns the latest of their moments.
    ///
    /// # Errors
    /// If one belongs to another history.
    pub fn reach(&mut self, engine: &Engine, entries: u64) -> Result<Option<Instant>, String> {
        let mut latest = None;
        while let Some((mark, current_at)) = self.0.pop_front_if(|(mark, _)| mark.index < entries) {
            if !agrees(engine, &mark) {
                return Err(format!(
                    "its parent has another history at entry {}",
                    mark.index
                ));
            }
            latest = latest.max(Some(current_at));
        }
        Ok(latest)
    }
}
