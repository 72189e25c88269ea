//! The duty to fence the old members, while the promoted site changes. `cluster::fences` checks all
//! the time that no duty is lost.

use std::time::Duration;

use calamus_kernel::simulated;
use calamus_proto::v1::replicas_client::ReplicasClient;
use calamus_proto::v1::{ListReplicasRequest, Standby};
use tokio::time::sleep;

use super::sites::{add_standbys, start_members_with};
use super::{channel_to, until};
use crate::cluster::{Member, fences};
use crate::kernel;
use crate::plan::Plan;
use crate::sites::Nodes;
use crate::sites::changes::{Namesake, forget};
use crate::sites::operator::{promote, switch};
use crate::sites::outages::{power_off, power_on};

/// Loses the members, and promotes their only stand-by. Returns those two sites, and the free machines.
async fn lose_site(planted: &str) -> (Nodes, Nodes, Nodes) {
    let (old, rest) = start_members_with(Plan::calm(), planted).await;
    let (new, free) = rest.split_at(1);
    add_standbys(new, old, 1).await;
    // A planted bug is for its test to find.
    if planted.is_empty() {
        fences::expect(old);
    }
    power_off(old);
    promote(new).await;
    (old, new, free)
}

async fn records_on(member: &Member) -> Vec<Standby> {
    until("it lists the stand-by nodes", async || {
        let mut client = ReplicasClient::new(channel_to(member));
        let listed = client.list(ListReplicasRequest::default()).await.ok()?;
        Some(listed.into_inner().standbys)
    })
    .await
}

/// The names of the nodes that `member` must still fence, in order.
async fn duties_of(member: &Member) -> Vec<String> {
    let mut records = records_on(member).await;
    records.retain(|record| record.must_be_fenced);
    let mut names: Vec<String> = records.into_iter().map(|record| record.name).collect();
    names.sort();
    names
}

async fn until_fenced(old: &Member) {
    until("the old member stands by", async || {
        old.role()?.is_replica.then_some(())
    })
    .await;
}

async fn duties_beside_a_namesake_at_the_old_address(planted: &str) -> Vec<String> {
    let (old, new, _) = lose_site(planted).await;
    let namesake = Namesake::in_place_of(&old[0], new);
    namesake.take_part().await;
    duties_of(&new[0]).await
}

#[simulated]
async fn a_new_node_with_the_old_name_and_address_ends_no_duty() {
    let duties = duties_beside_a_namesake_at_the_old_address("").await;
    assert_eq!(duties, ["n1", "n2", "n3"]);
}

#[simulated]
#[ignore = "long"]
async fn it_ends_the_duty_if_only_the_names_are_compared() {
    let duties = duties_beside_a_namesake_at_the_old_address("relay.namesake_ends_fence").await;
    assert_eq!(duties, ["n2", "n3"]);
}

/// The old member knows no node that runs, so only a call can reach it.
#[simulated]
async fn a_new_member_with_the_old_name_takes_over_the_duty_in_a_switch() {
    let (old, new, free) = lose_site("").await;
    Namesake::beside(&old[0], &free[0], new).take_part().await;
    switch(&free[..1]).await;
    power_off(new);
    sleep(Duration::from_secs(1)).await;
    assert_eq!(duties_of(&free[0]).await, ["n1", "n2", "n3"]);

    power_on(&old[..1]).await;
    until_fenced(&old[0]).await;
}

#[simulated]
async fn a_second_promotion_keeps_the_duties_except_that_for_a_forgotten_node() {
    let (old, new, free) = lose_site("").await;
    Namesake::beside(&old[0], &free[0], new).take_part().await;
    assert!(forget(&old[1], &new[0]).await);
    until("the stand-by has that", async || {
        (duties_of(&free[0]).await == ["n1", "n3"]).then_some(())
    })
    .await;
    power_off(new);
    promote(&free[..1]).await;
    assert_eq!(duties_of(&free[0]).await, ["n1", "n3", "n4"]);

    for node in [&old[..1], &old[2..], new] {
        power_on(node).await;
        until_fenced(&node[0]).await;
    }
}

#[simulated]
async fn an_answer_that_arrives_after_the_node_is_forgotten_changes_no_record() {
    let (old, new, _) = lose_site("").await;
    let (answering, leader) = (&old[0], &new[0]);
    // This outlasts the question of a start, but not a call of the fence.
    let delay = Duration::from_millis(1100);
    let set_delay = |delay| {
        kernel::call(|kernel| kernel.link(answering.machine, leader.machine).latency = delay);
    };
    set_delay(delay);
    power_on(&old[..1]).await;
    until("it has answered", async || {
        let role = answering.state().directory().next_role();
        role.ok().flatten()
    })
    .await;
    assert!(forget(answering, leader).await);
    // As a stand-by, it would be recorded again.
    sleep(delay / 2).await;
    answering.set_frozen(true);

    sleep(2 * delay).await;
    let records = records_on(leader).await;
    let names: Vec<&str> = records.iter().map(|record| record.name.as_str()).collect();
    assert_eq!(names, ["n2", "n3"]);
}
