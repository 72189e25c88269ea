//! Faults that last while the operator works, and give some nodes an old catalog.
//!
//! The nodes lose their link to the leader of `default`, but still reach the clients and the other
//! nodes. Their catalog then grows old. It is even older than their files if they have acted on
//! entries that they had applied but not synced, and have then lost their power.

use std::time::Duration;

use calamus_host::catalog::{Claim, EntryRules};
use rand::seq::SliceRandom;
use tokio::time::{sleep, timeout};

use super::callers::Caller;
use super::entry_of;
use crate::cluster::named::{catalog, holders_of};
use crate::cluster::{Member, cluster};
use crate::plan::{one_of, time_between};
use crate::{kernel, trace};

const DROP_TIME: Duration = Duration::from_secs(3);
/// How long a fault waits for the operator's next change.
const CHANGE_TIME: Duration = Duration::from_secs(2);
/// A start waits about 3 s for a peer that is silent.
const START_TIME: Duration = Duration::from_secs(4);
const POLL: Duration = Duration::from_millis(10);

/// Both directions between two nodes are cut until this is dropped.
pub struct Cut(&'static Member, &'static Member);

impl Cut {
    pub fn between(one: &'static Member, other: &'static Member) -> Cut {
        trace::note(format_args!(
            "FAULT a cut between {} and {}",
            one.name, other.name
        ));
        kernel::call(|kernel| {
            kernel.link(one.machine, other.machine).cuts += 1;
            kernel.link(other.machine, one.machine).cuts += 1;
        });
        Cut(one, other)
    }
}

impl Drop for Cut {
    fn drop(&mut self) {
        let Cut(one, other) = *self;
        trace::note(format_args!(
            "END of the cut between {} and {}",
            one.name, other.name
        ));
        kernel::call(|kernel| {
            kernel.link(one.machine, other.machine).cuts -= 1;
            kernel.link(other.machine, one.machine).cuts -= 1;
        });
    }
}

/// It prefers either the holders of the database `id`, or the nodes that forward to them.
fn draw_cuts(id: &str) -> Vec<Cut> {
    let Some(leader) = cluster().leader() else {
        return Vec::new();
    };
    let mut followers = cluster().members();
    followers.retain(|member| member.name != leader.name);
    followers.shuffle(&mut rand::rng());
    let entry = entry_of(id);
    let prefers_holders: bool = rand::random();
    followers.sort_by_key(|member| entry.holder(&member.name).is_some() != prefers_holders);
    let largest_minority = followers.len() / 2;
    followers.truncate(one_of(&[1, largest_minority]));
    trace::count("nodes with a lagging catalog", followers.len() as u64);
    followers
        .into_iter()
        .map(|member| Cut::between(member, leader))
        .collect()
}

/// Runs `work` on the database `id`, with one of the faults. That ends after some seconds, because `work`
/// may need the lagging nodes.
pub async fn during<T>(id: &str, work: impl Future<Output = T>) -> T {
    let mut work = Box::pin(work);
    if rand::random_bool(0.4) {
        let holders = holders_of(&entry_of(id)).into_iter();
        let names: Vec<&str> = holders.map(|holder| holder.name.as_str()).collect();
        return restart_during(id, &names, work).await;
    }
    let cuts = draw_cuts(id);
    if let Ok(result) = timeout(time_between(4000.0, 8000.0), &mut work).await {
        return result;
    }
    // A drop waits for the lease of a lagging holder, and the next commands must meet the fault too.
    if entry_of(id).drops > 0
        && let Ok(result) = timeout(DROP_TIME, &mut work).await
    {
        return result;
    }
    drop(cuts);
    work.await
}

/// Runs `work` on the database `id`. One of the `nodes` meanwhile restarts with a catalog that lacks
/// some of it, and gets calls.
pub async fn restart_during<T>(id: &str, nodes: &[&str], work: impl Future<Output = T>) -> T {
    let fault = async {
        let name = entry_of(id).name.clone();
        // The catalog may go back to the middle of a command.
        for _ in 0..one_of(&[0, 0, 1, 2]) {
            next_change().await;
        }
        let mut followers = cluster().members();
        followers.retain(|one| nodes.contains(&&*one.name) && one.state().leads.is_none());
        if followers.is_empty() {
            return;
        }
        let node = one_of(&followers);
        stop_syncing_catalog(node);
        next_change().await;
        sleep(time_between(300.0, 1500.0)).await;

        let _cut = restart_with_synced_catalog(node);
        let has_started = async {
            while !node.state().has_reported {
                sleep(POLL).await;
            }
        };
        let _ = timeout(START_TIME, has_started).await;
        let calling = async {
            loop {
                // An answer of the wrong database is for `Callers` to find.
                let _ = Caller::new(node, &Claim::Name(name.clone())).touch().await;
                sleep(time_between(200.0, 500.0)).await;
            }
        };
        let _ = timeout(time_between(700.0, 1500.0), calling).await;
    };
    tokio::join!(Box::pin(work), Box::pin(fault)).0
}

async fn next_change() {
    let version = catalog().version();
    let changed = async {
        while catalog().version() == version {
            sleep(POLL).await;
        }
    };
    let _ = timeout(CHANGE_TIME, changed).await;
}

/// A follower still applies the entries of `default`, and acts on them.
pub fn stop_syncing_catalog(node: &Member) {
    trace::note(format_args!(
        "FAULT the journal of default hangs on {}",
        node.name
    ));
    node.state().disk_faults.default_journal_hangs = true;
}

/// Cuts the node's power for a moment. It keeps its old catalog until the result is dropped, or
/// another node leads.
pub fn restart_with_synced_catalog(node: &'static Member) -> Option<Cut> {
    trace::note(format_args!("FAULT the power of {} fails", node.name));
    trace::count("restarts after changes that were not synced", 1);
    node.cut_power(time_between(10.0, 200.0));
    node.state().disk_faults.default_journal_hangs = false;
    Some(Cut::between(node, cluster().leader()?))
}
