//! What one leader leaves to the next: idle times, the floors of sessions, and half-built indexes.
//!
//! A run seldom has more than three changes of leader. Here the loads that check these things meet many.

use std::sync::atomic::Ordering;
use std::time::Duration;

use calamus_client::{Guard, Op, Txn};
use calamus_kernel::simulated;
use calamus_proto::etcd::etcdserverpb::LeaseLeasesRequest;
use calamus_proto::etcd::etcdserverpb::lease_client::LeaseClient;
use calamus_proto::v1::cluster_client::ClusterClient;
use calamus_proto::v1::kv_client::KvClient;
use calamus_proto::v1::lease_list_client::LeaseListClient;
use calamus_proto::v1::sessions_client::SessionsClient;
use calamus_proto::v1::{
    ListLeasesRequest, ListSessionsRequest, TransferRequest, TxnRequest, TxnSession,
};
use tokio::time::sleep;

use super::{TREE, channel_to, close, kill, leader, restart, start, start_with, until};
use crate::cluster::cluster;
use crate::load::holders::{self, Held};
use crate::load::layers::builds;
use crate::load::{self, late_copies};
use crate::plan::Plan;
use crate::run::catch_up;

/// Each leader stays for about this long. It stores idle times after 250 ms, but outlasts no lease.
const TERM: Duration = Duration::from_millis(600);

async fn start_with_limits(limits: &[(&'static str, usize)]) {
    let mut plan = Plan::calm();
    for (name, value) in limits {
        plan.lowered.lower(name, *value);
    }
    start_with(plan, "").await;
}

/// Lets the leader work for a while, and then replaces it by a transfer or a kill.
async fn change_leader() {
    sleep(TERM.mul_f32(rand::random_range(0.8..1.2))).await;
    let former = leader().await;
    let term = former.state().leads;
    if rand::random_bool(0.25) {
        kill(former);
        leader().await;
        restart(former).await;
        return catch_up().await;
    }
    let mut node = ClusterClient::new(channel_to(former));
    until("another node leads", async || {
        // A node that has just restarted may not be fit yet.
        let _ = node.transfer(TransferRequest::default()).await;
        (leader().await.state().leads > term).then_some(())
    })
    .await;
}

/// Runs a load until the leader has changed so often.
async fn among_changes_of_leader(changes: usize, load: impl Future<Output = ()>) {
    let change = async {
        for _ in 0..changes {
            change_leader().await;
        }
        cluster().is_ending.store(true, Ordering::Relaxed);
    };
    tokio::join!(load, change);
    close().await;
}

#[simulated]
#[ignore = "long"]
async fn leases_and_sessions_that_are_renewed_late_survive_many_leaders() {
    start_with_limits(&[("leases.adopted", 1)]).await;
    let change = async {
        for _ in 0..3 {
            for _ in 0..7 {
                change_leader().await;
            }
            // This leader has inherited long idle times, and outlasts the renewals that end them.
            sleep(Duration::from_secs(7)).await;
        }
        cluster().is_ending.store(true, Ordering::Relaxed);
    };
    tokio::join!(holders::run(), change);
    close().await;
}

/// The number of leases, etcd's leases and sessions.
async fn count_held() -> [usize; 3] {
    let count = async || {
        let node = channel_to(leader().await);
        let mut leases = LeaseListClient::new(node.clone());
        let leases = leases.list(ListLeasesRequest::default()).await.ok()?;
        let mut of_etcd = LeaseClient::new(node.clone());
        let of_etcd = of_etcd.lease_leases(LeaseLeasesRequest {}).await.ok()?;
        let mut sessions = SessionsClient::new(node);
        let sessions = sessions.list(ListSessionsRequest::default()).await.ok()?;
        Some([
            leases.get_ref().leases.len(),
            of_etcd.get_ref().leases.len(),
            sessions.get_ref().sessions.len(),
        ])
    };
    until("the leader lists them", count).await
}

#[simulated]
#[ignore = "long"]
async fn abandoned_leases_and_sessions_end_although_no_leader_outlasts_them() {
    /// They end after twice their time to live, of which each leader stores at least 250 ms.
    const MOST_LEADERS: usize = 24;
    start_with_limits(&[("leases.adopted", 1), ("leases.marks", 1)]).await;
    for held in [Held::ALL, Held::ALL].concat() {
        held.grant(channel_to(leader().await), holders::SHORT_TTL)
            .await
            .unwrap();
    }
    let mut left = count_held().await;
    assert_eq!(left, [2; 3]);
    for _ in 0..MOST_LEADERS {
        change_leader().await;
        left = count_held().await;
        if left == [0; 3] {
            return close().await;
        }
    }
    panic!("{left:?} of {:?} are left", Held::ALL);
}

#[simulated]
#[ignore = "long"]
async fn no_leader_runs_a_late_copy() {
    start_with_limits(&[("sessions.drop_every", 1)]).await;
    let client = load::connect().await;
    among_changes_of_leader(16, late_copies::run(client)).await;
}

/// Its answer has no log entry, so only the leader's memory stops the copy of a forwarded request.
#[simulated]
#[ignore = "long"]
async fn the_copy_of_a_transaction_whose_guard_has_failed_does_not_run_in_that_term() {
    start("").await;
    let client = load::connect().await;
    client.put(TREE, "gate", "closed").await.unwrap();
    let session = client.session().await.unwrap();
    let guarded = Txn::new()
        .when(Guard::value(TREE, "gate", "open"))
        .then(Op::put(TREE, "key", "value"));
    let request = TxnRequest {
        session: Some(TxnSession {
            id: session.id(),
            sequence: 1,
            lowest_unanswered: 1,
        }),
        ..guarded.request().clone()
    };
    for member in cluster().members() {
        let answer = KvClient::new(channel_to(member)).txn(request.clone()).await;
        assert!(!answer.unwrap().get_ref().guards_held);
        client.put(TREE, "gate", "open").await.unwrap();
    }
    assert_eq!(client.tree(TREE).get("key").await, Ok(None));
    close().await;
}

#[simulated]
#[ignore = "long"]
async fn indexes_that_are_built_in_many_steps_among_writes_equal_their_tree() {
    start_with_limits(&[("index.step_documents", 4), ("index.step_entries", 2)]).await;
    let client = load::connect().await;
    among_changes_of_leader(8, builds::run(client, 160.0)).await;
}
