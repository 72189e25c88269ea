//! Reacts to a disk that hangs, fails, runs out of space or holds damage.
//!
//! # A hung disk
//!
//! A leader with a hung disk must step aside. It can persist nothing, yet its heartbeats prevent an
//! election. With E as the maximum election timeout:
//!
//! | the journal's current sync | action |
//! | --- | --- |
//! | is younger than E | none |
//! | is older than E | a leader refuses proposals and transfers leadership |
//! | is pending 10 E later, and this node still leads | the consensus stops; local reads continue |
//! | is older than 30 E, in any role | the same |
//! | completes before that | proposals are accepted again |
//!
//! Each sync counts by itself. A write may wait for the previous write group, for a new segment and then
//! for its own sync, so its age would make a slow disk look hung. A disk that completes its syncs but
//! falls ever further behind gets five times each limit, counted from its oldest write.
//!
//! Shorter limits do harm. Slow or shared disks often take several hundred milliseconds per sync,
//! and a quorum can commit without this disk. Reacting after E/2 moves leadership from one slow
//! disk to the next, and stopping soon after takes down nodes that were slow for a second. See
//! `docs/internals/decisions/0007`.
//!
//! A node counts as leading only if a quorum has responded within E. A core that is blocked on
//! saving a vote still reports itself as elected, but becomes a follower when the disk recovers. If
//! the disk never recovers, linearizable reads would wait forever, hence the limit of 30 E.
//!
//! # A failed disk
//!
//! A failed journal sync poisons the journal and stops openraft. A failed checkpoint does not reach
//! openraft, so the node would keep accumulating pages that it cannot write. This task therefore
//! polls the engine. On a failure it refuses proposals, tries to transfer leadership and stops the
//! consensus. Local reads continue. A file that was deleted under the engine is such a failure too.
//!
//! A full disk is not a failure. The engine retries, and the leader transfers leadership to a voter
//! with space. It does so too if its quorum needs a full disk only because other voters are silent,
//! since the successor may reach those. If they are down, that costs each voter with space a needless
//! transfer in 10 E, at a time when the cluster refuses to grow anyway.
//!
//! # Damage
//!
//! A node that waits for the repair of a page can still win an election, because its log is whole.
//! It can answer no write, though. So a leader with damage transfers leadership once it has applied
//! nothing for E, although entries wait. As a follower, it is then repaired or refilled. If
//! every voter that answers needs a damaged frame, none can take over. The leader then steps aside
//! (`progress`), or stops when its wait for the repair ends (`cluster::repair`).

use std::collections::BTreeSet;
use std::time::Duration;

use calamus_disk::ids::LogId;
use calamus_engine::replica::{Engine, SpaceLevel};
use tokio::time::Instant;

use crate::consensus::Consensus;
use crate::raft::core::Core;

/// A leader that cannot transfer leadership stops after this many election timeouts.
const STOP_AFTER: u32 = 10;
/// Any node stops when a sync has hung for this many election timeouts.
const GIVE_UP_AFTER: u32 = 30;
/// A leader with a full disk tries to hand over once in this many election timeouts.
const RETRY_AFTER: u32 = 2;
/// A write may wait this many times as long as one sync.
const SYNCS_PER_WRITE: u32 = 5;

/// The reaction to the age of the current sync.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Step {
    Nothing,
    HandOver,
    Recovered,
    Stop,
}

#[derive(Debug, Default)]
struct Watchdog {
    /// When the leadership transfer was started.
    since: Option<Instant>,
    /// When the journal was last seen waiting for space, files or memory.
    starved_at: Option<Instant>,
}

impl Watchdog {
    /// The age that the limits apply to. It excludes time that the journal spent waiting for
    /// resources.
    fn sync_age(
        &mut self,
        now: Instant,
        stalled_for: Option<Duration>,
        queued_for: Option<Duration>,
        starved: bool,
    ) -> Option<Duration> {
        if starved {
            self.starved_at = Some(now);
        }
        let since_shortage = self.starved_at.map_or(Duration::MAX, |at| now - at);
        let of_sync = stalled_for?.min(since_shortage);
        let of_write = queued_for?.min(since_shortage);
        Some(of_sync.max(of_write / SYNCS_PER_WRITE))
    }

    fn step(
        &mut self,
        now: Instant,
        pending: Option<Duration>,
        leads: bool,
        election: Duration,
    ) -> Step {
        let hangs = pending.is_some_and(|age| age > election);
        if pending.is_some_and(|age| age > election * GIVE_UP_AFTER) {
            return Step::Stop;
        }
        match (hangs, self.since) {
            (false, None) => Step::Nothing,
            (false, Some(_)) => {
                self.since = None;
                Step::Recovered
            }
            (true, _) if !leads => Step::Nothing,
            (true, None) => {
                self.since = Some(now);
                Step::HandOver
            }
            (true, Some(since)) if now - since > election * STOP_AFTER => Step::Stop,
            (true, Some(_)) => Step::Nothing,
        }
    }
}

/// Moves leadership from a node that is short of space.
#[derive(Debug, Default)]
struct SpaceHandover {
    tried: Option<Instant>,
}

impl SpaceHandover {
    /// Transfers leadership to a voter with enough space, if there is one. Two attempts are at least
    /// `pause` apart.
    fn move_leadership(&mut self, core: &Core, pause: Duration) {
        if self.tried.is_some_and(|tried| tried.elapsed() < pause) {
            return;
        }
        let Some(to) = core.successor_with_space() else {
            return;
        };
        tracing::warn!(
            "this node or its quorum is short of space, files or memory, and another voter is not: \
             it hands leadership over"
        );
        self.tried = Some(Instant::now());
        tokio::spawn(core.clone().try_transfer(to));
    }
}

/// Whether this leader's best quorum is short of space, while a voter does not answer it.
fn needs_full_disk_for_silent_voter(core: &Core) -> bool {
    if core.quorum_space().level == SpaceLevel::Normal {
        return false;
    }
    let fresh = core.config.election_timeout.end;
    let is_silent = |id| id != core.peers.this().0 && core.peers.spaces.level(id, fresh).is_none();
    core.membership().voter_ids().any(is_silent)
}

/// Moves leadership from a node that damage keeps from applying entries.
#[derive(Debug, Default)]
struct DamageHandover {
    /// The applied entry, and the time since which later ones have waited.
    blocked: Option<(Option<LogId>, Instant)>,
    /// The voters that were offered leadership. One that has handed it back may be damaged too.
    tried: BTreeSet<u64>,
}

impl DamageHandover {
    fn check(&mut self, engine: &Engine, core: &Core, election: Duration) {
        if engine.damage_counts().open == 0 {
            *self = Self::default();
            return;
        }
        if !core.leads_a_quorum() {
            self.blocked = None;
            return;
        }
        let applied = engine.applied().log_id;
        if applied >= engine.log_state().last {
            self.blocked = None;
            return;
        }
        self.blocked.take_if(|(at, _)| *at != applied);
        let (_, since) = self.blocked.get_or_insert((applied, Instant::now()));
        if since.elapsed() <= election {
            return;
        }
        self.blocked = None;
        if let Some(to) = self.next_in_turn(|tried| core.successor_except(tried)) {
            tracing::warn!("this node waits for a repair: it hands leadership over");
            tokio::spawn(core.clone().try_transfer(to));
        }
    }

    /// Offers leadership to each voter once, before it begins again with the best one.
    fn next_in_turn(&mut self, best_except: impl Fn(&BTreeSet<u64>) -> Option<u64>) -> Option<u64> {
        if best_except(&self.tried).is_none() {
            self.tried.clear();
        }
        let next = best_except(&self.tried)?;
        self.tried.insert(next);
        Some(next)
    }
}

/// Runs until the core stops.
pub(crate) async fn run(engine: Engine, core: Core) {
    let election = core.config.election_timeout.end;
    let mut watchdog = Watchdog::default();
    let mut space_handover = SpaceHandover::default();
    let mut damage_handover = DamageHandover::default();
    let mut seeks_successor = false;
    let mut tick = core.ticks((election / 10).max(Duration::from_millis(5)));
    let mut files_checked = Instant::now();
    while core.runs_after(tick.tick()).await {
        if files_checked.elapsed() >= Engine::FILE_CHECK_INTERVAL {
            files_checked = Instant::now();
            engine.check_files();
        }
        let status = engine.status();
        core.peers.spaces.set_own(status.space);
        if let Some(why) = status.failed {
            give_up(&core, &why).await;
            return;
        }
        let leads = core.leads_a_quorum();
        let is_short = status.starved || status.space.level != SpaceLevel::Normal;
        if leads && is_short {
            space_handover.move_leadership(&core, election * RETRY_AFTER);
        } else if leads && needs_full_disk_for_silent_voter(&core) {
            space_handover.move_leadership(&core, election * STOP_AFTER);
        }
        damage_handover.check(&engine, &core, election);
        let pending = watchdog.sync_age(
            Instant::now(),
            status.stalled_for,
            status.pending_sync_age,
            status.starved,
        );
        match watchdog.step(Instant::now(), pending, leads, election) {
            Step::Nothing => {}
            Step::Recovered => {
                tracing::warn!("the disk has recovered");
                core.refuse_proposals(false);
                seeks_successor = false;
            }
            Step::HandOver => {
                tracing::error!(
                    "a sync hangs: this node takes no proposals and hands leadership over"
                );
                core.refuse_proposals(true);
                seeks_successor = true;
            }
            Step::Stop => {
                core.shutdown("a sync hangs, and the disk has not come back: local reads only")
                    .await;
                return;
            }
        }
        // At first, no voter may have answered recently enough.
        if seeks_successor
            && leads
            && let Some(to) = core.successor()
        {
            seeks_successor = false;
            tokio::spawn(core.clone().try_transfer(to));
        }
    }
}

async fn give_up(core: &Core, why: &str) {
    tracing::error!(
        why,
        "storage has failed: this node stops its part in the consensus"
    );
    core.refuse_proposals(true);
    if core.leads_a_quorum()
        && let Some(to) = core.successor()
    {
        core.clone().try_transfer(to).await;
    }
    let why =
        format!("storage has failed: {why}. Local reads only, until the node has started again");
    core.shutdown(&why).await;
}

#[cfg(test)]
mod tests {

    use super::*;

    #[test]
    fn a_damaged_leader_tries_each_other_voter_in_turn() {
        let mut handover = DamageHandover::default();
        let best_except = |tried: &BTreeSet<u64>| [7, 5].into_iter().find(|id| !tried.contains(id));
        let offers = [(); 4].map(|()| handover.next_in_turn(best_except));
        assert_eq!(offers, [7, 5, 7, 5].map(Some));
        assert_eq!(handover.next_in_turn(|_| None), None);
    }

    const ELECTION: Duration = Duration::from_millis(500);

    fn pending(millis: u64) -> Option<Duration> {
        Some(Duration::from_millis(millis))
    }

    #[test]
    fn a_long_sync_transfers_leadership_and_then_stops_the_node() {
        let mut dog = Watchdog::default();
        let start = Instant::now();
        assert_eq!(dog.step(start, None, true, ELECTION), Step::Nothing);
        assert_eq!(dog.step(start, pending(499), true, ELECTION), Step::Nothing);
        assert_eq!(
            dog.step(start, pending(501), true, ELECTION),
            Step::HandOver
        );
        assert_eq!(
            dog.step(start + ELECTION * 10, pending(5501), true, ELECTION),
            Step::Nothing
        );
        let later = start + ELECTION * 10 + Duration::from_millis(1);
        assert_eq!(dog.step(later, pending(5502), true, ELECTION), Step::Stop);
    }

    #[test]
    fn a_recovered_leader_resumes_and_a_follower_is_unaffected() {
        let mut dog = Watchdog::default();
        let start = Instant::now();
        assert_eq!(
            dog.step(start, pending(900), false, ELECTION),
            Step::Nothing
        );
        assert_eq!(
            dog.step(start, pending(900), true, ELECTION),
            Step::HandOver
        );
        assert_eq!(dog.step(start, pending(1), true, ELECTION), Step::Recovered);
        assert_eq!(dog.step(start, pending(1), true, ELECTION), Step::Nothing);
    }

    #[test]
    fn a_write_may_wait_for_a_few_slow_syncs_but_not_for_a_long_backlog() {
        let mut dog = Watchdog::default();
        let now = Instant::now();
        let steps = [1200, 2500, 2600].map(|queued_ms| {
            let age = dog.sync_age(now, pending(400), pending(queued_ms), false);
            dog.step(now, age, true, ELECTION)
        });
        assert_eq!(steps, [Step::Nothing, Step::Nothing, Step::HandOver]);
    }

    #[test]
    fn a_long_shortage_that_has_just_ended_is_no_hung_sync() {
        let mut dog = Watchdog::default();
        let start = Instant::now();
        assert_eq!(
            dog.sync_age(start, pending(900), pending(900), false),
            pending(900)
        );
        assert_eq!(
            dog.sync_age(start, pending(60_000), pending(60_000), true),
            pending(0)
        );
        assert_eq!(
            dog.sync_age(
                start + ELECTION / 10,
                pending(60_050),
                pending(60_050),
                false
            ),
            pending(50)
        );
    }

    #[test]
    fn a_disk_that_never_recovers_stops_the_node_in_any_role() {
        let mut dog = Watchdog::default();
        let start = Instant::now();
        assert_eq!(
            dog.step(start, pending(15_000), false, ELECTION),
            Step::Nothing
        );
        assert_eq!(
            dog.step(start, pending(15_001), false, ELECTION),
            Step::Stop
        );
    }

    #[test]
    fn a_former_leader_accepts_proposals_only_after_its_disk_recovers() {
        let mut dog = Watchdog::default();
        let start = Instant::now();
        assert_eq!(
            dog.step(start, pending(900), true, ELECTION),
            Step::HandOver
        );
        assert_eq!(
            dog.step(start + ELECTION * 3, pending(2400), false, ELECTION),
            Step::Nothing
        );
        assert_eq!(
            dog.step(start + ELECTION * 4, None, false, ELECTION),
            Step::Recovered
        );
    }
}
