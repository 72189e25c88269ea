//! A fault that lasts while the operator works: some nodes lose their link to the leader of
//! `default`. Their catalog grows old, but they still reach the clients and the other nodes.

use std::time::Duration;

use calamus_host::catalog::EntryRules;
use rand::seq::SliceRandom;
use tokio::time::timeout;

use super::entry_of;
use crate::cluster::{Member, cluster};
use crate::plan::{one_of, time_between};
use crate::{kernel, trace};

const DROP_TIME: Duration = Duration::from_secs(3);

/// Both directions between two nodes are cut until this is dropped.
struct Cut(&'static Member, &'static Member);

impl Cut {
    fn between(one: &'static Member, other: &'static Member) -> Cut {
        trace::note(format_args!(
            "FAULT a cut between {} and {}",
            one.name, other.name
        ));
        trace::count("nodes with a lagging catalog", 1);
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
    followers
        .into_iter()
        .map(|member| Cut::between(member, leader))
        .collect()
}

/// Runs `work` on the database `id`, with the fault. That ends after some seconds, because `work`
/// may need the lagging nodes.
pub async fn during<T>(id: &str, work: impl Future<Output = T>) -> T {
    let mut work = Box::pin(work);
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
