//! SIGSTOP: a node stops responding, and later resumes with a stale view of its role.

use std::time::Duration;

use calamus_tests::acknowledged::{Load, endless_cities};
use calamus_tests::cluster::Cluster;
use calamus_tests::wait::share;
use tokio::time::Instant;

use super::{CLIENTS, LOAD_LIMIT, setup};

/// How long a node is frozen: longer than the longest wait for a leader (1 s), in the long run
/// 10 s.
fn frozen() -> Duration {
    share(Duration::from_secs(3), Duration::from_secs(10))
}

async fn freeze_during_a_load(leader: bool) {
    let cluster = Cluster::start(setup()).await;
    let mut load = Load::begin(&cluster.addresses(), CLIENTS, endless_cities()).await;
    load.reach(200, LOAD_LIMIT).await;
    let node = if leader {
        cluster.leader().await
    } else {
        cluster.follower().await
    };
    let until = Instant::now() + frozen();
    cluster
        .process(node)
        .freeze()
        .await
        .expect("the node freezes");
    if leader {
        cluster.leader_other_than(node).await;
    }
    // Run at least once, because the election may have used up the time.
    loop {
        load.progress(50, LOAD_LIMIT).await;
        if Instant::now() >= until {
            break;
        }
    }
    cluster.process(node).thaw().expect("the process runs");
    load.progress(200, LOAD_LIMIT).await;
    let ledger = load.stop(LOAD_LIMIT).await;
    cluster.close(&ledger).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn a_frozen_leader_is_replaced_and_resumes_as_a_follower() {
    freeze_during_a_load(true).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn a_follower_catches_up() {
    freeze_during_a_load(false).await;
}
