//! The wall clock of a node: its machine's clock, unless a majority of the members agree on a
//! different time.
//!
//! Records, backups and schedules use this clock, so one wrong clock among three causes no wrong
//! timestamps. Data safety never depends on it: see [`crate::ages`]. A node polls the clocks of the other members and
//! advances each reading with its own monotonic clock. A member that is down therefore still counts
//! with its last reading.
//!
//! Without a correct majority (a single node, or mostly wrong clocks), records get wrong
//! timestamps. When the clock is then set back, the leader immediately commits an entry to the tree
//! `$clock`. It deletes the entry when the clock reaches the old time again. One of these two
//! transactions marks the correction. A restore to a time between the correction and the next write
//! needs that mark to decide whether the misdated records came before or after that time.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use calamus_proto::v1::operation::Kind;
use calamus_proto::v1::{Delete, Operation, Put, TxnRequest};
use calamus_replication::leader::merger::WallClock;
use calamus_replication::{Leadership, Node, disk_reads};
use parking_lot::Mutex;
use tokio::sync::watch;
use tracing::{info, warn};

use super::Peers;

/// Clocks agree if they differ by at most this much. It exceeds [`RESPONSE_TIMEOUT`].
const TOLERANCE_MICROS: u64 = 3_000_000;
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(1);
/// How often the node checks whether its own clock was set.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// How often the members are polled while all clocks agree.
const SETTLED_INTERVAL: Duration = Duration::from_secs(10);
/// How often they are polled otherwise.
const UNSETTLED_INTERVAL: Duration = Duration::from_secs(1);

/// The entry that holds the time from which a clock was set back, as decimal microseconds
/// since 1970.
const TREE: &str = "$clock";
const KEY: &str = "set back from";

/// The wall clock of one node. [`follow_majority`] keeps it current. All other code reads it
/// through [`Node::wall_clock`].
#[derive(Clone, Default)]
pub struct AgreedClock {
    /// The majority's time, if there is a majority.
    agreed: Arc<Mutex<Option<Reading>>>,
    /// Whether a majority of the members have told their time.
    is_compared: watch::Sender<bool>,
}

impl AgreedClock {
    /// This clock, in the form that a node takes.
    pub fn wall_clock(&self) -> WallClock {
        let clock = self.clone();
        WallClock(Arc::new(move || clock.now_micros()))
    }

    /// Waits until this clock has been compared with those of a majority.
    pub async fn compared(&self) {
        let _ = self.is_compared.subscribe().wait_for(|is| *is).await;
    }

    /// The current time, in microseconds since 1970.
    fn now_micros(&self) -> u64 {
        let own = machine_micros();
        let agreed = self.agreed.lock().map(Reading::now);
        match agreed {
            Some(agreed) if !agree(own, agreed) => agreed,
            _ => own,
        }
    }
}

/// A wall clock value and the instant at which it was read.
#[derive(Clone, Copy)]
struct Reading {
    micros: u64,
    at: Instant,
}

impl Reading {
    fn new(micros: u64) -> Self {
        Self {
            micros,
            at: Instant::now(),
        }
    }

    /// The current value of the clock, assuming it has not been set since.
    fn now(self) -> u64 {
        self.micros.saturating_add(micros(self.at.elapsed()))
    }
}

fn micros(time: Duration) -> u64 {
    u64::try_from(time.as_micros()).unwrap_or(u64::MAX)
}

/// The time of this machine, in microseconds since 1970.
pub fn machine_micros() -> u64 {
    micros(
        SystemTime::now()
            .duration_since(UNIX_EPOCH)
            .unwrap_or_default(),
    )
}

fn agree(one: u64, other: u64) -> bool {
    one.abs_diff(other) <= TOLERANCE_MICROS
}

/// The time from `then` to `now`, both in microseconds; `None` if `then` is in the future.
pub fn age(then: u64, now: u64) -> Option<Duration> {
    if then > now && !agree(then, now) {
        return None;
    }
    Some(Duration::from_micros(now.saturating_sub(then)))
}

/// The first of `clocks` that more than half of `members` agree with.
pub fn majority(clocks: &[u64], members: usize) -> Option<u64> {
    let agreeing_with = |one: u64| clocks.iter().filter(|other| agree(one, **other)).count();
    clocks
        .iter()
        .copied()
        .find(|one| agreeing_with(*one) > members / 2)
}

/// Describes the offset of `shown` from `right`, such as "1m 5s ahead"; `None` if they agree.
pub fn describe_offset(shown: u64, right: u64) -> Option<String> {
    if agree(shown, right) {
        return None;
    }
    let seconds = shown.abs_diff(right).saturating_add(500_000) / 1_000_000;
    let far = match (seconds + 43_200) / 86_400 {
        0..=2 => humantime::format_duration(Duration::from_secs(seconds)).to_string(),
        days => format!("{days} days"),
    };
    let direction = if shown > right { "ahead" } else { "behind" };
    Some(format!("{far} {direction}"))
}

/// The background task that keeps `clock` in line with the majority.
pub async fn follow_majority(node: &Node, clock: &AgreedClock) -> ! {
    let raft_id = node.engine().identity().raft_id.0;
    let mut others = BTreeMap::new();
    let mut was_wrong = false;
    let mut seen = node.engine().applied().wall_time_micros;
    loop {
        let members = ask_members(node, raft_id, &mut others).await;
        let own = Reading::new(machine_micros());
        let clocks: Vec<u64> = [own]
            .iter()
            .chain(others.values())
            .map(|reading| reading.now())
            .collect();
        let agreed = if members > 1 {
            majority(&clocks, members)
        } else {
            None
        };
        *clock.agreed.lock() = agreed.map(Reading::new);
        if members > 0 && clocks.len() > members / 2 {
            clock.is_compared.send_replace(true);
        }

        let error = agreed.and_then(|agreed| describe_offset(own.micros, agreed));
        match (&error, was_wrong) {
            (Some(error), false) => {
                warn!(
                    "this machine's clock is {error}; the node uses the time of the other members"
                )
            }
            (None, true) => info!("the node uses this machine's clock again"),
            _ => {}
        }
        was_wrong = error.is_some();

        let settled =
            clocks.len() == members && clocks.iter().all(|clock| agree(*clock, own.micros));
        let pause = if settled {
            SETTLED_INTERVAL
        } else {
            UNSETTLED_INTERVAL
        };
        while own.at.elapsed() < pause
            && agree(own.now(), machine_micros())
            && node.members().len() == members
        {
            mark_steps(node, &mut seen).await;
            node.next_tick(POLL_INTERVAL).await;
        }
    }
}

/// Updates the readings of the other members, keyed by raft id. Returns the number of members.
async fn ask_members(node: &Node, own: u64, others: &mut BTreeMap<u64, Reading>) -> usize {
    let members = node.members();
    others.retain(|id, _| members.iter().any(|member| member.raft_id == *id));
    let asked = members
        .iter()
        .filter(|member| member.raft_id != own)
        .map(|member| async {
            let asked_at = Instant::now();
            let address = node.way_to(member);
            let answer = Peers::of(node)
                .status(&address, false, RESPONSE_TIMEOUT)
                .await
                .ok()?;
            let status = answer.node?;
            // If this process was suspended, a stale response can arrive despite the timeout.
            let valid = status.raft_id == member.raft_id && asked_at.elapsed() <= RESPONSE_TIMEOUT;
            if !valid {
                return None;
            }
            Some((member.raft_id, Reading::new(status.clock_micros?)))
        });
    let readings = futures::future::join_all(asked).await;
    others.extend(readings.into_iter().flatten());
    members.len()
}

/// On the leader, commits one transaction when the clock steps back and another when it reaches the
/// old time again.
///
/// `seen` is the time of the last record at the previous check. The next check retries a failed
/// commit.
async fn mark_steps(node: &Node, seen: &mut u64) {
    let last = node.engine().applied().wall_time_micros;
    let now = node.wall_clock().micros();
    let before = last.max(*seen);
    *seen = last;
    if !matches!(*node.leadership().borrow(), Leadership::Leading { .. }) {
        return;
    }

    let commit = |kind| {
        node.system_txn(TxnRequest {
            operations: vec![Operation { kind: Some(kind) }],
            ..TxnRequest::default()
        })
    };
    let tree = TREE.to_owned();
    let key = KEY.into();
    if before > now
        && let Some(error) = describe_offset(before, now)
    {
        let put = Put {
            tree,
            key,
            value: before.to_string().into(),
            tree_must_exist: false,
        };
        *seen = before;
        if let Ok(answer) = commit(Kind::Put(put)).await {
            *seen = now;
            warn!(
                txn = answer.txn_id,
                "a clock was set back: transactions before this one are dated {error} of it"
            );
        }
    } else if let Some(from) = disk_reads::read(node, set_back_from).await
        && from <= now
        && let Ok(answer) = commit(Kind::Delete(Delete { tree, key })).await
    {
        info!(
            txn = answer.txn_id,
            "the clock has reached the time that it was set back from"
        );
    }
}

fn set_back_from(node: &Node) -> Option<u64> {
    let snapshot = node.engine().read();
    let entry = snapshot.get(TREE, KEY.as_bytes()).ok()??;
    let value = entry.value.to_vec().ok()?;
    String::from_utf8(value).ok()?.parse().ok()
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
        assert_eq!(describe_offset(wrong, right).as_deref(), Some("1m ahead"));
        assert_eq!(describe_offset(near, right), None);
        assert_eq!(
            [age(wrong, right), age(near, right)],
            [None, Some(Duration::ZERO)]
        );
    }
}
