//! The changes of the catalog that the cluster makes by itself.
//!
//! The planner acts on the leader of `default`, and remembers only timers. It makes one change at
//! a time, each from the current catalog and guarded by the version of its entry. So neither a crash
//! nor a former leader that still plans can undo another change. The planner only states goals: a
//! copy leaves its group when that group's leader can do without it.

use std::sync::Arc;
use std::time::Duration;

use calamus_disk::FailPoints;
use calamus_disk::clock::slew_margin;
use calamus_host::catalog::{
    Catalog, Change, Entry, EntryRules, Holder, Stage, State, has_majority,
};
use calamus_host::database::{Database, NamedDatabases};
use calamus_host::version::can_repair_dropped;
use calamus_replication::error::TxnError;
use calamus_replication::options::GROUP_TIME_FACTOR;

use crate::deadlines::{CREATION_MICROS, Creations, expired_drops};
use crate::drops::LeaderLeases;
use crate::nodes::{Nodes, new_holder};
use crate::{repairs, rewinds};

/// How often the planner looks at the members and the clock.
const TICK: Duration = Duration::from_secs(1);
/// How often the planner asks for the health of the dropped databases, while there are any.
const HEALTH_MAX_AGE: Duration = Duration::from_secs(5);
/// The same during a repair, whose end others may be waiting for.
const REPAIR_HEALTH_MAX_AGE: Duration = Duration::from_secs(1);
/// An older move no longer delays others.
pub const RECENT_MICROS: u64 = 120_000_000;
/// No move begins merely for balance while so many are under way.
pub const BALANCING_MOVES: usize = 4;
/// The same for a move that replaces or adds a copy. Each keeps its database open.
const NEEDED_MOVES: usize = 16;

/// The background task. It does not wake up while the catalog is empty.
pub async fn run(database: Arc<Database>) -> ! {
    let node = &database.node;
    let Some(named) = database.host.named() else {
        std::future::pending::<!>().await;
    };
    let mut versions = named.store().subscribe();
    drop(named);

    let mut creations = Creations::default();
    let mut leases = LeaderLeases::default();
    while versions.wait_for(|found| !found.is_empty()).await.is_ok() {
        if !node.leads() {
            creations = Creations::default();
        } else if let Some(named) = database.host.named()
            && let Err(error) = act(&database, &*named, &mut creations, &mut leases).await
        {
            tracing::debug!(%error, "the catalog cannot be changed now");
        }
        tokio::select! {
            biased;
            changed = versions.changed() => if changed.is_err() { break },
            () = node.next_tick(TICK) => {}
        }
    }
    std::future::pending().await
}

async fn act(
    database: &Database,
    named: &dyn NamedDatabases,
    creations: &mut Creations,
    leases: &mut LeaderLeases,
) -> Result<(), TxnError> {
    if rewinds::advance(database, named).await? {
        return Ok(());
    }
    let node = &database.node;
    let fail_points = FailPoints::from_environment();
    let lease = if fail_points.is_set("planner.lease_not_awaited") {
        Duration::ZERO
    } else {
        let timeout = database.config.election_timeout().end * GROUP_TIME_FACTOR;
        timeout + slew_margin(timeout)
    };
    let members = node.members();
    // Without a membership, every holder would look like a former member.
    let is_member =
        |name: &str| members.is_empty() || members.iter().any(|member| member.name == name);
    let applied = named.store().applied();
    leases.update(&applied, is_member, lease);
    creations.update(&applied);
    let expired = expired_drops(&applied, database).await;
    let trusts_clock = fail_points.is_set("planner.trusts_wall_clock");
    let timer_has_ended = |entry: &Entry| match entry.state() {
        State::Dropping => leases.has_ended(entry),
        _ if trusts_clock => entry.delete_at_micros <= node.wall_clock().micros(),
        State::Creating => creations.is_late(entry),
        // An entry that has changed since then may have a later deadline.
        _ => expired.iter().any(|known| **known == *entry),
    };
    let plan = |catalog: &Catalog| {
        let now = node.wall_clock().micros();
        let nodes = candidates(database, named, catalog, now);
        next_change(catalog, &nodes, now, timer_has_ended)
    };
    // Most looks find nothing to do, and then need no quorum.
    if plan(&named.store().applied()) != Change::Nothing {
        named.store().change(|catalog| Ok(plan(catalog))).await?;
        return Ok(());
    }
    repair_dropped(database).await
}

/// The members, as the last exchanges have shown them.
fn candidates(
    database: &Database,
    named: &dyn NamedDatabases,
    catalog: &Catalog,
    now: u64,
) -> Nodes {
    let neighbours = named.neighbours();
    let is_live = |name: &str| neighbours.is_live(name);
    let nodes = Nodes::new(catalog, &database.node.members(), is_live, now);
    nodes.with_zones(|name| neighbours.zone_of(name))
}

/// Takes the next step of [`repairs`].
async fn repair_dropped(database: &Database) -> Result<(), TxnError> {
    let Some(named) = database.host.named() else {
        return Ok(());
    };
    let node = &database.node;
    let applied = named.store().applied();
    let keeps_any = applied.entries().any(|one| one.is_kept());
    if !keeps_any || !can_repair_dropped(node).await {
        return Ok(());
    }
    let max_age = if applied.entries().any(|one| one.is_under_repair()) {
        REPAIR_HEALTH_MAX_AGE
    } else {
        HEALTH_MAX_AGE
    };
    let found = named.clone().health(max_age).await;
    let plan = |catalog: &Catalog| {
        let now = node.wall_clock().micros();
        let nodes = candidates(database, &*named, catalog, now);
        repairs::next_change(catalog, &nodes, &found)
    };
    if plan(&named.store().applied()) != Change::Nothing {
        named.store().change(|catalog| Ok(plan(catalog))).await?;
    }
    Ok(())
}

/// The most urgent change. `now` is in microseconds since 1970.
pub fn next_change(
    catalog: &Catalog,
    nodes: &Nodes,
    now: u64,
    timer_has_ended: impl Fn(&Entry) -> bool,
) -> Change {
    // Without a membership, every holder would look like a former member.
    if nodes.0.is_empty() {
        return Change::Nothing;
    }
    for node in catalog.marked_nodes() {
        if !nodes.is_member(node) || !catalog.is_draining(node, now) {
            return Change::Drain {
                node: node.to_owned(),
                until_micros: 0,
            };
        }
    }
    for entry in catalog.entries() {
        if entry.state() == State::Deleting && entry.holders.is_empty() {
            return Change::Remove(entry.id.clone());
        }
        if let Some(advanced) = advance(entry, nodes, now, timer_has_ended(entry)) {
            return Change::Put(Box::new(advanced));
        }
    }
    let Some(mut moved) = next_move(catalog, nodes, now) else {
        return Change::Nothing;
    };
    assert!(
        moved.wanted().next().is_some(),
        "no move lets the last copy leave"
    );
    moved.is_settled = false;
    moved.moved_micros = now;
    Change::Put(Box::new(moved))
}

/// Takes the step for which the time has come, or which a former member can no longer take.
fn advance(entry: &Entry, nodes: &Nodes, now: u64, timer_has_ended: bool) -> Option<Entry> {
    let is_abandoned = |holder: &Holder| {
        let is_to_delete = entry.state() == State::Deleting || holder.stage() == Stage::Removed;
        is_to_delete && !nodes.is_member(&holder.node)
    };
    let is_at_rest = entry.state() == State::Dropped && !entry.is_under_repair();
    let can_forget_holder = !is_at_rest && entry.holders.iter().any(is_abandoned);
    match entry.state() {
        State::Creating => {
            let why = creation_failure(entry, nodes, now, timer_has_ended)?;
            amended(entry, |entry| entry.fail(why, now))
        }
        State::Dropping if timer_has_ended => amended(entry, |entry| {
            entry.complete_drop(|node| nodes.is_member(node));
        }),
        State::Dropped if timer_has_ended => {
            amended(entry, |entry| entry.set_state(State::Deleting))
        }
        // It has never held a client's write, so a date is enough.
        State::Failed if entry.delete_at_micros <= now => {
            amended(entry, |entry| entry.set_state(State::Deleting))
        }
        State::Ready | State::Dropped | State::Deleting if can_forget_holder => {
            amended(entry, |entry| {
                entry.holders.retain(|holder| !is_abandoned(holder));
            })
        }
        _ => None,
    }
}

/// The entry after `amend`, if that changes it.
fn amended(entry: &Entry, amend: impl FnOnce(&mut Entry)) -> Option<Entry> {
    let mut after = entry.clone();
    amend(&mut after);
    (after != *entry).then_some(after)
}

fn creation_failure(
    entry: &Entry,
    nodes: &Nodes,
    now: u64,
    timer_has_ended: bool,
) -> Option<String> {
    // Its database is complete, and the one that it replaces may be dropped already.
    if entry.rewind.is_some() && entry.is_settled {
        return None;
    }
    if let Some(gone) = entry.wanted().find(|holder| !nodes.is_member(&holder.node)) {
        return Some(format!("its node {} has left the cluster", gone.node));
    }
    let is_late = now.saturating_sub(entry.created_micros) > CREATION_MICROS;
    if is_late && timer_has_ended && entry.source.is_none() {
        return Some("it was not ready within two minutes; see the logs of its nodes".to_owned());
    }
    None
}

fn next_move(catalog: &Catalog, nodes: &Nodes, now: u64) -> Option<Entry> {
    let ready = || {
        let entries = catalog.entries();
        // An empty copy must not become the first holder of an orphan.
        entries.filter(|entry| entry.state() == State::Ready && entry.takeover.is_none())
    };
    let running = || {
        let under_repair = catalog.entries().filter(|entry| entry.is_under_repair());
        ready().chain(under_repair)
    };
    let moves = running()
        .filter(|entry| is_under_way(entry, nodes, now))
        .count();
    if moves >= NEEDED_MOVES {
        return None;
    }
    let needed = running().find_map(|entry| evacuate(entry, nodes).or_else(|| grow(entry, nodes)));
    if needed.is_some() || moves >= BALANCING_MOVES {
        return needed;
    }
    let shifts = ready().filter_map(|entry| best_shift(entry, nodes));
    let best = shifts.max_by_key(Shift::gain)?;
    Some(replaced(best.entry, best.from, Some(best.to)))
}

/// Whether a database moves, and does not seem to be stuck.
fn is_under_way(entry: &Entry, nodes: &Nodes, now: u64) -> bool {
    !entry.is_settled
        && now.abs_diff(entry.moved_micros) < RECENT_MICROS
        && has_majority(entry, |node| nodes.is_live(node))
}

/// Takes a copy off a node that is draining or has left.
pub fn evacuate(entry: &Entry, nodes: &Nodes) -> Option<Entry> {
    let leaving = entry.wanted().find(|holder| !nodes.stays(&holder.node))?;
    let successor = nodes.free_successor(entry, &leaving.node);
    let has_other = entry.wanted().any(|holder| nodes.stays(&holder.node));
    if successor.is_none() && !has_other {
        return None;
    }
    Some(replaced(entry, &leaving.node, successor))
}

pub fn grow(entry: &Entry, nodes: &Nodes) -> Option<Entry> {
    if entry.wanted().count() >= entry.wanted_copies as usize {
        return None;
    }
    let holder = new_holder(nodes.free_voter(entry)?);
    amended(entry, |entry| entry.holders.push(holder))
}

/// A move to a zone with fewer copies of the database, or from a fuller voter to an emptier one.
///
/// No shift crowds a zone. So each one spreads its database further, or leaves the spread as it is and
/// balances the nodes, and the shifts come to an end.
struct Shift<'a> {
    entry: &'a Entry,
    from: &'a str,
    to: &'a str,
    /// How many fewer copies of the database the new zone has.
    zone_gap: usize,
    /// How many fewer copies of all databases the new node has.
    gap: usize,
}

impl Shift<'_> {
    fn gain(&self) -> (usize, usize) {
        (self.zone_gap, self.gap)
    }
}

fn best_shift<'a>(entry: &'a Entry, nodes: &'a Nodes) -> Option<Shift<'a>> {
    if entry.is_pinned || !entry.is_settled {
        return None;
    }
    let holders = || entry.wanted().map(|holder| holder.node.as_str());
    if !holders().all(|node| nodes.is_live(node)) {
        return None;
    }
    let shifts = holders().filter_map(|from| shift_from(entry, nodes, from));
    shifts.max_by_key(Shift::gain)
}

fn shift_from<'a>(entry: &'a Entry, nodes: &'a Nodes, from: &'a str) -> Option<Shift<'a>> {
    let to = nodes.voter_instead_of(entry, from)?;
    let mates_on = |node| nodes.zone_mates(entry, node, Some(from));
    let zone_gap = mates_on(from).checked_sub(mates_on(to))?;
    let gap = nodes.copies_on(from).saturating_sub(nodes.copies_on(to));
    (zone_gap > 0 || gap >= 2).then_some(Shift {
        entry,
        from,
        to,
        zone_gap,
        gap,
    })
}

/// Lets the copy on `from` leave. The one on `to` inherits its rank among the holders.
fn replaced(entry: &Entry, from: &str, to: Option<&str>) -> Entry {
    let mut entry = entry.clone();
    let rank = entry.holders.iter().position(|holder| holder.node == from);
    let rank = rank.expect("the leaving node is a holder");
    entry.holders[rank].set_stage(Stage::Leaving);
    if let Some(to) = to {
        entry.holders.insert(rank + 1, new_holder(to));
    }
    entry
}
