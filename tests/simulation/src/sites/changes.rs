//! What the operator does to a promoted site before the old one returns. None of it may end the duty
//! to fence an old member, except the order to forget that very node.

use std::time::Duration;

use calamus_disk::SimDisk;
use calamus_proto::v1::cluster_client::ClusterClient;
use calamus_proto::v1::register_request::Change;
use calamus_proto::v1::replicas_client::ReplicasClient;
use calamus_proto::v1::{RegisterRequest, TransferRequest};
use tokio::time::{sleep, timeout};

use super::settle::says_it_is_stranded;
use super::{Layout, Nodes, STEP_LIMIT, addresses, start_replicas};
use crate::cluster::{Member, cluster, fences, wait_until};
use crate::load::replicas::channel_to;
use crate::plan::{one_of, time_between};
use crate::trace;

/// The faults go on, so the operator gives up a step after this time.
const STEP_TIME: Duration = Duration::from_secs(3);
const POLL: Duration = Duration::from_millis(50);

/// A new stand-by with the name of an old member.
pub struct Namesake {
    machine: &'static Member,
    /// If it has the old member's machine, and so its address: the disk of that member.
    old_disk: Option<SimDisk>,
}

impl Namesake {
    /// Gives an empty disk to the machine of `old`, which has no power.
    pub fn in_place_of(old: &'static Member, site: Nodes) -> Namesake {
        trace::note(format_args!("OPERATOR rebuilds {} as a stand-by", old.name));
        trace::count("stand-by nodes with an old name and address", 1);
        let old_disk = old.state().disk.clone();
        fences::set_away(old, true);
        old.wipe();
        start_replicas(std::slice::from_ref(old), &addresses(site), "--standby");
        Namesake {
            machine: old,
            old_disk: Some(old_disk),
        }
    }

    /// Starts it on the unused machine `free`.
    pub fn beside(old: &Member, free: &'static Member, site: Nodes) -> Namesake {
        trace::note(format_args!(
            "OPERATOR starts a stand-by called {} on {}",
            old.name, free.name
        ));
        trace::count("stand-by nodes with an old name", 1);
        free.state().alias = Some(old.name.clone());
        start_replicas(std::slice::from_ref(free), &addresses(site), "--standby");
        Namesake {
            machine: free,
            old_disk: None,
        }
    }

    /// Returns once it has followed the promoted site for long enough to be listed and called.
    pub async fn take_part(&self) {
        let follows = || {
            let role = self.machine.role();
            role.is_some_and(|role| !role.ancestors.is_empty())
        };
        while !follows() {
            sleep(POLL).await;
        }
        sleep(time_between(700.0, 1200.0)).await;
    }

    /// Turns it off for good. An old member gets its disk back, and stays without power.
    pub fn retire(self) {
        let machine = self.machine;
        trace::note(format_args!("OPERATOR turns {} off", machine.name));
        machine.state().serves = false;
        machine.cut_power(Duration::ZERO);
        let Some(old_disk) = self.old_disk else {
            return;
        };
        fences::set_away(machine, false);
        let mut state = machine.state();
        state.disk = old_disk;
        state.replica_flags = None;
        state.view = None;
        state.has_joined = true;
    }
}

/// Does what `standby forget` does, at the node `at`. Returns whether that has succeeded.
pub async fn forget(old: &Member, at: &Member) -> bool {
    trace::note(format_args!("OPERATOR forgets {}", old.name));
    trace::count("operator forgets an old member", 1);
    fences::excuse(old);
    let mut request = RegisterRequest::default();
    request.change = Some(Change::ForgetStandby(old.name.clone()));
    let mut client = ReplicasClient::new(channel_to(at));
    let answer = timeout(STEP_TIME, client.register(request)).await;
    matches!(answer, Ok(Ok(_)))
}

/// Draws the changes of the first stand-by site, which has just been promoted.
pub(super) async fn make(layout: Layout) {
    let any_of = |site: Nodes| &site[rand::random_range(0..site.len())];
    let mut namesake = None;
    // The checks of named databases take each machine's copies for those of one node.
    if !cluster().plan.has_databases {
        namesake = draw_namesake(any_of(layout.old), layout);
    }
    if let Some(namesake) = &namesake {
        let _ = timeout(STEP_TIME, namesake.take_part()).await;
    }
    if rand::random_bool(0.5) {
        forget(any_of(layout.old), any_of(layout.first)).await;
    }
    if rand::random_bool(0.7) {
        change_leader(any_of(layout.first)).await;
    }
    if let Some(namesake) = namesake {
        namesake.retire();
    }
}

fn draw_namesake(old: &'static Member, layout: Layout) -> Option<Namesake> {
    let has_power = old.state().serves;
    if !has_power && one_of(&[true, true, false]) {
        return Some(Namesake::in_place_of(old, layout.first));
    }
    let free = layout.unused.first()?;
    Some(Namesake::beside(old, free, layout.first))
}

/// Makes `node` lead, or cuts its power if it leads already.
async fn change_leader(node: &Member) {
    trace::count("changes of the leader that must fence", 1);
    let leads = node.state().leads.is_some();
    if leads {
        trace::note(format_args!("FAULT the power of {} fails", node.name));
        return node.cut_power(time_between(10.0, 500.0));
    }
    trace::note(format_args!("OPERATOR transfers to {}", node.name));
    let request = TransferRequest {
        to: node.name.clone(),
    };
    let mut client = ClusterClient::new(channel_to(node));
    let _ = timeout(STEP_TIME, client.transfer(request)).await;
}

/// Only an answer ends a duty, so this shows that the present leader still calls the old site.
pub async fn wait_until_all_have_answered(old: Nodes) {
    let has_no_duty = || {
        let Some(leader) = cluster().leader().and_then(Member::role) else {
            return false;
        };
        let is_listed = |node: &Member| leader.duties.iter().any(|duty| duty.name == node.name);
        old.iter()
            .all(|node| !is_listed(node) || says_it_is_stranded(node))
    };
    wait_until("the old members have answered", STEP_LIMIT, has_no_duty).await;
}
