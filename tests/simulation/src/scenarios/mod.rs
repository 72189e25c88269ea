//! Tests of whole nodes that wait for timers, or assert that something happens in time or not at all.
//!
//! Each has three voters, unless it says otherwise, and only the faults that it causes itself.

mod backups;
mod closed;
mod copy_faults;
mod damaged_leader;
mod disk;
mod elections;
mod etcd;
mod failover;
mod fences;
mod health;
mod heirs;
mod hung_copies;
mod inheritance;
mod last_copy;
mod leases;
mod old_catalog;
mod progress;
mod reads;
mod rollback;
mod routes;
mod seeding;
mod silence;
mod sites;
mod standby_copies;
mod uncertain_end;

use std::time::Duration;

use bytes::Bytes;
use calamus_client::{Client, Txn};
use calamus_disk::FailPoints;
use calamus_proto::v1::kv_client::KvClient;
use calamus_proto::v1::{Consistency, GetRequest};
use tokio::time::{sleep, timeout};
use tonic::Status;
use tonic::transport::{Channel, Endpoint};

use crate::cluster::{Cluster, Member, cluster};
use crate::plan::Plan;
use crate::{DEFAULT_LOG, kernel, run, trace};

const TREE: &str = "t";
/// A test that waits this long has failed.
const LIMIT: Duration = Duration::from_secs(60);

/// Starts the nodes with these fail points.
async fn start(planted: &str) {
    start_with(Plan::calm(), planted).await;
}

async fn start_with(plan: Plan, planted: &str) {
    FailPoints::obey_environment();
    trace::capture(DEFAULT_LOG.parse().expect("it is a filter"));
    Cluster::found(plan, planted.to_owned()).await;
}

/// Ends a test. All nodes must catch up and stop, with sound directories and equal data files.
async fn close() {
    run::catch_up().await;
    run::stop_and_compare().await;
}

/// Polls until `ask` returns a value.
async fn until<T>(what: &str, mut ask: impl AsyncFnMut() -> Option<T>) -> T {
    let poll = async {
        loop {
            if let Some(answer) = ask().await {
                return answer;
            }
            sleep(Duration::from_millis(20)).await;
        }
    };
    timeout(LIMIT, poll).await.expect(what)
}

async fn leader() -> &'static Member {
    until("a node leads", async || cluster().leader()).await
}

fn peers_of(member: &Member) -> Vec<&'static Member> {
    let mut peers = cluster().members();
    peers.retain(|peer| peer.name != member.name);
    peers
}

/// Cuts a node off from its peers, but not from the clients, or ends that.
fn set_isolated(member: &Member, is_isolated: bool) {
    for peer in peers_of(member) {
        kernel::call(|kernel| {
            kernel.link(member.machine, peer.machine).cuts = is_isolated.into();
            kernel.link(peer.machine, member.machine).cuts = is_isolated.into();
        });
    }
}

/// Kills a node, which stays down until [`restart`].
fn kill(member: &Member) {
    member.state().down_until = Duration::MAX;
    member.kill();
}

/// Starts a stopped node, and waits for its first report.
async fn restart(member: &Member) {
    member.state().view = None;
    member.state().down_until = Duration::ZERO;
    until("the node reports", async || member.state().view.clone()).await;
}

/// Sets the key "key", and retries until the write commits.
async fn put(client: &Client, value: &str) {
    let txn = Txn::new().put(TREE, "key", value.to_owned());
    client.txn(txn.idempotent().deadline(LIMIT)).await.unwrap();
}

fn channel_to(member: &Member) -> Channel {
    let endpoint = Endpoint::from_shared(format!("http://{}", member.address()));
    endpoint.expect("it is an address").connect_lazy()
}

/// Reads a key that was written, linearizably and from this node only.
async fn get_from(member: &Member, key: &str) -> Result<Bytes, Status> {
    let request = GetRequest {
        tree: TREE.to_owned(),
        key: key.to_owned().into(),
        consistency: Consistency::Linearizable.into(),
        at_least: None,
    };
    let answer = timeout(LIMIT, KvClient::new(channel_to(member)).get(request)).await;
    let answer = answer.expect("a read is answered or refused")?;
    Ok(answer.into_inner().entry.expect("it was written").value)
}

/// Asserts that each node has this value.
async fn assert_everywhere(key: &str, value: &str) {
    for member in cluster().members() {
        let found = until("the node reads", async || get_from(member, key).await.ok()).await;
        assert_eq!(found, value, "on {}", member.name);
    }
}
