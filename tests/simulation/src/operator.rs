//! What an operator does while the faults go on: changes of membership, upgrades, backups and
//! restores.
//!
//! The operator is careful in one respect only: a change of membership begins after the previous
//! one is complete.

use std::ops::ControlFlow;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use calamus_client::{Client, TxnError};
use calamus_disk::ids::LogIndex;
use calamus_disk::{Disk, SimDisk};
use calamus_engine::backup::{NewNode, RestoreError, RestoreOptions};
use calamus_engine::offline::check_directory;
use tokio::time::sleep;

use crate::cluster::{Member, backups, cluster, directory};
use crate::plan::{one_of, time_between};
use crate::trace::{self, require};

const POLL: Duration = Duration::from_millis(50);

/// Set when the operator is to begin nothing new.
pub static IS_DONE: AtomicBool = AtomicBool::new(false);
/// Set while a change of membership is incomplete.
pub static IS_CHANGING: AtomicBool = AtomicBool::new(false);

/// Waits for a while. Returns whether there is time for more work.
async fn goes_on() -> bool {
    sleep(time_between(200.0, 3000.0)).await;
    !IS_DONE.load(Ordering::Relaxed)
}

async fn wait_for(mut condition: impl FnMut() -> bool) {
    while !condition() {
        sleep(POLL).await;
    }
}

fn announce(action: &str, member: &Member) {
    trace::note(format_args!("OPERATOR {action}: {}", member.name));
    trace::count(&format!("operator {action}"), 1);
}

/// Repeats a command until it returns `true`.
async fn insist(mut command: impl AsyncFnMut() -> Result<bool, TxnError>) {
    loop {
        match command().await {
            Ok(true) => return,
            Ok(false) => {}
            Err(error) => trace::note(format_args!("OPERATOR tries again: {error}")),
        }
        sleep(time_between(100.0, 500.0)).await;
    }
}

pub async fn change_membership(client: &Client) {
    let admin = client.cluster();
    let mut unused = cluster().machines[cluster().plan.voters..].iter();
    while cluster().plan.changes_membership && goes_on().await {
        if !cluster().is_settled() {
            continue;
        }
        IS_CHANGING.store(true, Ordering::Relaxed);
        let members = cluster().members();
        let member = one_of(&members);
        let name = &member.name;
        match rand::random_range(0..5) {
            0 => {
                if let Some(new) = unused.next() {
                    add_node(new);
                }
            }
            1 if members.len() > 3 => remove_node(client, member).await,
            // A node that had a full disk may be about to give up its copy too.
            2 if members.iter().all(|other| !other.state().had_full_disk) => {
                announce("wipes a node", member);
                member.wipe();
            }
            3 => {
                announce("demotes and promotes a node", member);
                insist(async || Ok(admin.observe(name, "").await?.done)).await;
                sleep(time_between(50.0, 1500.0)).await;
                insist(async || Ok(admin.promote(name).await?.done)).await;
            }
            _ => {
                announce("transfers leadership", member);
                // It may well fail during a fault.
                let _ = admin.transfer(name).await;
            }
        }
        wait_for(|| cluster().is_settled()).await;
        IS_CHANGING.store(false, Ordering::Relaxed);
    }
}

/// Starts a node on an unused machine. It joins by itself.
pub fn add_node(member: &Member) {
    announce("adds a node", member);
    member.state().serves = true;
}

/// Removes a node from the cluster, and turns its machine off.
pub async fn remove_node(client: &Client, member: &Member) {
    announce("removes a node", member);
    let listed_at = cluster().ledger.lock().last_committed();
    insist(
        async || match client.cluster().remove(&member.name, "").await {
            Ok(_) => Ok(true),
            Err(_) if is_unlisted(member, listed_at) => Ok(true),
            Err(error) => Err(error),
        },
    )
    .await;
    member.state().serves = false;
    member.cut_power(Duration::ZERO);
}

/// Whether a node has reported a committed membership without `member`, from after `listed_at`. A
/// node that has just restarted may report one from before `member` joined.
fn is_unlisted(member: &Member, listed_at: Option<LogIndex>) -> bool {
    cluster().members().into_iter().any(|other| {
        let Some(view) = other.state().view.clone() else {
            return false;
        };
        let applied = view.status.applied.map(|applied| LogIndex(applied.index));
        let is_listed = view.members.iter().any(|entry| entry.name == member.name);
        applied > listed_at && !view.members.is_empty() && !is_listed
    })
}

/// Stops one node after the other in order, so that it restarts with a further layer.
pub async fn upgrade_layers() {
    while cluster().plan.upgrades_layers && goes_on().await {
        let mut members = cluster().members().into_iter();
        let Some(member) = members.find(|member| !member.state().is_upgraded) else {
            return;
        };
        announce("upgrades a node", member);
        member.state().is_upgraded = true;
        member.state().is_asked_to_stop = true;
    }
}

/// Asks one node at a time for a backup, and restores what the store holds then.
pub async fn back_up_and_restore() {
    while cluster().plan.takes_backups && goes_on().await {
        back_up(one_of(&cluster().members())).await;
    }
}

/// A backup may fail among faults. In a healthy cluster, it must hold all that was committed.
pub async fn back_up_everything() {
    if !cluster().plan.takes_backups {
        return;
    }
    let member = one_of(&cluster().members());
    let applied = member
        .view()
        .status
        .applied
        .map(|applied| LogIndex(applied.index));
    let mut restored = back_up(member).await;
    if restored < applied {
        // The first one may only have finished an interrupted backup.
        restored = back_up(member).await;
    }
    require!(
        restored >= applied,
        "the backups end at {restored:?}, although {} had applied {applied:?}",
        member.name
    );
}

/// Returns the last entry that a restore has afterwards.
async fn back_up(member: &Member) -> Option<LogIndex> {
    announce("takes a backup", member);
    member.state().is_asked_for_backup = true;
    wait_for(|| {
        let state = member.state();
        !state.is_asked_for_backup || !state.serves
    })
    .await;
    let restored = tokio::task::spawn_blocking(restore).await;
    restored.expect("a panic ends the run")
}

/// A restored directory must be sound, and hold a state that the cluster has had.
fn restore() -> Option<LogIndex> {
    let disk: Arc<dyn Disk> = Arc::new(SimDisk::new(0));
    let node = NewNode {
        name: "restored",
        listen: "127.0.0.1:1",
        advertise: "127.0.0.1:1",
        membership: Some(&calamus_replication::cluster::membership::of_node_alone),
    };
    let mut options = RestoreOptions::default();
    cluster().plan.sizes.apply(&mut options.engine);
    let mut go_on = |_| ControlFlow::Continue(());
    let report = match backups().restore(&disk, directory(), node, &options, &mut go_on) {
        Ok(report) => report,
        Err(RestoreError::NoBackup) if !cluster().has_backup.load(Ordering::Relaxed) => {
            return None;
        }
        Err(error) => trace::fail(format!("the backups cannot be restored: {error}")),
    };
    trace::count("restores", 1);

    let checked = check_directory(&disk, directory(), &mut |_| {});
    require!(
        checked.as_ref().is_ok_and(|report| report.is_clean()),
        "a restored directory fails its check: {checked:?}"
    );
    let index = LogIndex(report.restored.index?);
    let mut ledger = cluster().ledger.lock();
    ledger.has_committed("a backup", (0, index), report.restored.chain);
    ledger.has_applied("a backup", (0, index), report.restored.digest);
    Some(index)
}
