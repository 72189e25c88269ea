//! A lost leader costs the time that the manual gives, and a new client the same in each database.

use std::time::Duration;

use calamus_client::{Client, Credentials, Options, Txn};
use calamus_kernel::simulated;
use calamus_proto::v1::CreateDatabaseRequest;
use calamus_proto::v1::kv_client::KvClient;
use tokio::time::{Instant, sleep, timeout};
use tonic::transport::Channel;

use super::{LIMIT, TREE, channel_to, kill, leader, peers_of, set_isolated, start_with, until};
use crate::cluster::{Member, cluster};
use crate::plan::Plan;
use crate::{kernel, trace};

/// The limit of the pulses, an election and a write. Raft's timers take several times as long.
const FAILOVER: Duration = Duration::from_millis(450);
/// The time of a few pulses. A database stays open for longer.
const PULSES: Duration = Duration::from_millis(200);
/// Less than the shortest time after which pulses are missed.
const BEFORE_PULSES: Duration = Duration::from_millis(160);
/// The limit of the pulses, and an election at once.
const AFTER_PULSES: Duration = Duration::from_millis(360);
/// How long a client waits for one write.
const ATTEMPT: Duration = Duration::from_millis(30);

async fn put_with_new_client(database: &str) -> Client {
    let credentials = Credentials::default().for_database(database);
    let client = Client::connect_as(cluster().addresses(), Options::default(), credentials);
    let client = client.await.unwrap();
    client.put(TREE, "key", "value").await.unwrap();
    client
}

async fn put_under_frozen_leader(database: &str) {
    let plan = Plan {
        has_databases: true,
        election_timeout_ms: 500,
        ..Plan::calm()
    };
    start_with(plan, "").await;
    let mut request = CreateDatabaseRequest::default();
    request.name = "shop".to_owned();
    let operator = put_with_new_client("default").await;
    operator.create_database(request).await.unwrap();
    let client = put_with_new_client(database).await;
    sleep(PULSES).await;

    let status = client.cluster().status(false).await.unwrap();
    let name = status.node.unwrap().leader;
    let mut members = cluster().members().into_iter();
    let leader = members.find(|member| member.name == name).unwrap();
    leader.set_frozen(true);
    let began = Instant::now();
    put_with_new_client(database).await;
    assert!(began.elapsed() < FAILOVER, "{:?}", began.elapsed());
}

#[simulated]
async fn a_frozen_leader_of_the_default_database_delays_a_new_client_briefly() {
    put_under_frozen_leader("default").await;
}

#[simulated]
async fn a_frozen_leader_of_a_named_database_delays_a_new_client_as_briefly() {
    put_under_frozen_leader("shop").await;
}

/// Measures how long writes pause after `fail` has hit the leader, which must be less than `limit`.
async fn assert_pause(voters: usize, limit: Duration, fail: fn(&Member)) {
    start_with(
        Plan {
            voters,
            ..Plan::calm()
        },
        "",
    )
    .await;
    let former = leader().await;
    let follower = channel_to(peers_of(former)[0]);
    write_through(&follower).await;
    // The failure meets the periodic checks of the followers at any moment.
    sleep(PULSES + Duration::from_millis(rand::random_range(0..300))).await;

    let began = Instant::now();
    fail(former);
    write_through(&follower).await;
    let pause = began.elapsed();
    trace::note(format_args!("the writes have paused for {pause:?}"));
    assert!(pause < limit, "{pause:?}");
}

/// Writes until one attempt commits. An attempt that has reached a lost leader gets no answer.
async fn write_through(node: &Channel) {
    let put = Txn::new().put(TREE, "key", "value");
    let write = async || {
        let mut kv = KvClient::new(node.clone());
        timeout(ATTEMPT, kv.txn(put.request().clone()))
            .await
            .ok()?
            .ok()
    };
    until("a write commits", write).await;
}

#[simulated]
#[ignore = "long"]
async fn a_killed_leader_is_replaced_before_its_pulses_are_missed() {
    assert_pause(3, BEFORE_PULSES, kill).await;
}

#[simulated]
#[ignore = "long"]
async fn a_killed_leader_of_five_voters_is_replaced_as_soon() {
    assert_pause(5, BEFORE_PULSES, kill).await;
}

#[simulated]
#[ignore = "long"]
async fn a_leader_without_power_is_replaced_when_its_pulses_are_missed() {
    assert_pause(3, AFTER_PULSES, |leader| leader.cut_power(LIMIT)).await;
}

#[simulated]
#[ignore = "long"]
async fn a_leader_of_five_voters_that_is_cut_off_is_replaced_as_soon() {
    assert_pause(5, AFTER_PULSES, |leader| set_isolated(leader, true)).await;
}

#[simulated]
#[ignore = "long"]
async fn a_leader_that_sends_but_receives_nothing_is_replaced_as_soon() {
    let deafen = |leader: &Member| {
        for peer in peers_of(leader) {
            kernel::call(|kernel| kernel.link(peer.machine, leader.machine).cuts = 1);
        }
    };
    assert_pause(3, AFTER_PULSES, deafen).await;
}
