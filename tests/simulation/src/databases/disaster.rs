//! Disasters, after which a database may never serve again. Around each of them,
//! the operator moves, drops and undrops a database among the usual faults.
//!
//! The nodes then have time to act by themselves, and the operator finally drops all databases, as
//! it must before it restores them. `cluster::last_copy` judges what the nodes do with their files.

use std::ops::ControlFlow;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use calamus_client::{Client, Credentials, Options};
use calamus_disk::Disk;
use calamus_disk::sim::Call;
use calamus_engine::backup::{NewNode, RestoreOptions};
use calamus_host::startup::refill;
use calamus_replication::cluster::membership;
use rand::seq::SliceRandom;
use tokio::time::{sleep, timeout};

use super::operator::{Operator, announce};
use super::recovery::recover_copies;
use super::tenant::Tenant;
use super::{PATIENCE, among_faults, entry_of, fail, heal, insist, settle};
use crate::cluster::named::{self, catalog, holders_of};
use crate::cluster::{Member, backups, cluster, directory, last_copy, steps, wait_until};
use crate::faults::Faults;
use crate::plan::{one_of, time_between};
use crate::trace;

const POLL: Duration = Duration::from_millis(50);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Disaster {
    /// Most machines are lost, and `restore --replace` brings any earlier catalog to a survivor.
    Restore,
    /// The same with `cluster recover`. The survivor's catalog may lag.
    Recovery,
    /// A leader commits a record with a wrong digest.
    FaultyMemory,
}

pub(super) async fn run(disaster: Disaster, operator: &Operator) {
    if disaster == Disaster::FaultyMemory {
        spoil_a_record(operator).await;
    } else {
        lose_the_cluster(operator).await;
    }
    drop_all().await;
}

/// The names of up to three nodes.
fn draw_nodes(fewest: usize) -> Vec<&'static str> {
    let members = cluster().members().into_iter();
    let mut nodes: Vec<_> = members.map(|member| member.name.as_str()).collect();
    nodes.shuffle(&mut rand::rng());
    nodes.truncate(rand::random_range(fewest..=3));
    nodes
}

/// Moves a database at random, with at least `fewest_copies`, or drops and undrops it.
async fn change(operator: &Operator, tenant: &Tenant, fewest_copies: usize) {
    sleep(time_between(100.0, 1000.0)).await;
    if rand::random_bool(0.2) {
        operator.drop_database(tenant, None).await;
        return operator.undrop(tenant, None).await;
    }
    let nodes = draw_nodes(fewest_copies);
    announce("move", &format!("{tenant} to {nodes:?}"));
    if let Err(error) = operator.client.move_database(&tenant.id, &nodes).await {
        trace::note(format_args!("OPERATOR the move has failed: {error}"));
    }
}

/// Makes changes and calls for `time`, and interrupts the last ones.
async fn change_for(time: Duration, operator: &Operator, tenant: &Tenant, fewest_copies: usize) {
    let changing = async {
        loop {
            change(operator, tenant, fewest_copies).await;
        }
    };
    let _ = timeout(time, Box::pin(tenant.call_during(changing))).await;
}

/// The database keeps three copies, because no follower could contradict a leader that is alone.
async fn spoil_a_record(operator: &Operator) {
    let tenant = operator.create("red", operator.home()).await;
    // Followers that are in step meet a record at the same moment, so usually one of them lags.
    let mut stall = None;
    if rand::random_bool(0.8) {
        let holder = one_of(&holders_of(&entry_of(&tenant.id)));
        trace::note(format_args!(
            "FAULT the folder of {tenant} hangs on {}",
            holder.name
        ));
        stall = Some(holder.state().disk.stall(Call::Sync, &tenant.id));
        pass_leadership_around(&tenant, holder).await;
    }
    cluster().register.lock().to_spoil = Some(tenant.id.clone());
    sleep(time_between(200.0, 400.0)).await;
    tenant.burst().await;
    sleep(time_between(300.0, 1500.0)).await;
    drop(stall);
    among_faults(change_for(
        time_between(2000.0, 6000.0),
        operator,
        &tenant,
        3,
    ))
    .await;
    steps::disarm();
}

/// Asks each holder but one to lead. That may fail.
async fn pass_leadership_around(tenant: &Tenant, left_out: &Member) {
    let entry = entry_of(&tenant.id);
    let options = Options {
        deadline: Duration::from_secs(1),
        ..Options::default()
    };
    let credentials = Credentials::default().for_database(&entry.name);
    let Ok(client) = Client::connect_as(cluster().addresses(), options, credentials).await else {
        return;
    };
    for holder in &entry.holders {
        if holder.node != left_out.name {
            announce("transfer", &format!("{tenant} to {}", holder.node));
            let _ = client.cluster().transfer(&holder.node).await;
        }
    }
}

async fn lose_the_cluster(operator: &Operator) {
    let mut faults = Faults::default();
    let faults_and_healing = async {
        faults.inject().await;
        heal(&mut faults);
        std::future::pending::<!>().await
    };
    let work = async {
        let tenant = operator.create("red", &draw_nodes(1)).await;
        for _ in 0..rand::random_range(1..=3) {
            tenant.call_during(change(operator, &tenant, 1)).await;
        }
        change_for(time_between(100.0, 1500.0), operator, &tenant, 1).await;
    };
    tokio::select! {
        () = Box::pin(work) => {}
        never = keep_backing_up(), if cluster().plan.takes_backups => match never {},
        never = faults_and_healing => match never {},
    }
    steps::disarm();
    heal(&mut faults);

    let first = draw_survivor();
    let mut others = cluster().members();
    others.retain(|member| member.name != first.name && rand::random_bool(0.3));
    begin_again(first, &others).await;
    sleep(time_between(1000.0, 4000.0)).await;
}

/// Backs up `default` on any node after the catalog has changed. It skips most unsettled catalogs,
/// which would far outnumber the others.
async fn keep_backing_up() -> ! {
    let mut version = 0;
    loop {
        sleep(POLL).await;
        let catalog = catalog();
        let has_changed = catalog.version() != version;
        version = catalog.version();
        let is_settled = catalog.entries().all(|entry| entry.is_settled);
        if has_changed && (is_settled || rand::random_bool(0.2)) {
            back_up(one_of(&cluster().members())).await;
        }
    }
}

/// Returns when the backup is complete, or has failed.
pub async fn back_up(member: &Member) {
    member.state().is_asked_for_backup = true;
    while member.state().is_asked_for_backup {
        sleep(POLL).await;
    }
}

/// A node whose `default` can be recovered. One that has a copy is more likely.
fn draw_survivor() -> &'static Member {
    let mut candidates = cluster().members();
    for entry in catalog().entries() {
        candidates.extend(holders_of(entry).repeat(4));
    }
    candidates.retain(|member| {
        let state = member.state();
        !state.had_rot
            && state
                .disk
                .exists(&directory().join("node.meta"))
                .unwrap_or(false)
    });
    one_of(&candidates)
}

/// Makes `first` a new cluster, from any backup if there is one. The `others` join it, and keep only
/// their named databases. All further machines are lost.
pub async fn begin_again(first: &'static Member, others: &[&'static Member]) {
    for member in cluster().members() {
        member.cut_power(Duration::ZERO);
        let mut state = member.state();
        state.serves = false;
        state.view = None;
    }
    cluster().begin_timeline();
    let mut recovered = Vec::new();
    if !cluster().has_backup.load(Ordering::Relaxed) && rand::random() {
        let recovering = tokio::task::spawn_blocking(|| recover_copies(first));
        recovered = recovering.await.expect("a panic ends the run");
    }
    let replaced = tokio::task::spawn_blocking(|| replace_default(first)).await;
    replaced.expect("a panic ends the run");
    first.state().has_joined = true;
    first.state().serves = true;
    for member in others {
        keep_only_copies(member);
        member.state().has_joined = false;
        crate::operator::add_node(member);
    }
    if !recovered.is_empty() && rand::random() {
        sleep(time_between(10.0, 1000.0)).await;
        trace::note(format_args!("FAULT the power fails around the adoption"));
        first.cut_power(Duration::ZERO);
    }
    wait_until("the new cluster has formed", PATIENCE, || {
        cluster().is_settled()
    })
    .await;
    for copy in &recovered {
        copy.require_service().await;
    }
}

fn replace_default(member: &Member) {
    let disk: Arc<dyn Disk> = Arc::new(member.state().disk.clone());
    let replaced = if cluster().has_backup.load(Ordering::Relaxed) {
        announce("catalog restored", &member.name);
        let address = member.address();
        let node = NewNode {
            name: &member.name,
            listen: &address,
            advertise: &address,
            membership: Some(&membership::of_node_alone),
        };
        let mut go_on = |_| ControlFlow::Continue(());
        let restored = backups().restore(&disk, directory(), node, &draw_restore(), &mut go_on);
        restored.map(drop)
    } else {
        announce("catalog recovered", &member.name);
        last_copy::recover(&disk, directory())
    };
    replaced.unwrap_or_else(|error| fail(format!("{} cannot begin again: {error}", member.name)));
    refill::abandon(&*disk, directory()).expect("the disk works");
}

/// An older backup is more likely.
fn draw_restore() -> RestoreOptions {
    let chains = backups().list().expect("their disk works").chains;
    let all = chains.iter().flat_map(|chain| &chain.backups);
    let ids: Vec<_> = all.map(|backup| backup.manifest.backup_id()).collect();
    let mut options = RestoreOptions::default();
    cluster().plan.sizes.apply(&mut options.engine);
    options.upto = Some(one_of(&ids[..rand::random_range(1..=ids.len())]));
    options.replace = true;
    options
}

fn keep_only_copies(member: &Member) {
    let disk = member.state().disk.clone();
    let mut names = disk.list_dir(directory()).expect("the disk works");
    names.retain(|name| name != named::FOLDER);
    for name in names {
        let path = directory().join(name);
        let removed = if disk.list_dir(&path).is_ok() {
            disk.remove_dir_all(&path)
        } else {
            disk.remove_file(&path)
        };
        removed.expect("the disk works");
    }
    disk.sync_dir(directory()).expect("the disk works");
}

/// Drops all databases with `--keep 0`, and waits until their entries are gone.
pub async fn drop_all() {
    let client = Operator::connect().await.client;
    // A command that the disaster has interrupted may still undo a drop.
    let attempt = async || {
        let databases = client
            .databases()
            .await
            .map_err(|error| error.to_string())?;
        let Some(database) = databases.first() else {
            return Ok(());
        };
        let dropped = client
            .drop_database(&database.id, Some(Duration::ZERO))
            .await;
        dropped.map_err(|error| error.to_string())?;
        Err(format!("{} was still listed", database.name))
    };
    insist("drop all databases", PATIENCE, attempt).await;
    settle(&[]).await;
}
