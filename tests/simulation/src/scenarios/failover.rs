//! A lost leader costs a new client the same short time in each database.

use std::time::Duration;

use calamus_client::{Client, Credentials, Options};
use calamus_kernel::simulated;
use calamus_proto::v1::CreateDatabaseRequest;
use tokio::time::{Instant, sleep};

use super::{TREE, start_with};
use crate::cluster::cluster;
use crate::plan::Plan;

/// The limit of the pulses, an election and a write. Raft's timers take several times as long.
const FAILOVER: Duration = Duration::from_millis(450);
/// The time of a few pulses. A database stays open for longer.
const PULSES: Duration = Duration::from_millis(200);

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
