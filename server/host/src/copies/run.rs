//! Runs a copy for as long as it is needed, and closes it.
//!
//! To its group, a closed copy is a node that has stopped. So any copy may close at any time, and
//! the nodes need not agree on it.
//!
//! # Why a closed copy misses no work
//!
//! Its note says when it must open again. A write can bring earlier work at any of these moments:
//!
//! | the copy | its note says |
//! | --- | --- |
//! | is open, and its node crashes | at once; that is durable before the copy takes an entry |
//! | applies the write after it has looked for work, while it closes | at once |
//! | closes with the write in its log, and does not know that it is committed | after [`UNAPPLIED_PAUSE`] |
//! | lacks the write | nothing of it, but each quorum has a copy that has it |

use std::sync::Arc;
use std::time::Duration;

use calamus_disk::ids::Timeline;
use calamus_engine::replica::Engine;
use calamus_replication::disk_reads;
use calamus_replication::error::{TxnError, reason};
use calamus_replication::layer::ClusterCount;
use calamus_replication::{Node, StopCause};
use futures::FutureExt;
use futures::future::{BoxFuture, join_all};
use tokio::sync::watch;
use tracing::{debug, info, warn};

use super::copy::{LocalCopy, Open, Phase};
use super::folder::Note;
use super::jobs::{Problem, blocking};
use super::open::{Running, set_quota};
use super::state::{Files, GRACE};
use super::{BRIEFLY, Copies, TICK};
use crate::access::Roster;
use crate::backups::targets::Targets;
use crate::catalog::{Entry, EntryRules, State, loses_claim};
use crate::config::overrides::CopyStep;
use crate::database::Database;
use crate::launch::{run_tasks, why_stopped};
use crate::port::health::Health;
use crate::version::Upkeep;

/// How long an opening waits for an election, a move, a repair or a lagging member.
const SETTLE_TIME: Duration = Duration::from_secs(5);
/// How long a move to another site keeps its database open.
const SITE_CHANGE_MICROS: u64 = 60_000_000;
/// The pause after a failure to anchor the lifetimes, because each try is a write.
const ANCHOR_PAUSE: Duration = Duration::from_secs(5);
/// A copy that closes with entries that it has not applied looks for a quorum again after this time.
const UNAPPLIED_PAUSE: Duration = Duration::from_secs(60);
/// A copy probes its quorum this many times less often than `default`.
const HEALTH_FACTOR: u32 = 4;

impl Copies {
    /// Returns once the copy has closed again.
    pub(super) async fn run_copy(
        self: &Arc<Self>,
        copy: &Arc<LocalCopy>,
        entry: &Arc<Entry>,
    ) -> Result<(), Problem> {
        assert!(
            self.runs(entry),
            "only a listed holder of a live group opens its copy"
        );
        let _slot = self.open_slots.try_acquire().map_err(|_| {
            let text = "it has as many open databases as --open-databases allows; try again, or raise that limit";
            TxnError::not_committed(reason::OVERLOADED, text)
        })?;
        copy.enter(Phase::Opening);
        let mut running = self.openings.take(self.start(copy, entry).boxed()).await?;
        copy.enter(Phase::Open(running.open.clone()));
        let offer = copy.lender.offer(running.open.database.node.engine());
        self.passed(CopyStep::Opened);
        info!("opened");

        let serving = std::panic::AssertUnwindSafe(self.serve(copy, entry, &mut running).boxed());
        let ended = serving.catch_unwind().await;
        drop(offer);
        let ended =
            ended.unwrap_or_else(|_| Err("one of its tasks has panicked; see the log".into()));
        if ended.is_ok() {
            copy.note_access_control(&running.open);
        }
        join_all(running.last_work).await;
        let database = &running.open.database;
        if self.stop.borrow().is_some_and(|stop| stop.hand_over) {
            database.node.resign(true).await;
        }
        match &ended {
            Ok(()) => copy.enter(Phase::Closing),
            Err(problem) => self.refuse_calls(copy, entry, problem),
        }
        running.drain.stop();
        self.passed(CopyStep::Closing);
        let closed = self.close(copy, database, ended.is_ok()).await;
        ended.and(closed)
    }

    /// Runs the tasks of an open copy until it must close.
    async fn serve(
        self: &Arc<Self>,
        copy: &Arc<LocalCopy>,
        entry: &Entry,
        running: &mut Running,
    ) -> Result<(), Problem> {
        let open = &*running.open;
        let database = &*open.database;
        let mut tasks: Vec<BoxFuture<'_, !>> = std::mem::take(&mut running.tasks);
        tasks.extend([
            self.become_ready(open, entry, &running.health).boxed(),
            self.keep_settled(copy, &database.node).boxed(),
            self.release_claims(entry, &database.node).boxed(),
            self.follow_targets(entry, &running.targets).boxed(),
            self.anchor_lifetimes(copy, &database.node).boxed(),
        ]);
        let mut stop = self.stop.subscribe();
        tokio::select! {
            failure = run_tasks(database, tasks) => Err(failure.to_string().into()),
            problem = stopped(copy, &database.node) => Err(problem),
            () = self.until_unwanted(copy, entry, open) => Ok(()),
            _ = stop.wait_for(Option::is_some) => Ok(()),
        }
    }

    async fn become_ready(&self, open: &Open, entry: &Entry, health: &Health) -> ! {
        let Database {
            node,
            access,
            config,
            ..
        } = &*open.database;
        let raft_id = node.engine().identity().raft_id.0;
        let is_founder = entry
            .founding
            .as_ref()
            .is_some_and(|founding| founding.raft_id == raft_id);
        if is_founder
            && entry.state() == State::Creating
            && node.engine().log_state().last.is_none()
        {
            match node.bootstrap().await {
                Ok(()) => self.passed(CopyStep::Bootstrapped),
                Err(error) => warn!(%error, "cannot begin the group"),
            }
        }

        let before = entry
            .holders
            .iter()
            .take_while(|holder| holder.node != self.this.name);
        let rank = before
            .filter(|holder| self.neighbours.is_live(&holder.node))
            .count();
        node.campaign(rank).await;
        while node.wait_ready(SETTLE_TIME).await.is_err() {
            tokio::time::sleep(TICK).await;
        }
        let default = &self.default.node;
        let upkeep = Upkeep::Named { node, default };
        upkeep.refresh().await;
        access.set_ready();
        health.set(true).await;
        open.is_ready.send_replace(true);
        let period = config.election_timeout().end * HEALTH_FACTOR;
        tokio::select! {
            biased;
            never = health.monitor(node, period) => never,
            never = upkeep.run() => never,
        }
    }

    async fn follow_targets(&self, entry: &Entry, targets: &watch::Sender<Targets>) -> ! {
        let mut of_node = self.default.targets.clone();
        while of_node.changed().await.is_ok() {
            let reloaded = self.targets_of(entry);
            if *targets.borrow() != reloaded {
                targets.send_replace(reloaded);
            }
        }
        std::future::pending().await
    }

    /// On the leader of an idle database: lets its keys age while it is closed. The stamp needs a
    /// quorum of `default`, so [`Self::until_unwanted`] must not wait for it.
    async fn anchor_lifetimes(&self, copy: &LocalCopy, node: &Node) -> ! {
        let ages = &self.default.host.ages;
        let count: Arc<dyn ClusterCount> = Arc::new(ages.clone());
        loop {
            self.default.node.next_tick(TICK).await;
            if !closes_soon(copy) || !node.leads() {
                continue;
            }
            let stamp = self.stamp_of_leader();
            if let Err(error) = node.anchor_lifetimes(&count, stamp).await {
                debug!(%error, "the database stays open for its keys that expire");
                tokio::time::sleep(ANCHOR_PAUSE).await;
            }
        }
    }

    /// Returns when no node needs the database open, or the catalog stops this copy.
    async fn until_unwanted(self: &Arc<Self>, copy: &Arc<LocalCopy>, opened: &Entry, open: &Open) {
        let node = &open.database.node;
        let mut catalogs = self.store.subscribe();
        let mut previous = Arc::new(opened.clone());
        let mut applied = node.engine().applied().log_id;
        let mut has_served = false;
        let mut written = copy.note.lock().clone();
        loop {
            copy.note_access_control(open);
            let Some(entry) = self.entry_of(copy) else {
                return;
            };
            // A drop that was undone may have changed the name.
            if !entry.runs_on(&self.this.name) || entry.drops != opened.drops {
                return;
            }
            // An opening for a repair has no backup schedules.
            if entry.is_under_repair() != opened.is_under_repair() {
                return;
            }
            // Before version 5, an entry loses a claim within its incarnation.
            if entry.incarnation != opened.incarnation || loses_claim(&previous, &entry) {
                return;
            }
            previous = entry.clone();
            set_quota(node, &entry);
            note_position(copy, node);
            let before = std::mem::replace(&mut applied, node.engine().applied().log_id);
            let is_catching_up = applied != before && !*open.is_ready.borrow();
            if is_catching_up || (closes_soon(copy) && self.has_work(copy, &entry, open).await) {
                self.keep_open(copy, BRIEFLY);
            }

            let Some(time_left) = time_until_closing(copy) else {
                return;
            };
            let note = {
                let mut note = copy.note.lock();
                note.due_micros = 0;
                note.name.clone_from(&entry.name);
                note.clone()
            };
            // The first call after an opening should not wait behind these syncs.
            if !has_served && entry.state() == State::Ready && *open.is_ready.borrow() {
                has_served = true;
                record_service(copy, entry.drops, self.catalog_timeline()).await;
                continue;
            }
            let is_outdated = written.name != note.name
                || written.scrubbed_micros != note.scrubbed_micros
                || written.access_control != note.access_control;
            if is_outdated && *open.is_ready.borrow() {
                written = note;
                write_note(copy).await;
                continue;
            }
            tokio::select! {
                () = self.default.node.next_tick(TICK) => {}
                () = tokio::time::sleep(time_left) => {}
                _ = catalogs.changed() => {}
            }
        }
    }

    /// Whether the copy must stay open although no client calls.
    async fn has_work(&self, copy: &LocalCopy, entry: &Entry, open: &Open) -> bool {
        let node = &open.database.node;
        let lagging = node.lagging_members();
        let can_catch_up = lagging.iter().any(|name| self.neighbours.is_live(name));
        let status = node.status();
        // If another node leads, that one notes who lags.
        if !status.leader.is_empty() {
            copy.note.lock().lagging = lagging;
        }
        let is_electing = !*open.is_ready.borrow();
        let waits_for_others =
            is_electing || can_catch_up || !entry.is_settled || status.damaged > 0;
        entry.state() == State::Creating
            || status.seeding.is_some()
            || self.is_changing_site(entry)
            || (waits_for_others && open.since.elapsed() < SETTLE_TIME)
            || next_work(&open.database).await == Some(Duration::ZERO)
    }

    /// Whether a switch or a promotion is moving the database. All its holders change, which can
    /// outlast [`SETTLE_TIME`], and each closing would add an election.
    fn is_changing_site(&self, entry: &Entry) -> bool {
        let catalog = self.store.applied();
        let mut holders = entry.holders.iter();
        let is_switching = holders.any(|holder| catalog.shall_stand_by(&holder.node));
        let is_recent = self.now_micros().abs_diff(entry.moved_micros) < SITE_CHANGE_MICROS;
        !entry.is_settled && is_recent && (is_switching || entry.was_taken_over)
    }

    async fn close(
        &self,
        copy: &LocalCopy,
        database: &Arc<Database>,
        is_sound: bool,
    ) -> Result<(), Problem> {
        let engine = database.node.engine().clone();
        if is_sound {
            copy.note_for_health(database).await;
        }
        let bytes = disk_reads::read(&engine, Engine::used_bytes).await;
        copy.note.lock().bytes = bytes;
        let last_entry = engine.log_state().last;
        let mut roster = None;
        if is_sound && database.access.ports().has_tls() {
            let access = self.default.access.clone();
            let read = move |engine: &Engine| Roster::read(engine, &access).ok();
            roster = disk_reads::read(&engine, read).await;
        }
        let examined_txn = engine.applied().txn_id;
        let mut due_in = Duration::ZERO;
        if is_sound {
            due_in = next_work(database).await.unwrap_or(Duration::MAX);
        }
        database.node.shutdown(false).await?;
        let applied = engine.applied();
        if applied.txn_id != examined_txn {
            due_in = Duration::ZERO;
        }
        if applied.log_id < engine.log_state().last {
            due_in = due_in.min(UNAPPLIED_PAUSE);
        }
        if let Some(roster) = roster
            && engine.log_state().last == last_entry
        {
            copy.state().set_roster(roster);
        }
        assert!(!database.node.leads(), "a closed copy leads no term");
        self.passed(CopyStep::Stopped);
        note_position(copy, &database.node);

        blocking(move || engine.shrink_closed()).await?;
        {
            let due_in = due_in.as_micros();
            let mut note = copy.note.lock();
            note.closed_micros = self.now_micros();
            note.due_micros = note
                .closed_micros
                .saturating_add(due_in.try_into().unwrap_or(u64::MAX));
        }
        write_note(copy).await;
        self.passed(CopyStep::Closed);
        info!("closed");
        Ok(())
    }
}

/// Whether only the copy's own work keeps it open, if anything does.
fn closes_soon(copy: &LocalCopy) -> bool {
    copy.state().demand.time_left() < GRACE + BRIEFLY
}

/// `None` if no node needs the copy, which is then closing.
fn time_until_closing(copy: &LocalCopy) -> Option<Duration> {
    let state = copy.state();
    let time_left = state.demand.time_left();
    if time_left.is_zero() {
        // A call makes its keep-open request under this lock, and then looks at the phase.
        copy.enter(Phase::Closing);
        return None;
    }
    Some(time_left)
}

/// The time until the layers or the features have work.
async fn next_work(database: &Arc<Database>) -> Option<Duration> {
    let read = |database: &Arc<Database>| {
        let of_features = database
            .reports()
            .iter()
            .filter_map(|report| report.next_work(database));
        of_features.chain(database.node.next_work()).min()
    };
    let engine = database.node.engine();
    // The second try finds its pages in memory.
    for _ in 0..2 {
        let before = engine.applied().txn_id;
        let due_in = disk_reads::read(database, read).await;
        // A transaction that was applied during a cold read may have brought earlier work.
        if engine.applied().txn_id == before {
            return due_in;
        }
    }
    Some(Duration::ZERO)
}

/// A stand-by compares its copy with this, and so need not open the database.
fn note_position(copy: &LocalCopy, node: &Node) {
    let applied = node.engine().applied();
    let timeline = node.engine().timeline();
    let mut note = copy.note.lock();
    note.raft_id = node.engine().identity().raft_id.0;
    note.timeline = timeline.0;
    note.applied_txn = applied.txn_id.0;
    note.applied_at_micros = applied.wall_time_micros;
}

async fn record_service(copy: &LocalCopy, drops: u64, catalog: Timeline) {
    let folder = copy.folder.clone();
    if let Err(problem) = blocking(move || folder.record_service(drops, catalog)).await {
        warn!(%problem, "cannot write the file `served-{drops}`");
    }
}

/// Makes a start after a crash open the copy. The note in memory follows once the copy is open,
/// because health would otherwise take an opening copy for one that has crashed.
pub(super) async fn note_opening(copy: &LocalCopy) {
    let mut note = copy.note.lock().clone();
    note.due_micros = 0;
    store_note(copy, note).await;
}

async fn write_note(copy: &LocalCopy) {
    let note = copy.note.lock().clone();
    store_note(copy, note).await;
}

async fn store_note(copy: &LocalCopy, note: Note) {
    let folder = copy.folder.clone();
    if let Err(problem) = blocking(move || folder.write_note(&note)).await {
        warn!(%problem, "cannot write the file `note`");
    }
}

/// Resolves when the consensus has stopped by itself, and notes if another opening cannot help.
async fn stopped(copy: &LocalCopy, node: &Node) -> Problem {
    let why = why_stopped(node).await;
    match node.stop_cause() {
        Some(StopCause::Damage) => copy.state().set_files(Files::Damaged(why.clone())),
        Some(StopCause::Outdated) => copy.state().set_files(Files::Outdated(why.clone())),
        _ => {}
    }
    format!("its consensus has stopped: {why}").into()
}
