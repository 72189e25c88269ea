//! A name or a port goes from `old` to another database, and one node does not hear of it.

use std::sync::Arc;
use std::time::Duration;

use calamus_client::{Client, Credentials, Options, Txn};
use calamus_host::catalog::{Claim, Entry, EntryRules};
use calamus_kernel::simulated;
use calamus_proto::v1::databases_client::DatabasesClient;
use calamus_proto::v1::{
    ConfigureDatabaseRequest, CreateDatabaseRequest, DatabaseInfo, DropDatabaseRequest,
};
use tokio::time::{Instant, timeout};

use super::{LIMIT, channel_to, kill, leader, peers_of, restart, set_isolated, start_with, until};
use crate::cluster::named::{ETCD_PORT, catalog};
use crate::cluster::{Member, cluster};
use crate::databases::callers::Caller;
use crate::kernel;
use crate::plan::Plan;

const PORT: Claim = Claim::Port(ETCD_PORT);

struct Nodes {
    /// The leader of `default`.
    leader: &'static Member,
    current: &'static Member,
    stale: &'static Member,
    operator: Client,
}

impl Nodes {
    async fn start(planted: &str) -> Nodes {
        let plan = Plan {
            has_databases: true,
            ..Plan::calm()
        };
        start_with(plan, planted).await;
        let leader = leader().await;
        let peers = peers_of(leader);
        let operator = Client::connect([leader.address()], Options::default()).await;
        Nodes {
            leader,
            current: peers[0],
            stale: peers[1],
            operator: operator.unwrap(),
        }
    }

    async fn create(&self, name: &str, holders: &[&Member]) -> DatabaseInfo {
        let mut request = CreateDatabaseRequest::default();
        request.name = name.to_owned();
        request.nodes = holders.iter().map(|holder| holder.name.clone()).collect();
        self.operator.create_database(request).await.unwrap()
    }

    /// Returns the message of an error.
    async fn set_ports(&self, name: &str, ports: &[u32]) -> Result<(), String> {
        let mut request = ConfigureDatabaseRequest::default();
        request.database = name.to_owned();
        request.etcd.get_or_insert_default().ports = ports.to_vec();
        let answer = self.operator.configure_database(request).await;
        answer.map(drop).map_err(|error| error.to_string())
    }

    /// Creates `old` with the port, and `new`. The stale node then hears no more of `default`.
    async fn prepare(&self, holders_of_old: &[&Member]) {
        self.create("old", holders_of_old).await;
        self.create("new", &[self.current]).await;
        self.set_ports("old", &[ETCD_PORT]).await.unwrap();
        until("the port works", async || self.put(&PORT).await).await;
        kernel::call(|kernel| {
            kernel.link(self.leader.machine, self.stale.machine).cuts = 1;
            kernel.link(self.stale.machine, self.leader.machine).cuts = 1;
        });
    }

    async fn move_port(&self) -> Result<(), String> {
        self.set_ports("old", &[]).await?;
        self.set_ports("new", &[ETCD_PORT]).await
    }

    /// Puts through the stale node, and returns the database that has committed.
    async fn put(&self, claim: &Claim) -> Option<Arc<Entry>> {
        let caller = Caller::new(self.stale, claim);
        timeout(LIMIT, caller.put("key".into())).await.unwrap().ok()
    }

    /// The names of the databases that answer a put and a read through the stale node.
    async fn answers(&self, claim: &Claim) -> Vec<String> {
        let put = self.put(claim).await;
        let read = Caller::new(self.stale, claim).read().await.ok();
        let databases = put.into_iter().chain(read.map(|(database, _)| database));
        databases.map(|database| database.name.clone()).collect()
    }

    async fn heal_and_reach_new(&self) {
        set_isolated(self.stale, false);
        let database = until("the port works", async || self.put(&PORT).await).await;
        assert_eq!(database.name, "new");
    }
}

async fn after_move_behind_forwarder(planted: &str) -> Nodes {
    let nodes = Nodes::start(planted).await;
    nodes.prepare(&[nodes.current]).await;
    nodes.move_port().await.unwrap();
    nodes
}

#[simulated]
async fn a_stale_forwarder_serves_the_name_that_stays_but_not_the_port_that_has_moved() {
    let nodes = after_move_behind_forwarder("").await;
    assert!(nodes.answers(&PORT).await.is_empty());
    assert_eq!(nodes.answers(&Claim::Name("old".into())).await, ["old"; 2]);
    nodes.heal_and_reach_new().await;
}

#[simulated]
async fn a_holder_that_trusts_the_forwarder_serves_the_port() {
    let nodes = after_move_behind_forwarder("routes.forwarder_trusted").await;
    assert_eq!(nodes.answers(&PORT).await, ["old"; 2]);
}

async fn after_move_behind_holder(planted: &str) -> Nodes {
    let nodes = Nodes::start(planted).await;
    nodes
        .prepare(&[nodes.current, nodes.stale, nodes.leader])
        .await;
    nodes.move_port().await.unwrap();
    nodes
}

#[simulated]
#[ignore = "long"]
async fn a_stale_holder_finds_no_quorum_even_after_its_restart() {
    let nodes = after_move_behind_holder("").await;
    assert!(nodes.answers(&PORT).await.is_empty());
    kill(nodes.stale);
    restart(nodes.stale).await;
    assert!(nodes.answers(&PORT).await.is_empty());
    nodes.heal_and_reach_new().await;
}

#[simulated]
async fn a_stale_holder_commits_if_incarnations_mix() {
    let nodes = after_move_behind_holder("routes.incarnations_mix").await;
    let database = until("a put commits", async || nodes.put(&PORT).await).await;
    assert_eq!(database.name, "old");
}

#[simulated]
async fn a_port_stays_reserved_while_all_holders_are_stale() {
    let nodes = Nodes::start("").await;
    nodes.prepare(&[nodes.stale]).await;
    let refusal = nodes.move_port().await.unwrap_err();
    assert!(refusal.contains("may still serve the port"), "{refusal}");
    assert_eq!(nodes.answers(&PORT).await, ["old"; 2]);

    set_isolated(nodes.stale, false);
    until("the port moves", async || nodes.move_port().await.ok()).await;
    nodes.heal_and_reach_new().await;
}

#[simulated]
#[ignore = "long"]
async fn a_reused_name_leads_neither_a_call_nor_a_new_client_to_its_former_database() {
    let nodes = Nodes::start("").await;
    nodes
        .prepare(&[nodes.current, nodes.stale, nodes.leader])
        .await;
    let operator = &nodes.operator;
    let former = operator.drop_database("old", None).await.unwrap();
    let later = nodes.create("old", &[nodes.current]).await;
    operator
        .undrop_database(&former.id, Some("former"))
        .await
        .unwrap();
    assert!(nodes.answers(&Claim::Name("old".into())).await.is_empty());

    let connect = async |members: &[&Member]| {
        let addresses: Vec<_> = members.iter().map(|member| member.address()).collect();
        let credentials = Credentials::default().for_database("old");
        let client = Client::connect_as(addresses, Options::default(), credentials).await;
        client.unwrap()
    };
    let client = connect(&[nodes.stale, nodes.current]).await;
    assert_eq!(client.topology().cluster_id, later.cluster_id);
    let misled = connect(&[nodes.stale]).await;
    let put = Txn::new().put("tree", "key", "value");
    misled
        .txn(put.deadline(Duration::from_secs(2)))
        .await
        .unwrap_err();

    set_isolated(nodes.stale, false);
    let is_told = async || {
        let put = Txn::new().put("tree", "key", "value");
        let written = misled.txn(put.deadline(Duration::from_secs(2))).await;
        let error = written.unwrap_err();
        (error.failure().reason == "other_cluster").then_some(())
    };
    until("the client hears of the other database", is_told).await;
    misled.tree("tree").get("key").await.unwrap_err();
}

/// Cuts off the leader of `old`, gives the name to another database, and puts through that leader.
/// Returns the keys of the former database after an `undrop`.
async fn keys_after_put_on_cut_off_leader(planted: &str) -> Vec<String> {
    let nodes = Nodes::start(planted).await;
    let operator = &nodes.operator;
    let holders = [nodes.stale, nodes.current, nodes.leader];
    let id = nodes.create("old", &holders).await.id;
    let name = Claim::Name("old".into());
    until("the name works", async || nodes.put(&name).await).await;

    set_isolated(nodes.stale, true);
    let cut_off_at = Instant::now();
    // The operator's client might try the cut-off node first, and so outlast the lease by itself.
    let mut on_leader = DatabasesClient::new(channel_to(nodes.leader));
    let mut request = DropDatabaseRequest::default();
    request.database.clone_from(&id);
    on_leader.drop_database(request).await.unwrap();
    let mut request = CreateDatabaseRequest::default();
    request.name = "old".to_owned();
    request.nodes = vec![nodes.current.name.clone()];
    until("the name is free", async || {
        on_leader.create(request.clone()).await.ok()
    })
    .await;
    if planted.is_empty() {
        // A group's lease is six times the flag.
        let lease = 6 * Duration::from_millis(u64::from(cluster().plan.election_timeout_ms));
        assert!(cut_off_at.elapsed() >= lease, "the name is free too early");
    }

    let caller = Caller::new(nodes.stale, &name);
    let answer = timeout(Duration::from_secs(2), caller.put("late".into())).await;
    assert!(!matches!(answer, Ok(Ok(_))), "the put has no quorum");

    set_isolated(nodes.stale, false);
    until("the former leader confirms the drop", async || {
        let entry = catalog().get(&id).cloned()?;
        (entry.holder(&nodes.stale.name)?.confirmed_drops == 1).then_some(())
    })
    .await;
    // The next quorum includes the former leader, so the longest log wins.
    kill(nodes.current);
    operator.undrop_database(&id, Some("former")).await.unwrap();
    let reader = Caller::new(nodes.stale, &Claim::Name("former".into()));
    let (_, keys) = until("it is back", async || reader.read().await.ok()).await;
    keys.into_iter().collect()
}

#[simulated]
async fn an_undrop_commits_no_put_that_was_meant_for_the_next_database() {
    assert_eq!(keys_after_put_on_cut_off_leader("").await, ["key"]);
}

#[simulated]
async fn an_undrop_commits_such_a_put_if_the_drop_ends_within_the_lease() {
    let keys = keys_after_put_on_cut_off_leader("planner.lease_not_awaited").await;
    assert_eq!(keys, ["key", "late"]);
}

#[simulated]
async fn before_version_5_a_port_moves_only_while_all_members_answer() {
    let nodes = Nodes::start("release_0_1_2").await;
    nodes.prepare(&cluster().members()).await;
    kill(nodes.stale);
    let refusal = nodes.move_port().await.unwrap_err();
    assert!(refusal.contains("needs version 5"), "{refusal}");

    set_isolated(nodes.stale, false);
    restart(nodes.stale).await;
    until("the port moves", async || nodes.move_port().await.ok()).await;
    assert!(catalog().entries().all(|entry| entry.incarnation == 0));
    nodes.heal_and_reach_new().await;
}
