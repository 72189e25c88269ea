//! One run, from its seed to its report. It has five phases:
//!
//! 1. The cluster forms, and the loads begin.
//! 2. Faults come and go, while the operator works.
//! 3. Only a quorum is healed, and must commit a write. The other faults stay. Some runs then cut
//!    the power of all nodes, and one of them does not return.
//! 4. Everything is healed, and all nodes must catch up. The loads end, and are checked.
//! 5. The nodes stop. Their directories must be sound, and their data files equal.

use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use calamus_client::{Client, Op, Txn};
use calamus_disk::{CrashChoice, Disk, SimDisk};
use calamus_engine::offline::check_directory;
use calamus_engine::store::AppliedState;
use calamus_proto::era_of;
use rand::seq::SliceRandom;
use tokio::time::{sleep, timeout};
use tracing_subscriber::filter::Targets;

use crate::cluster::{Cluster, Member, cluster, directory, machine_names, wait_until};
use crate::faults::Faults;
use crate::load::{self, Loads};
use crate::plan::{Given, Plan, time_between};
use crate::trace::{self, require};
use crate::{backups, databases, heap, kernel, operator, repairs, rollback, sites};

/// How soon a healthy quorum must commit a write.
const PROGRESS_LIMIT: Duration = Duration::from_secs(10);
/// How long a healthy cluster may take for each of the later steps.
const STEP_LIMIT: Duration = Duration::from_secs(100);
/// No run takes this long unless a step hangs.
const RUN_LIMIT: Duration = Duration::from_secs(300);
/// One in so many plain runs rolls a machine back.
const SEED_WITH_ROLLBACK: u64 = 7;

/// Simulates one seed, prints its trace and its report, and ends the program.
pub fn simulate(seed: u64, given: Given, planted: String, log: Targets, has_lent_heap: bool) -> ! {
    simulate_with(seed, log, has_lent_heap, async move || {
        let ended = timeout(RUN_LIMIT, direct(seed, given, planted)).await;
        require!(
            ended.is_ok(),
            "the run does not end{}",
            cluster().describe()
        );
    })
}

/// The same for a run that `director` leads, on the machine of the clients.
#[expect(unsafe_code, reason = "it changes the allocator")]
pub fn simulate_with(
    seed: u64,
    log: Targets,
    has_lent_heap: bool,
    director: impl AsyncFnOnce() + 'static,
) -> ! {
    trace::capture(log);
    let threads = std::fs::read_dir("/proc/self/task").expect("/proc is mounted");
    assert_eq!(threads.count(), 1, "a simulation needs a program to itself");
    // SAFETY: there is no other thread, and so no earlier simulation. The kernel's further threads
    // allocate nothing. A job lends its memory to one run at a time.
    unsafe { heap::take_over(has_lent_heap) };
    kernel::run(seed, &machine_names(), move || {
        let mut runtime = tokio::runtime::Builder::new_current_thread();
        let runtime = runtime.enable_all().build().expect("a runtime can start");
        runtime.block_on(director());
        trace::finish(None)
    });
    trace::fail("all threads wait for ever")
}

async fn direct(seed: u64, given: Given, planted: String) {
    let mut plan = Plan::draw(given.fault);
    plan.uses_layers = given.uses_layers;
    if let Some(voters) = given.voters {
        plan.voters = voters.into();
    }
    if given.has_schedule {
        plan = backups::adapt(plan.with_schedule(), seed);
    } else if given.has_replicas {
        plan = plan.with_replicas();
        plan.has_databases = given.has_databases;
    } else if given.has_databases {
        plan = plan.with_databases();
        plan.takes_backups = databases::takes_backups(seed);
        if databases::loses_copies(seed) {
            plan.faults.retain(|kind| !kind.damages_files());
        }
    }
    let rolls_back = if given.has_replicas || given.has_schedule {
        false
    } else if given.has_databases {
        databases::rolls_back(seed)
    } else {
        seed.is_multiple_of(SEED_WITH_ROLLBACK)
    };
    if rolls_back {
        plan = plan.with_rollback();
    }
    plan.vary();
    if !given.has_replicas && !given.has_databases && !given.has_schedule {
        plan.add_extras(given.extra);
    }
    trace::note(format_args!("{plan:?}"));
    Cluster::found(plan, planted).await;
    if given.has_replicas {
        Box::pin(sites::run(seed)).await;
        stop_and_compare().await;
        return sites::databases::compare_copies();
    }
    if given.has_databases || given.has_schedule {
        if given.has_schedule {
            Box::pin(backups::run(seed)).await;
        } else {
            Box::pin(databases::run(seed)).await;
        }
        catch_up().await;
        stop_and_compare().await;
        return databases::compare_copies();
    }
    let client = load::connect().await;
    let loads = Loads::begin().await;

    let faults_and_healing = async {
        let mut faults = Faults::default();
        if rolls_back {
            rollback::of_a_machine(&mut faults).await;
        } else {
            faults.inject().await;
        }
        operator::IS_DONE.store(true, Ordering::Relaxed);
        heal_a_quorum(&mut faults, &client).await;
        trace::note("PHASE everything is healed");
        faults.heal(&cluster().machines.iter().collect::<Vec<_>>());
    };
    tokio::join!(
        faults_and_healing,
        operator::change_membership(&client),
        operator::upgrade_layers(),
        operator::back_up_and_restore(),
    );

    commit_a_write(&client, &cluster().members()).await;
    catch_up().await;
    trace::note("PHASE the loads end");
    loads.end(&client).await;
    repairs::finish().await;
    catch_up().await;
    operator::back_up_everything().await;
    trace::note("PHASE the nodes stop");
    stop_and_compare().await;
}

async fn heal_a_quorum(faults: &mut Faults, client: &Client) {
    let mut members = cluster().members();
    let quorum = members.len() / 2 + 1;
    // Such a node may be about to give up its vote for a refill.
    members.retain(|member| {
        let state = member.state();
        !state.had_rot && !state.had_full_disk
    });
    let voters_are_known = cluster().is_settled() && !operator::IS_CHANGING.load(Ordering::Relaxed);
    if !voters_are_known || members.len() < quorum {
        return;
    }

    members.shuffle(&mut rand::rng());
    members.truncate(quorum);
    let names: Vec<&String> = members.iter().map(|member| &member.name).collect();
    trace::note(format_args!("PHASE only {names:?} are healed"));
    trace::count("runs that healed only a quorum first", 1);
    faults.heal(&members);
    abandon_all_but(&members);
    commit_a_write(client, &members).await;

    let everyone = cluster().members();
    let are_all_sound = everyone.iter().all(|member| {
        let state = member.state();
        !state.had_rot && !state.had_full_disk && !state.has_lost_directory
    });
    if are_all_sound && rand::random_bool(0.5) {
        faults.heal(&everyone);
        abandon_all_but(&everyone);
        lose_the_power_and_a_node(client, everyone).await;
    }
    abandon_all_but(&cluster().members());
}

/// Lets the operator accept the loss of the other nodes, and of none of these.
fn abandon_all_but(kept: &[&Member]) {
    for member in cluster().members() {
        member.state().is_abandoned = kept.iter().all(|one| one.name != member.name);
    }
}

/// Cuts the power of all nodes under load. The others must commit a write without one of them. The
/// summary counts how often they need the operator for that.
async fn lose_the_power_and_a_node(client: &Client, mut members: Vec<&'static Member>) {
    sleep(time_between(500.0, 1500.0)).await;
    // The operator may have begun an upgrade or a change meanwhile.
    if !cluster().is_settled() || operator::IS_CHANGING.load(Ordering::Relaxed) {
        return;
    }
    members.shuffle(&mut rand::rng());
    for member in &members {
        member.cut_power(time_between(10.0, 300.0));
    }
    let lost = members.pop().expect("there are nodes");
    lost.state().down_until = Duration::MAX;
    abandon_all_but(&members);
    trace::note(format_args!(
        "PHASE the power of all nodes fails, and {} stays down",
        lost.name
    ));

    let began = kernel::now();
    commit_a_write(client, &members).await;
    trace::count("power cuts with one node gone", 1);
    if time_until_loss_is_accepted(&members, began).is_some() {
        trace::count("power cuts with one node gone that needed the operator", 1);
    }
}

/// For how long after `began` the operator's stops left the healed nodes without a quorum. A stop
/// counts only once it has ended, so one that hangs excuses nothing.
fn time_with_stops(healed: &[&Member], began: Duration) -> Duration {
    let mut ends = Vec::new();
    for member in healed {
        ends.push(member.state().stopped_at);
    }
    ends.sort_unstable();
    let quorum = cluster().members().len() / 2 + 1;
    ends.truncate(quorum);
    let last_end = ends.pop().unwrap_or_default();
    last_end.saturating_sub(began)
}

/// How long after `began` the operator first accepted a loss on one of these nodes, if at all.
fn time_until_loss_is_accepted(members: &[&Member], began: Duration) -> Option<Duration> {
    let mut times = Vec::new();
    for member in members {
        times.extend(&member.state().accepted_losses);
    }
    let later = times
        .iter()
        .filter_map(|at: &Duration| at.checked_sub(began));
    later.min()
}

async fn commit_a_write(client: &Client, healed: &[&Member]) {
    let began = kernel::now();
    let write = async {
        let put = || {
            Txn::new()
                .then(Op::put("progress", "key", "value"))
                .idempotent()
        };
        while let Err(error) = client.txn(put()).await {
            trace::note(format_args!("the write has failed: {error}"));
            sleep(Duration::from_millis(100)).await;
        }
    };
    let mut write = pin!(write);
    let mut left = PROGRESS_LIMIT;
    while timeout(left, &mut write).await.is_err() {
        let time_for_operator = time_until_loss_is_accepted(healed, began).unwrap_or_default();
        let limit = PROGRESS_LIMIT + time_with_stops(healed, began).max(time_for_operator);
        left = (began + limit).saturating_sub(kernel::now());
        require!(
            !left.is_zero(),
            "a healthy quorum has committed no write in {limit:?}{}",
            cluster().describe()
        );
    }
    trace::note(format_args!(
        "a write has committed after {:.0?}",
        kernel::now().saturating_sub(began)
    ));
}

fn applied_index(member: &Member) -> Option<u64> {
    let state = member.state();
    if !state.has_reported {
        return None;
    }
    Some(state.view.as_ref()?.status.applied?.index)
}

/// Waits until all nodes vote, and have applied what is committed now.
pub async fn catch_up() {
    let committed = cluster().ledger.lock().last_committed();
    let has_caught_up = |member| applied_index(member) >= committed.map(|index| index.0);
    wait_until("all nodes have caught up", STEP_LIMIT, || {
        cluster().is_settled() && cluster().members().into_iter().all(has_caught_up)
    })
    .await;
}

/// The checkpoint of a directory, which must pass `check` and hold a state that the cluster has had.
fn checked_state(who: &str, disk: SimDisk) -> AppliedState {
    let disk: Arc<dyn Disk> = Arc::new(disk);
    let report = check_directory(&disk, directory(), &mut |_| {});
    let report = report.unwrap_or_else(|error| trace::fail(format!("{who}: {error}")));
    require!(
        repairs::is_repaired(&report),
        "{who} fails its check: {:?}",
        report.findings
    );
    let state = report.meta.expect("the check has read it").checkpoint;
    // This ledger ends at a forced promotion.
    if let Some(last) = state.log_id
        && era_of(last.term.0) == 0
    {
        let entry = (0, last.index);
        let mut ledger = cluster().ledger.lock();
        ledger.has_committed(who, entry, state.chain);
        ledger.has_applied(who, entry, state.digest.0);
    }
    state
}

/// Stops all nodes, checks their directories, and compares their data files.
pub async fn stop_and_compare() {
    let members = cluster().members();
    for member in &members {
        let mut state = member.state();
        state.is_asked_to_stop = true;
        state.down_until = Duration::MAX;
    }
    let has_stopped = |member: &&Member| member.state().process.is_none();
    wait_until("all nodes have stopped", STEP_LIMIT, || {
        members.iter().all(has_stopped)
    })
    .await;

    // A leader may write on its own until it stops, so the checkpoints need not be the same.
    let mut files = BTreeMap::new();
    for member in members {
        let name = &member.name;
        let disk = member.state().disk.clone();
        if member.state().had_rot {
            repairs::sync_hidden_rot(&disk);
        }
        checked_state(
            &format!("{name} after a power cut"),
            disk.crash(CrashChoice::LoseAll),
        );
        let state = checked_state(name, disk);

        let file = member.data_file().expect("the check has found it");
        let mut bytes = vec![0; file.len().expect("the disk works") as usize];
        file.read_exact_at(&mut bytes, 0).expect("the disk works");
        // Two rival promotions use the same log ids.
        let checkpoint = (state.log_id, state.chain);
        match files.get(&checkpoint) {
            Some((other, same)) => {
                require!(
                    *same == bytes,
                    "the data files of {other} and {name} differ"
                );
                trace::count("pairs of equal data files", 1);
            }
            None => drop(files.insert(checkpoint, (name, bytes))),
        }
    }
}
