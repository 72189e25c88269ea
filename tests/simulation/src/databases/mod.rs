//! A run with `--databases`. The seed gives it a [`Theme`]. Most themes have four phases:
//!
//! 1. The operator works, among faults and power cuts after chosen steps.
//! 2. If a chosen step has not had its power cut yet, a further database passes through all steps.
//! 3. The folders of one database may be full, hung or damaged, and the others must keep committing.
//! 4. Every entry must settle, and every copy must close. One database then gets work that it must
//!    do without a call. In the end, the copies must be equal.
//!
//! In the others, a disaster interrupts the first phase.
//!
//! | file | job |
//! | --- | --- |
//! | `operator` | creates, moves, drops and undrops, and moves a port |
//! | `disaster` | a catalog that is restored or recovered, and a leader with faulty memory |
//! | `recovery` | copies that are recovered with the catalog |
//! | `renewal` | nodes that are replaced as soon as the last is ready, and the claims of health |
//! | `isolation` | the faults of one database's folders |
//! | `rollback` | a folder or a machine that returns to an earlier image |
//! | `callers` | clients that know only a name or a port |
//! | `misled` | new clients that reach a name's former database |
//! | `unattended` | work that a closed database must do by itself |
//! | `lag` | nodes whose catalog grows old during a command, or goes back in a restart |
//! | `lease` | a tenant's lease |
//! | `lifetime` | a tenant's key that expires after the run |
//! | `tenant` | the client of one database, and the promises that it checks |

pub mod callers;
pub mod disaster;
mod isolation;
pub mod lag;
mod lease;
mod lifetime;
mod misled;
mod operator;
mod recovery;
pub mod renewal;
mod rollback;
mod tenant;
pub mod unattended;

use std::fmt::Display;
use std::sync::Arc;
use std::time::Duration;

use calamus_disk::{CrashChoice, Disk};
use calamus_engine::offline::check_directory;
use calamus_engine::small_file;
use calamus_host::catalog::{Entry, EntryRules, State};
use serde::Deserialize;
use tokio::time::{sleep, timeout};

use self::disaster::Disaster;
use self::isolation::FolderFault;
pub use self::operator::Operator;
pub use self::tenant::Tenant;
use crate::cluster::named::{self, catalog, folder_of, holders_of};
use crate::cluster::{Member, cluster, steps, wait_until};
use crate::faults::Faults;
use crate::plan::{one_of, time_between};
use crate::repairs;
use crate::trace::{self, require};

/// How long anything may take. It outlasts all faults, and the pauses of a copy that has failed.
pub const PATIENCE: Duration = Duration::from_secs(45);
/// A copy that closes with an unapplied entry opens again after this time.
const UNAPPLIED_PAUSE: Duration = Duration::from_secs(60);
/// One power cut may keep a node from the step of another, so one database may be too few.
const FURTHER_DATABASES: usize = 3;

/// What a run has besides the usual faults. One theme for each seed keeps the runs short.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Theme {
    Commands,
    NodeReplaced,
    Renewal,
    Folder(FolderFault),
    Disaster(Disaster),
    Rollback,
}

impl Theme {
    /// Their number has no factor in common with the period of the power cuts in `steps`.
    const IN_TURN: [Theme; 13] = [
        Theme::Commands,
        Theme::Folder(FolderFault::Full),
        Theme::Folder(FolderFault::Hung),
        Theme::Folder(FolderFault::Damaged),
        Theme::NodeReplaced,
        Theme::Renewal,
        Theme::Disaster(Disaster::Restore),
        Theme::Disaster(Disaster::Recovery),
        Theme::Disaster(Disaster::FaultyMemory),
        Theme::Commands,
        Theme::Disaster(Disaster::Restore),
        Theme::Rollback,
        Theme::Rollback,
    ];

    fn of(seed: u64) -> Theme {
        Theme::IN_TURN[seed as usize % Theme::IN_TURN.len()]
    }
}

/// Whether the operator of this seed backs up `default`.
pub fn takes_backups(seed: u64) -> bool {
    Theme::of(seed) == Theme::Disaster(Disaster::Restore)
}

/// Whether this seed takes copies away by itself. Rot could then hit one that has no substitute.
pub fn loses_copies(seed: u64) -> bool {
    matches!(
        Theme::of(seed),
        Theme::NodeReplaced | Theme::Renewal | Theme::Disaster(_)
    )
}

/// Whether this seed returns a folder or a machine to an earlier image.
pub fn rolls_back(seed: u64) -> bool {
    Theme::of(seed) == Theme::Rollback
}

/// Returns when the nodes may stop.
pub async fn run(seed: u64) {
    let theme = Theme::of(seed);
    trace::note(format_args!(
        "PHASE the operator begins; the theme is {theme:?}"
    ));
    let mut operator = Operator::connect().await;
    // A power cut after a step could hit the witness of a rollback.
    if theme != Theme::Rollback {
        steps::aim(seed);
    }
    let mut tenants = match theme {
        Theme::Disaster(disaster) => return Box::pin(disaster::run(disaster, &operator)).await,
        Theme::Rollback => vec![Box::pin(rollback::run(&operator)).await],
        Theme::NodeReplaced => {
            let tenant = among_faults(Box::pin(replace_a_node(&operator))).await;
            operator = Operator::connect().await;
            vec![tenant]
        }
        Theme::Renewal => vec![among_faults(Box::pin(renewal::run(&operator))).await],
        Theme::Commands | Theme::Folder(_) => among_faults(Box::pin(story(&operator))).await,
    };
    repairs::finish().await;
    settle(&tenants).await;
    reach_missed_steps(&operator, &tenants).await;

    if let Theme::Folder(fault) = theme {
        if tenants.len() == 1 {
            tenants.push(operator.create("white", operator.home()).await);
        }
        Box::pin(isolation::run(
            fault,
            &tenants[0],
            &tenants[1],
            &operator.client,
        ))
        .await;
    }

    trace::note("PHASE the databases close");
    settle(&tenants).await;
    for tenant in &tenants {
        tenant.commit_within(PATIENCE).await;
        tenant.check_history();
    }
    let ids: Vec<&str> = tenants.iter().map(|tenant| tenant.id.as_str()).collect();
    wait_until_at_rest(&ids, PATIENCE).await;
    Box::pin(unattended::run(&tenants[0], seed)).await;
    tenants[0].check_lifetime().await;
    settle(&tenants).await;
    wait_until_at_rest(&ids, PATIENCE).await;
}

/// Waits until the holders of these databases have closed them, and have no work left.
pub async fn wait_until_at_rest(ids: &[&str], limit: Duration) {
    // The last reports may be from before the last writes have opened the copies.
    sleep(Duration::from_secs(1)).await;
    let is_at_rest = |id: &&str| is_closed(id) && !opens_again(id);
    let what = "all copies are sound, and stay closed";
    wait_until(what, limit, || ids.iter().all(is_at_rest)).await;
    if ids.iter().any(|id| has_unapplied_entry(id)) {
        trace::count("copies that have closed with an unapplied entry", 1);
        let has_applied = |id: &&str| is_at_rest(id) && !has_unapplied_entry(id);
        let limit = UNAPPLIED_PAUSE + limit;
        wait_until(what, limit, || ids.iter().all(has_applied)).await;
    }
}

/// Returns once `work` is done, and the plan's faults have come and gone.
pub async fn among_faults<T>(work: impl Future<Output = T>) -> T {
    let faults_and_healing = async {
        let mut faults = Faults::default();
        faults.inject().await;
        heal(&mut faults);
    };
    tokio::join!(work, faults_and_healing).0
}

fn heal(faults: &mut Faults) {
    trace::note("PHASE everything is healed");
    faults.heal(&cluster().machines.iter().collect::<Vec<_>>());
}

/// Draws the operator's commands. Returns the databases that stay, which are on the same nodes.
async fn story(operator: &Operator) -> Vec<Tenant> {
    let moved = Box::pin(operator.move_and_undrop("red"));
    let recreated = Box::pin(operator.use_a_name_twice("blue", "green"));
    match rand::random_range(0..10) {
        0..3 => vec![moved.await],
        3..6 => vec![recreated.await],
        6..9 => vec![Box::pin(operator.move_a_port("red", "blue")).await],
        _ => <[Tenant; 2]>::from(tokio::join!(moved, recreated)).into(),
    }
}

/// Adds a node and removes a holder, so that the planner moves a database.
async fn replace_a_node(operator: &Operator) -> Tenant {
    let tenant = operator.create("red", &[]).await;
    let have_settled = || wait_until("all nodes vote", PATIENCE, || cluster().is_settled());
    let replace = async {
        let new = &cluster().machines[cluster().plan.voters];
        crate::operator::add_node(new);
        have_settled().await;
        let old = one_of(&holders_of(&entry_of(&tenant.id)));
        crate::operator::remove_node(&operator.client, old).await;
        have_settled().await;
    };
    tenant.call_during(replace).await;
    tenant
}

/// Creates further databases until each chosen step has had its power cut.
async fn reach_missed_steps(operator: &Operator, tenants: &[Tenant]) {
    for further in 0.. {
        let missed = steps::hasten();
        if missed.is_empty() {
            return;
        }
        require!(
            further < FURTHER_DATABASES,
            "no node has reached {missed:?}"
        );
        trace::note(format_args!("PHASE a further database for {missed:?}"));
        Box::pin(operator.pass_all_steps("grey")).await;
        settle(tenants).await;
    }
}

/// Repeats `attempt` until it succeeds. If that takes longer than `limit`, the run fails.
pub async fn insist<T, E: Display>(
    what: &str,
    limit: Duration,
    mut attempt: impl AsyncFnMut() -> Result<T, E>,
) -> T {
    let mut last_error = "none".to_owned();
    let attempts = Box::pin(async {
        loop {
            match attempt().await {
                Ok(value) => return value,
                Err(error) => last_error = error.to_string(),
            }
            trace::note(format_args!("cannot {what} yet: {last_error}"));
            sleep(time_between(100.0, 400.0)).await;
        }
    });
    let ended = timeout(limit, attempts).await;
    ended.unwrap_or_else(|_| {
        fail(format!(
            "cannot {what} in {limit:?}; last error: {last_error}"
        ))
    })
}

/// Fails the run, and describes all nodes and copies.
pub fn fail(violation: impl Display) -> ! {
    trace::fail(format!("{violation}{}", cluster().describe()))
}

/// The entry of a database that the operator has not deleted.
pub fn entry_of(id: &str) -> Arc<Entry> {
    let entry = catalog().get(id).cloned();
    entry.unwrap_or_else(|| fail(format!("the catalog has lost the database {id}")))
}

/// Waits until all nodes run, and the catalog has only these databases, with nothing left to do.
async fn settle(tenants: &[Tenant]) {
    let is_settled = |tenant: &Tenant| {
        let entry = entry_of(&tenant.id);
        let all_stay = entry.wanted().count() == entry.holders.len();
        entry.state() == State::Ready && entry.is_settled && all_stay
    };
    let runs = |member: &Member| member.state().process.is_some();
    wait_until("every entry is settled or gone", PATIENCE, || {
        catalog().entries().len() == tenants.len()
            && tenants.iter().all(is_settled)
            && cluster().members().into_iter().all(runs)
    })
    .await;
}

/// Whether each holder reports that its copy is closed, and has no problem.
fn is_closed(id: &str) -> bool {
    holders_of(&entry_of(id)).into_iter().all(|member| {
        let state = member.state();
        let copy = state.copies.iter().find(|copy| copy.id == id);
        copy.is_some_and(|copy| !copy.is_open && copy.problem.is_empty())
    })
}

/// A part of a copy's file `note`.
#[derive(Default, Deserialize)]
struct Note {
    /// It is 0 until the copy has closed in an orderly way.
    due_micros: u64,
    closed_micros: u64,
    lagging: Vec<String>,
}

impl Note {
    fn read(holder: &Member, id: &str) -> Note {
        let disk = holder.state().disk.clone();
        let stored = small_file::read_json::<Note>(&disk, &folder_of(id), "note");
        stored.ok().flatten().unwrap_or_default()
    }
}

/// Whether a holder has closed its copy before it knew that its last entry is committed.
fn has_unapplied_entry(id: &str) -> bool {
    holders_of(&entry_of(id)).into_iter().any(|holder| {
        let note = Note::read(holder, id);
        let pause = note.due_micros.saturating_sub(note.closed_micros);
        Duration::from_micros(pause) == UNAPPLIED_PAUSE
    })
}

/// Whether a holder must still open its copy, after a crash, for its work, or for a holder that lags.
fn opens_again(id: &str) -> bool {
    let entry = entry_of(id);
    for member in holders_of(&entry) {
        let note = Note::read(member, id);
        let holder_lags = note.lagging.iter().any(|name| entry.holder(name).is_some());
        if note.due_micros <= note.closed_micros || holder_lags {
            return true;
        }
    }
    false
}

/// Checks the disks, once the nodes have stopped.
pub fn compare_copies() {
    for member in cluster().members() {
        let durable = member.state().disk.crash(CrashChoice::LoseAll);
        named::check_folders(member, &durable);
    }
    for entry in catalog().entries() {
        compare_copies_of(entry);
    }
}

/// The stopped holders of a database must have sound and equal copies.
pub fn compare_copies_of(entry: &Entry) {
    let holders = holders_of(entry);
    let first = checked_data(holders[0], &entry.id);
    for other in &holders[1..] {
        if checked_data(other, &entry.id) != first {
            fail(format!(
                "the copies of {} on {} and {} differ",
                entry.name, holders[0].name, other.name
            ));
        }
        trace::count("pairs of equal copies", 1);
    }
}

/// The data file of a copy, whose directory must pass `check`.
fn checked_data(member: &Member, id: &str) -> Vec<u8> {
    let who = format!("the copy of {id} on {}", member.name);
    let disk: Arc<dyn Disk> = Arc::new(member.state().disk.clone());
    let report = check_directory(&disk, &folder_of(id), &mut |_| {});
    let report = report.unwrap_or_else(|error| fail(format!("{who}: {error}")));
    require!(
        crate::repairs::is_repaired(&report),
        "{who} fails its check: {:?}",
        report.findings
    );
    let checkpoint = report.meta.expect("the check has read it").checkpoint;
    trace::note(format_args!(
        "{who} ends at {:?} with {:?}",
        checkpoint.log_id, checkpoint.txn_id
    ));

    let file = member.data_file_in(&folder_of(id));
    let file = file.expect("the check has found it");
    let mut bytes = vec![0; file.len().expect("the disk works") as usize];
    file.read_exact_at(&mut bytes, 0).expect("the disk works");
    bytes
}
