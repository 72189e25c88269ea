//! A node acts on changes of the catalog that it has not synced, and loses its power. It returns with
//! files that are newer than its catalog, and does not reach the leader of `default`.

use std::time::Duration;

use calamus_client::{Client, Credentials, Options, Txn};
use calamus_disk::sim::Call;
use calamus_host::catalog::Claim;
use calamus_host::startup::cluster_file::ClusterFile;
use calamus_kernel::simulated;
use calamus_proto::v1::{ConfigureDatabaseRequest, CreateDatabaseRequest};
use tokio::time::{sleep, timeout};

use super::{TREE, leader, peers_of, restart, start_with, until};
use crate::cluster::named::{ETCD_PORT, catalog, folder_of};
use crate::cluster::{Member, cluster};
use crate::databases::callers::Caller;
use crate::databases::lag::{Cut, restart_with_synced_catalog, stop_syncing_catalog};
use crate::plan::Plan;

const ID: &str = "0123456789abcdef0123456789abcdef";
/// A node that trusts its old catalog acts within this time.
const TIME_TO_ACT: Duration = Duration::from_secs(3);

struct Nodes {
    /// The node whose catalog goes back.
    stale: &'static Member,
    /// The other follower of `default`.
    other: &'static Member,
    admin: Client,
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
        let admin = Client::connect([leader.address()], Options::default()).await;
        Nodes {
            stale: peers[0],
            other: peers[1],
            admin: admin.unwrap(),
        }
    }

    async fn create(&self, holders: &[&Member]) {
        let mut request = CreateDatabaseRequest::default();
        request.name = "shop".to_owned();
        request.id = ID.to_owned();
        request.nodes = holders.iter().map(|holder| holder.name.clone()).collect();
        self.admin.create_database(request).await.unwrap();
    }

    async fn move_to(&self, holders: &[&Member]) {
        let names: Vec<&str> = holders.iter().map(|holder| holder.name.as_str()).collect();
        until("it has moved", async || {
            self.admin.move_database(ID, &names).await.ok()
        })
        .await;
    }

    /// Begins a move that cannot end yet.
    async fn order_move_to(&self, holders: &[&Member]) {
        let ended = timeout(Duration::from_millis(500), self.move_to(holders)).await;
        assert!(ended.is_err());
    }

    async fn set_ports(&self, ports: &[u32]) {
        let mut request = ConfigureDatabaseRequest::default();
        request.database = ID.to_owned();
        request.etcd.get_or_insert_default().ports = ports.to_vec();
        self.admin.configure_database(request).await.unwrap();
    }

    /// Makes the present catalog the one with which the stale node will return. A start applies only
    /// what a later entry shows to be committed.
    async fn stop_syncing(&self) {
        let mut txn_id = 0;
        for _ in 0..2 {
            let done = self.admin.txn(Txn::new().put(TREE, "key", "")).await;
            txn_id = done.unwrap().txn_id;
        }
        until("the stale node has synced it", async || {
            let status = self.stale.view().status;
            (status.applied_txn >= txn_id && status.durable == status.applied).then_some(())
        })
        .await;
        stop_syncing_catalog(self.stale);
        // A power cut may keep the one write whose sync hangs.
        let done = self.admin.txn(Txn::new().put(TREE, "key", "")).await;
        done.unwrap();
    }

    async fn go_back(&self) -> Cut {
        let cut = restart_with_synced_catalog(self.stale).expect("another node leads");
        restart(self.stale).await;
        assert!(self.stale.view().status.applied_txn < catalog().version());
        cut
    }

    /// Whether a put through the stale node commits.
    async fn commits(&self, claim: Claim) -> bool {
        let caller = Caller::new(self.stale, &claim);
        let put = until("a put commits", async || {
            caller.put("key".to_owned()).await.ok()
        });
        timeout(TIME_TO_ACT, put).await.is_ok()
    }

    /// The stale node must keep its files, and they must then serve.
    async fn assert_keeps_its_copy(&self) {
        let raft_id = || {
            let disk = self.stale.state().disk.clone();
            Some(ClusterFile::read(&disk, &folder_of(ID))?.raft_id)
        };
        let before = raft_id();
        assert!(before.is_some());
        let cut = self.go_back().await;
        sleep(TIME_TO_ACT).await;
        assert_eq!(raft_id(), before);

        drop(cut);
        let caller = Caller::new(self.stale, &by_name());
        until("it serves", async || caller.read().await.ok()).await;
        assert_eq!(raft_id(), before);
    }
}

fn by_name() -> Claim {
    Claim::Name("shop".to_owned())
}

async fn commits_after_its_drop(planted: &str) -> bool {
    let nodes = Nodes::start(planted).await;
    nodes.create(&[nodes.stale]).await;
    // The rule of all runs would end this one at the opening.
    cluster().register.lock().faulty = Some(ID.to_owned());
    nodes.stop_syncing().await;
    nodes.admin.drop_database(ID, None).await.unwrap();
    let _cut = nodes.go_back().await;
    nodes.commits(by_name()).await
}

#[simulated]
async fn a_dropped_database_stays_closed() {
    assert!(!commits_after_its_drop("").await);
}

#[simulated]
#[ignore = "long"]
async fn it_commits_if_the_record_of_its_drop_is_ignored() {
    assert!(commits_after_its_drop("copies.drop_record_ignored").await);
}

#[simulated]
async fn a_port_that_was_released_leads_nowhere() {
    let nodes = Nodes::start("").await;
    nodes.create(&[nodes.stale]).await;
    nodes.set_ports(&[ETCD_PORT]).await;
    assert!(nodes.commits(Claim::Port(ETCD_PORT)).await);
    nodes.stop_syncing().await;
    nodes.set_ports(&[]).await;
    until("the port is free", async || {
        catalog().get(ID)?.reserved.is_none().then_some(())
    })
    .await;
    let _cut = nodes.go_back().await;
    assert!(!nodes.commits(Claim::Port(ETCD_PORT)).await);
}

#[simulated]
async fn a_copy_stays_whose_database_the_catalog_lacks() {
    let nodes = Nodes::start("").await;
    nodes.stop_syncing().await;
    nodes.create(&[nodes.stale]).await;
    nodes.assert_keeps_its_copy().await;
}

#[simulated]
#[ignore = "long"]
async fn a_copy_stays_that_the_catalog_has_yet_to_list() {
    let nodes = Nodes::start("").await;
    // They are a quorum without it, so their group would let it replace its copy.
    nodes.create(&peers_of(nodes.stale)).await;
    // The stale node cannot make its directory until the order is durable.
    let disk = nodes.stale.state().disk.clone();
    let stall = disk.stall(Call::Sync, ID);
    let all = cluster().members();
    nodes.order_move_to(&all).await;
    nodes.stop_syncing().await;
    drop(stall);
    nodes.move_to(&all).await;
    nodes.assert_keeps_its_copy().await;
}

#[simulated]
#[ignore = "long"]
async fn a_leader_does_not_repeat_a_move_that_was_undone() {
    let nodes = Nodes::start("").await;
    let both = [nodes.stale, nodes.other];
    nodes.create(&both).await;
    let cut = Cut::between(nodes.stale, nodes.other);
    nodes.order_move_to(&[nodes.stale]).await;
    nodes.stop_syncing().await;
    nodes.order_move_to(&both).await;
    drop(cut);
    nodes.move_to(&both).await;

    let _cut = nodes.go_back().await;
    let credentials = Credentials::default().for_database("shop");
    let addresses = both.map(Member::address);
    let shop = Client::connect_as(addresses, Options::default(), credentials).await;
    let shop = shop.unwrap();
    until("the stale node leads", async || {
        shop.cluster().transfer(&nodes.stale.name).await.ok()
    })
    .await;
    for _ in 0..6 {
        shop.txn(Txn::new().put(TREE, "key", "")).await.unwrap();
        sleep(TIME_TO_ACT / 6).await;
    }
    let status = shop.cluster().status(true).await.unwrap();
    assert_eq!(status.members.len(), 2, "{status:?}");
}
