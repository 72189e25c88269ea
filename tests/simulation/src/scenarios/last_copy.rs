//! Orders of events in which a node must keep its copy of a named database. They have four voters.

use calamus_client::{Client, Credentials, Options, Txn};
use calamus_disk::sim::Call;
use calamus_disk::{Disk, FailPoints};
use calamus_host::catalog::EntryRules;
use calamus_host::startup::cluster_file::ClusterFile;
use calamus_kernel::simulated;
use calamus_proto::v1::CreateDatabaseRequest;

use super::{LIMIT, TREE, kill, restart, until};
use crate::cluster::named::{catalog, folder_of};
use crate::cluster::{Cluster, Member, cluster};
use crate::databases::disaster;
use crate::plan::Plan;
use crate::{DEFAULT_LOG, run, trace};

const ID: &str = "0123456789abcdef0123456789abcdef";

/// Returns the nodes, and a client of `default`. The first three hold `shop`, which has one key.
async fn start() -> ([&'static Member; 4], Client) {
    FailPoints::obey_environment();
    trace::capture(DEFAULT_LOG.parse().expect("it is a filter"));
    let plan = Plan {
        voters: 4,
        has_databases: true,
        takes_backups: true,
        ..Plan::calm()
    };
    Cluster::found(plan, String::new()).await;
    let admin = connect("default").await;
    let mut request = CreateDatabaseRequest::default();
    request.name = "shop".to_owned();
    request.id = ID.to_owned();
    request.nodes = ["n1", "n2", "n3"].map(str::to_owned).into();
    admin.create_database(request).await.unwrap();
    connect("shop").await.txn(put()).await.unwrap();
    (
        std::array::from_fn(|place| &cluster().machines[place]),
        admin,
    )
}

async fn connect(database: &str) -> Client {
    until("a node answers", async || {
        let credentials = Credentials::default().for_database(database);
        Client::connect_as(cluster().addresses(), Options::default(), credentials)
            .await
            .ok()
    })
    .await
}

fn put() -> Txn {
    Txn::new()
        .put(TREE, "key", "value")
        .idempotent()
        .deadline(LIMIT)
}

async fn move_to(admin: &Client, nodes: &[&str]) {
    until("it has moved", async || {
        admin.move_database(ID, nodes).await.ok()
    })
    .await;
}

/// The raft id in the folder of `shop`.
fn raft_id_on(member: &Member) -> Option<u64> {
    let disk = member.state().disk.clone();
    Some(ClusterFile::read(&disk, &folder_of(ID))?.raft_id)
}

fn reports(member: &Member, problem: &str) -> bool {
    member
        .state()
        .copies
        .iter()
        .any(|copy| copy.problem.contains(problem))
}

/// Waits until the node has refused to give up the copy with this raft id.
async fn assert_keeps(member: &Member, raft_id: u64) {
    until("the node refuses", async || {
        assert_eq!(raft_id_on(member), Some(raft_id));
        reports(member, "may hold the only copy").then_some(())
    })
    .await;
}

#[simulated]
async fn a_restored_catalog_and_its_drop_leave_the_last_copy_in_place() {
    let ([n1, _, _, n4], admin) = start().await;
    run::catch_up().await;
    disaster::back_up(n1).await;
    move_to(&admin, &["n2", "n3", "n4"]).await;
    let raft_id = raft_id_on(n4).unwrap();

    disaster::begin_again(n4, &[]).await;
    assert_keeps(n4, raft_id).await;
    disaster::drop_all().await;
    assert_eq!(raft_id_on(n4), Some(raft_id));

    // A creation that takes the id neither gets the files nor deletes them.
    crate::cluster::named::expect_reuse_of(ID);
    let mut request = CreateDatabaseRequest::default();
    request.name = "other".to_owned();
    request.id = ID.to_owned();
    request.nodes = vec!["n4".to_owned()];
    let admin = connect("default").await;
    let refusal = admin.create_database(request).await.unwrap_err();
    assert!(
        refusal.to_string().contains("earlier database"),
        "{refusal}"
    );
    disaster::drop_all().await;
    assert_eq!(raft_id_on(n4), Some(raft_id));
}

#[simulated]
async fn a_follower_keeps_its_copy_after_a_wrong_digest_while_the_other_lags() {
    let ([_, n2, n3, _], _) = start().await;
    let shop = connect("shop").await;
    let raft_id = raft_id_on(n2).unwrap();
    // It cannot store the vote of a later term, so it answers but applies nothing.
    let _stall = n3.state().disk.stall(Call::Sync, ID);
    for name in ["n2", "n1"] {
        until("it leads", async || {
            shop.cluster().transfer(name).await.ok()
        })
        .await;
    }

    cluster().register.lock().to_spoil = Some(ID.to_owned());
    until("the leader has the fault", async || {
        cluster().register.lock().to_spoil.is_none().then_some(())
    })
    .await;
    shop.txn(put()).await.unwrap();
    assert_keeps(n2, raft_id).await;
}

#[simulated]
async fn a_copy_that_has_moved_is_deleted_only_while_its_successor_works() {
    let ([n1, _, _, n4], admin) = start().await;
    let raft_id = raft_id_on(n1).unwrap();
    kill(n1);
    move_to(&admin, &["n4"]).await;
    kill(n4);
    restart(n1).await;
    assert_keeps(n1, raft_id).await;

    restart(n4).await;
    until("n1 is no holder", async || {
        catalog().get(ID)?.holder("n1").is_none().then_some(())
    })
    .await;
    assert!(!n1.state().disk.exists(&folder_of(ID)).unwrap());
}

#[simulated]
async fn a_second_refill_waits_for_space() {
    let ([_, _, n3, _], _) = start().await;
    n3.cut_power(LIMIT);
    let disk = n3.state().disk.clone();
    let aside = folder_of(ID).with_extension("damaged");
    disk.create_dir_all(&aside).unwrap();
    disk.remove_file(&folder_of(ID).join("node.meta")).unwrap();
    cluster().register.lock().faulty = Some(ID.to_owned());
    n3.fill_disk(10 << 20);
    restart(n3).await;
    until("the node refuses", async || {
        reports(n3, "another refill needs").then_some(())
    })
    .await;

    disk.set_space_limit(None);
    until("it has a new copy", async || raft_id_on(n3)).await;
    assert!(disk.exists(&aside).unwrap());
}
