//! The time of day as a node uses it: its machine's clock, unless a majority of the members agree on another time.
//!
//! Records, backups and schedules are dated by it, so one wrong clock among three dates nothing wrongly. Nothing that keeps
//! data safe depends on it. A node asks the other members for their clocks, and carries each answer forward by its own monotonic
//! clock. So a member that is down still counts with its last answer.
//!
//! Where no majority can correct it (one node, or most clocks wrong), records get the wrong time. When the clock is set back, the
//! leader commits an entry to the tree `$clock` at once, and deletes it when the time is where it was. One of the two marks the
//! correction. Without it, a restore could not tell whether the wrongly dated records came before or after
//! a moment between the correction and the next write.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use calamus_engine::backup::{RealSurroundings, Surroundings};
use calamus_proto::v1::operation::Kind;
use calamus_proto::v1::{Delete, Operation, Put, TxnRequest};
use calamus_replication::{Leadership, Node};
use parking_lot::Mutex;
use tracing::{info, warn};

use crate::peer;

/// Clocks that differ by no more than this agree. It is above the time that an answer may take.
const TOLERANCE_MICROS: u64 = 3_000_000;
/// How long a member has to say its time.
const ANSWER_LIMIT: Duration = Duration::from_secs(1);
/// How often the node looks whether its clock was set.
const LOOK: Duration = Duration::from_millis(250);
/// How often the members are asked while all clocks agree.
const ASK_SETTLED: Duration = Duration::from_secs(10);
/// How often they are asked otherwise.
const ASK_UNSETTLED: Duration = Duration::from_secs(1);

/// Where the time is kept that a clock was set back from: microseconds since 1970, in decimal digits.
const TREE: &str = "$clock";
const KEY: &str = "set back from";

/// The time of the majority. A process is one node.
static AGREED: Mutex<Option<Reading>> = Mutex::new(None);

/// What a clock showed, and when.
#[derive(Clone, Copy)]
struct Reading {
    micros: u64,
    at: Instant,
}

impl Reading {
    fn new(micros: u64) -> Self {
        Self { micros, at: Instant::now() }
    }

    /// What the clock shows now, if it was not set since.
    fn now(self) -> u64 {
        self.micros.saturating_add(micros(self.at.elapsed()))
    }
}

fn micros(time: Duration) -> u64 {
    u64::try_from(time.as_micros()).unwrap_or(u64::MAX)
}

fn machine_micros() -> u64 {
    micros(SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default())
}

fn agree(one: u64, other: u64) -> bool {
    one.abs_diff(other) <= TOLERANCE_MICROS
}

/// Now, in microseconds since 1970.
pub(crate) fn now_micros() -> u64 {
    let own = machine_micros();
    AGREED.lock().map(Reading::now).filter(|agreed| !agree(own, *agreed)).unwrap_or(own)
}

/// The time from `then` to `now`, both in microseconds; `None` if `then` is in the future.
pub(crate) fn age(then: u64, now: u64) -> Option<Duration> {
    (then <= now || agree(then, now)).then(|| Duration::from_micros(now.saturating_sub(then)))
}

/// The first of `clocks` that more than half of `members` agree with.
pub(crate) fn majority(clocks: &[u64], members: usize) -> Option<u64> {
    clocks.iter().copied().find(|one| clocks.iter().filter(|other| agree(*one, **other)).count() > members / 2)
}

/// How far `shown` is from `right`, as in "1m 5s ahead"; `None` if they agree.
pub(crate) fn error_in_words(shown: u64, right: u64) -> Option<String> {
    let seconds = shown.abs_diff(right).saturating_add(500_000) / 1_000_000;
    let far = match (seconds + 43_200) / 86_400 {
        0..=2 => humantime::format_duration(Duration::from_secs(seconds)).to_string(),
        days => format!("{days} days"),
    };
    (!agree(shown, right)).then(|| format!("{far} {}", if shown > right { "ahead" } else { "behind" }))
}

/// Keeps [`now_micros`] right for as long as the node runs.
pub(crate) async fn keep(node: &Node) -> Infallible {
    let raft_id = node.engine().identity().raft_id.0;
    let mut others = BTreeMap::new();
    let (mut was_wrong, mut seen) = (false, node.engine().applied().wall_time_micros);
    loop {
        let members = ask_members(node, raft_id, &mut others).await;
        let own = Reading::new(machine_micros());
        let clocks: Vec<u64> = [own].iter().chain(others.values()).map(|reading| reading.now()).collect();
        let agreed = majority(&clocks, members).filter(|_| members > 1);
        *AGREED.lock() = agreed.map(Reading::new);
        let error = agreed.and_then(|agreed| error_in_words(own.micros, agreed));
        match (&error, was_wrong) {
            (Some(error), false) => {
                warn!("this machine's clock is {error}; the node uses the time of the other members")
            }
            (None, true) => info!("the node uses this machine's clock again"),
            _ => {}
        }
        was_wrong = error.is_some();
        let settled = clocks.len() == members && clocks.iter().all(|clock| agree(*clock, own.micros));
        let pause = if settled { ASK_SETTLED } else { ASK_UNSETTLED };
        while own.at.elapsed() < pause && agree(own.now(), machine_micros()) && node.members().len() == members {
            mark_steps(node, &mut seen).await;
            tokio::time::sleep(LOOK).await;
        }
    }
}

/// Brings the readings of the other members up to date, by raft id. Returns how many members there are.
async fn ask_members(node: &Node, own: u64, others: &mut BTreeMap<u64, Reading>) -> usize {
    let members = node.members();
    others.retain(|id, _| members.iter().any(|member| member.raft_id == *id));
    let asked = members.iter().filter(|member| member.raft_id != own).map(|member| async {
        let asked_at = Instant::now();
        let status = peer::status(&node.way_to(member), false, ANSWER_LIMIT).await.ok()?.node?;
        // If this process was frozen, the answer may be there in spite of the limit.
        let valid = status.raft_id == member.raft_id && asked_at.elapsed() <= ANSWER_LIMIT;
        valid.then_some((member.raft_id, Reading::new(status.clock_micros?)))
    });
    others.extend(futures::future::join_all(asked).await.into_iter().flatten());
    members.len()
}

/// On a leader: commits a transaction when the time has gone back, and another when it is where it was before.
/// `seen` is the time of the last record at the previous look. After a failure the next look tries again.
async fn mark_steps(node: &Node, seen: &mut u64) {
    let (last, now) = (node.engine().applied().wall_time_micros, now_micros());
    let before = std::mem::replace(seen, last).max(last);
    if !matches!(*node.leadership().borrow(), Leadership::Leading { .. }) {
        return;
    }
    let commit = |kind| {
        node.system_txn(TxnRequest { operations: vec![Operation { kind: Some(kind) }], ..TxnRequest::default() })
    };
    let (tree, key) = (TREE.to_owned(), KEY.into());
    if let Some(error) = error_in_words(before, now).filter(|_| before > now) {
        let put = Put { tree, key, value: before.to_string().into(), tree_must_exist: false };
        *seen = before;
        if let Ok(answer) = commit(Kind::Put(put)).await {
            *seen = now;
            warn!(txn = answer.txn_id, "a clock was set back: transactions before this one are dated {error} of it");
        }
    } else if set_back_from(node).is_some_and(|from| from <= now)
        && let Ok(answer) = commit(Kind::Delete(Delete { tree, key })).await
    {
        info!(txn = answer.txn_id, "the clock has reached the time that it was set back from");
    }
}

fn set_back_from(node: &Node) -> Option<u64> {
    let value = node.engine().read().get(TREE, KEY.as_bytes()).ok()??.value.to_vec().ok()?;
    String::from_utf8(value).ok()?.parse().ok()
}

/// This time, for the backups that a node makes.
#[derive(Default)]
pub(crate) struct BackupClock(RealSurroundings);

impl Surroundings for BackupClock {
    fn elapsed(&self) -> Duration {
        self.0.elapsed()
    }

    fn wall_micros(&self) -> u64 {
        now_micros()
    }

    fn sleep(&self, how_long: Duration) {
        self.0.sleep(how_long);
    }

    fn draw(&self) -> u128 {
        self.0.draw()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: u64 = 1_000_000;

    #[test]
    fn only_a_majority_of_all_members_sets_the_time() {
        let [wrong, right, near] = [160 * SECOND, 100 * SECOND, 101 * SECOND];
        assert_eq!(majority(&[wrong, right, near], 3), Some(right));
        assert_eq!(majority(&[near, wrong, right], 3), Some(near));
        assert_eq!(majority(&[wrong, right], 3), None);
        assert_eq!(majority(&[wrong, right, near], 4), None);
        assert_eq!(error_in_words(wrong, right).as_deref(), Some("1m ahead"));
        assert_eq!(error_in_words(near, right), None);
        assert_eq!([age(wrong, right), age(near, right)], [None, Some(Duration::ZERO)]);
    }
}
