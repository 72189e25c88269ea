//! A run with `--databases`. It has four phases:
//!
//! 1. The operator works on two names at once, among faults and power cuts after chosen steps.
//! 2. If a chosen step has not had its power cut yet, a further database passes through all steps.
//! 3. The folders of one database are full, hung or damaged, and the others must keep committing.
//! 4. Every entry must settle, and every copy must close. The copies must then be equal.
//!
//! | file | job |
//! | --- | --- |
//! | `operator` | creates, moves, drops and undrops |
//! | `isolation` | the faults of one database's folders |
//! | `tenant` | the client of one database, and the promises that it checks |

mod isolation;
mod operator;
mod tenant;

use std::fmt::Display;
use std::sync::Arc;
use std::time::Duration;

use calamus_disk::{CrashChoice, Disk};
use calamus_engine::care::check_directory;
use calamus_host::catalog::{Entry, EntryRules, State};
use tokio::time::{sleep, timeout};

use self::operator::Operator;
use crate::cluster::named::{self, catalog, folder_of, holders_of};
use crate::cluster::{Member, cluster, steps, wait_until};
use crate::faults::Faults;
use crate::plan::time_between;
use crate::trace::{self, require};

/// How long anything may take. It outlasts all faults, and the pauses of a copy that has failed.
const PATIENCE: Duration = Duration::from_secs(45);
/// One power cut may keep a node from the step of another, so one database may be too few.
const FURTHER_DATABASES: usize = 3;

/// Returns when the nodes may stop.
pub async fn run(seed: u64) {
    let operator = Operator::connect().await;
    steps::aim(seed);
    let faults_and_healing = async {
        let mut faults = Faults::default();
        faults.inject().await;
        trace::note("PHASE everything is healed");
        faults.heal(&cluster().members());
    };
    let (moved, recreated, ()) = tokio::join!(
        Box::pin(operator.move_and_undrop("red")),
        Box::pin(operator.use_a_name_twice("blue", "green")),
        faults_and_healing,
    );
    let kept = [moved.id.as_str(), recreated.id.as_str()];
    settle(&kept).await;

    for further in 0.. {
        let missed = steps::hasten();
        if missed.is_empty() {
            break;
        }
        require!(
            further < FURTHER_DATABASES,
            "no node has reached {missed:?}"
        );
        trace::note(format_args!("PHASE a further database for {missed:?}"));
        Box::pin(operator.pass_all_steps("grey")).await;
        settle(&kept).await;
    }

    Box::pin(isolation::run(seed, &moved, &recreated, &operator.client)).await;

    trace::note("PHASE the databases close");
    settle(&kept).await;
    for tenant in [&moved, &recreated] {
        tenant.commit_within(PATIENCE).await;
        tenant.check_history();
    }
    wait_until("all copies are closed and sound", PATIENCE, || {
        kept.into_iter().all(is_closed)
    })
    .await;
}

/// Repeats `attempt` until it succeeds. If that takes longer than `limit`, the run fails.
async fn insist<T, E: Display>(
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
fn fail(violation: impl Display) -> ! {
    trace::fail(format!("{violation}{}", cluster().describe()))
}

/// The entry of a database that the operator has not deleted.
fn entry_of(id: &str) -> Arc<Entry> {
    let entry = catalog().get(id).cloned();
    entry.unwrap_or_else(|| fail(format!("the catalog has lost the database {id}")))
}

/// Waits until all nodes run, and the catalog has only these databases, with nothing left to do.
async fn settle(ids: &[&str]) {
    let is_settled = |id: &&str| {
        let entry = entry_of(id);
        let all_stay = entry.wanted().count() == entry.holders.len();
        entry.state() == State::Ready && entry.is_settled && all_stay
    };
    let runs = |member: &Member| member.state().process.is_some();
    wait_until("every entry is settled or gone", PATIENCE, || {
        catalog().entries().len() == ids.len()
            && ids.iter().all(is_settled)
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

/// Checks the disks, once the nodes have stopped.
pub fn compare_copies() {
    for member in cluster().members() {
        let durable = member.state().disk.crash(CrashChoice::LoseAll);
        named::check_folders(member, &durable);
    }
    for entry in catalog().entries() {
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
}

/// The data file of a copy, whose directory must pass `check`.
fn checked_data(member: &Member, id: &str) -> Vec<u8> {
    let who = format!("the copy of {id} on {}", member.name);
    let disk: Arc<dyn Disk> = Arc::new(member.state().disk.clone());
    let report = check_directory(&disk, &folder_of(id), &mut |_| {});
    let report = report.unwrap_or_else(|error| fail(format!("{who}: {error}")));
    require!(
        report.is_clean(),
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
