//! Which node continues a named database after a promotion, and who reports the rest.

use calamus_kernel::simulated;
use calamus_proto::v1::TransferRequest;
use calamus_proto::v1::cluster_client::ClusterClient;

use super::sites::{add_standbys, start_members_with};
use super::{channel_to, leader, until};
use crate::cluster::{Member, cluster, steps};
use crate::databases::{Operator, PATIENCE, Tenant, insist};
use crate::load::replicas::{Acknowledged, missing_among, put};
use crate::plan::Plan;
use crate::sites::copies::{lost_keys, wait_for_write};
use crate::sites::databases::connect;
use crate::sites::operator::{promote, switch};
use crate::sites::outages::{Partition, power_off, power_on};
use crate::sites::settle::settle;
use crate::sites::{Nodes, addresses};

async fn start_members() -> (Nodes, Nodes) {
    let plan = Plan {
        has_databases: true,
        ..Plan::calm()
    };
    start_members_with(plan, "").await
}

async fn create_on(holder: &Member, name: &str) -> Tenant {
    let operator = Operator::connect().await;
    Box::pin(operator.create(name, &[&holder.name])).await
}

/// Writes through `site`, and waits until these stand-by nodes have the write.
async fn write(database: &Tenant, site: Nodes, standbys: Nodes) -> Acknowledged {
    let attempt = async || put(&connect(&database.name, addresses(site)).await?).await;
    let write = insist("write", PATIENCE, attempt).await;
    for node in standbys {
        wait_for_write(node, &database.id, &write).await;
    }
    write
}

async fn has(database: &Tenant, site: Nodes, write: &Acknowledged) -> bool {
    let client = connect(&database.name, addresses(site)).await.unwrap();
    missing_among(&client, vec![write.clone()]).await.is_empty()
}

async fn assert_reports_only(node: &Member, database: &Tenant, lost: &Acknowledged) {
    let reported = lost_keys(node, &database.id, false).await;
    assert_eq!(Vec::from_iter(&reported), [&lost.key]);
}

#[simulated]
async fn each_database_continues_from_the_stand_by_that_has_most_of_it() {
    let (old, free) = start_members().await;
    let red = create_on(&old[0], "red").await;
    let blue = create_on(&old[1], "blue").await;
    let new = &free[..2];
    add_standbys(new, old, 2).await;
    write(&red, old, new).await;
    write(&blue, old, new).await;

    let mut partitions = vec![
        Partition::between(&old[..1], &new[1..]),
        Partition::between(&old[1..2], &new[..1]),
    ];
    let kept_of_red = write(&red, old, &new[..1]).await;
    let kept_of_blue = write(&blue, old, &new[1..]).await;
    partitions.push(Partition::between(old, new));
    let lost = write(&red, old, &[]).await;
    power_off(old);
    steps::aim_at_heir();
    promote(new).await;
    assert!(has(&red, new, &kept_of_red).await);
    assert!(has(&blue, new, &kept_of_blue).await);
    assert!(!has(&red, new, &lost).await);

    drop(partitions);
    power_on(old).await;
    settle().await;
    assert_reports_only(&old[0], &red, &lost).await;
    switch(old).await;
    assert!(has(&red, old, &kept_of_red).await);
    assert_reports_only(&old[0], &red, &lost).await;
}

#[simulated]
async fn a_database_that_loses_its_holder_in_a_switch_is_promoted_alone() {
    let (old, free) = start_members().await;
    let (holder, new) = (&old[..1], &free[..1]);
    let red = create_on(&holder[0], "red").await;
    add_standbys(new, old, 1).await;
    let kept = write(&red, old, new).await;
    let partition = Partition::between(holder, new);
    let lost = write(&red, old, &[]).await;
    power_off(holder);

    let takes_the_lead = until("the new site leads", async || {
        let to = new[0].name.clone();
        let mut client = ClusterClient::new(channel_to(leader().await));
        let _ = client.transfer(TransferRequest { to }).await;
        cluster().leader().filter(|node| node.name == new[0].name)
    });
    tokio::select! {
        () = switch(new) => panic!("the switch has left a database behind"),
        _ = takes_the_lead => {}
    }
    promote(new).await;
    assert!(has(&red, new, &kept).await);

    drop(partition);
    power_on(holder).await;
    switch(new).await;
    assert!(!settle().await.was_promoted, "`default` has lost nothing");
    assert_reports_only(&holder[0], &red, &lost).await;
}
