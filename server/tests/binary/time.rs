//! What is promised by time happens, although no leader lasts for that time.

use std::time::{Duration, Instant};

use calamus_harness::Cluster;
use calamus_proto::etcd::etcdserverpb::kv_client::KvClient;
use calamus_proto::etcd::etcdserverpb::lease_client::LeaseClient;
use calamus_proto::etcd::etcdserverpb::{
    LeaseGrantRequest, LeaseKeepAliveRequest, LeaseTimeToLiveRequest, RangeRequest,
};
use calamus_proto::v1::kv_client::KvClient as OwnKvClient;
use calamus_proto::v1::{OpenSessionRequest, TxnRequest, TxnSession};
use rustix::process::Signal;

use crate::clocks;
use crate::common::{LIMIT, Node, channel, client, free_address, plan, run};
use crate::etcd::{next, put_request};

const TTL: Duration = Duration::from_secs(4);
/// How long each leader lasts. The pauses of this length are the fault, and synchronise nothing.
const TERM: Duration = Duration::from_secs(1);

/// A lease of each API, and a revision that is no longer the newest.
struct Promises {
    began: Instant,
    own_lease: u64,
    old_revision: i64,
}

impl Promises {
    const ETCD_LEASE: i64 = 7;

    async fn make(address: &str) -> Promises {
        let began = Instant::now();
        let channel = channel(address);
        let grant = LeaseGrantRequest {
            id: Self::ETCD_LEASE,
            ttl: TTL.as_secs().cast_signed(),
        };
        LeaseClient::new(channel.clone())
            .lease_grant(grant)
            .await
            .unwrap();
        // Dropping the lease stops its renewals.
        let own_lease = client(address).await.lease(TTL).await.unwrap().id();
        let mut kv = KvClient::new(channel);
        let old_revision = kv
            .put(put_request("k", "old"))
            .await
            .unwrap()
            .into_inner()
            .header
            .unwrap()
            .revision;
        kv.put(put_request("k", "new")).await.unwrap();
        Promises {
            began,
            own_lease,
            old_revision,
        }
    }

    /// Whether both leases have ended and the revision is compacted. Panics if one of these is
    /// early, or far too late.
    async fn are_kept(&self, address: &str) -> bool {
        let channel = channel(address);
        let describe = LeaseTimeToLiveRequest {
            id: Self::ETCD_LEASE,
            keys: false,
        };
        let etcd_lease = LeaseClient::new(channel.clone())
            .lease_time_to_live(describe)
            .await
            .unwrap()
            .into_inner();
        let own_lease = client(address)
            .await
            .describe_lease(self.own_lease)
            .await
            .unwrap();
        let past = RangeRequest {
            key: "k".into(),
            revision: self.old_revision,
            ..RangeRequest::default()
        };
        let past = KvClient::new(channel).range(past).await;
        let is_compacted = past.is_err_and(|status| status.message().contains("compacted"));
        let kept = [etcd_lease.ttl == -1, own_lease.is_none(), is_compacted];
        let elapsed = self.began.elapsed();
        assert!(
            elapsed >= TTL || !kept.contains(&true),
            "early, after {elapsed:?}: {kept:?}"
        );
        assert!(elapsed < 2 * LIMIT, "not kept after {elapsed:?}: {kept:?}");
        !kept.contains(&false)
    }
}

async fn open_and_use_a_session(address: &str) {
    let mut own = OwnKvClient::new(channel(address));
    let id = own
        .open_session(OpenSessionRequest { ttl_ms: 4_000 })
        .await
        .unwrap()
        .into_inner()
        .session_id;
    let session = Some(TxnSession {
        id,
        sequence: 1,
        lowest_unanswered: 1,
    });
    own.txn(TxnRequest {
        session,
        ..TxnRequest::default()
    })
    .await
    .unwrap();
}

async fn sessions(address: &str) -> u64 {
    let trees = client(address)
        .await
        .trees(calamus_client::Consistency::Linearizable, true)
        .await
        .unwrap()
        .trees;
    // One entry is the counter.
    trees
        .into_iter()
        .find(|tree| tree.name == "$sessions")
        .unwrap()
        .entries
        - 1
}

#[tokio::test]
#[ignore = "long"]
async fn leases_sessions_and_history_end_while_a_node_restarts() {
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path().join("n1");
    let address = free_address();
    let flags = ["--etcd", "--etcd-retention", "4s", "--listen", &address];
    let mut node = Node::spawn_with(
        &dir,
        &[&flags[..], &["--bootstrap", "--name", "n1"]].concat(),
        &clocks::environment(temp.path()),
    )
    .when_ready();
    let promises = Promises::make(&address).await;
    // The session must not end before its first use.
    clocks::stop_during(temp.path(), open_and_use_a_session(&address)).await;
    for signal in [Signal::KILL, Signal::USR1].into_iter().cycle() {
        if promises.are_kept(&address).await && sessions(&address).await == 0 {
            break;
        }
        tokio::time::sleep(TERM).await;
        node.process.end(signal);
        node = Node::start(&dir, &flags);
    }
}

#[tokio::test]
#[ignore = "long"]
async fn leases_and_history_end_while_leaders_change_and_a_renewed_lease_stays() {
    const RENEWED: i64 = 8;
    // The time left shows each renewal. The simulation has a lease that would end without them.
    const RENEWED_TTL: i64 = 3_600;
    let mut cluster = Cluster::start(plan(3, &["--etcd", "--etcd-retention=4s"]))
        .await
        .unwrap();
    cluster.leader().await.unwrap();
    let address = cluster.addresses().remove(0);
    let mut leases = LeaseClient::new(channel(&address));
    leases
        .lease_grant(LeaseGrantRequest {
            id: RENEWED,
            ttl: RENEWED_TTL,
        })
        .await
        .unwrap();
    let promises = Promises::make(&address).await;
    while !promises.are_kept(&address).await {
        tokio::time::sleep(TERM).await;
        let sent = Instant::now();
        let renewal = futures::stream::iter([LeaseKeepAliveRequest { id: RENEWED }]);
        let mut renewed = leases.lease_keep_alive(renewal).await.unwrap().into_inner();
        assert_eq!(next(&mut renewed).await.ttl, RENEWED_TTL);
        // A transfer may time out on a busy machine. The next round tries again.
        run(&["cluster", "transfer", "--endpoints", &address]);
        let describe = LeaseTimeToLiveRequest {
            id: RENEWED,
            keys: false,
        };
        let left = leases
            .lease_time_to_live(describe)
            .await
            .unwrap()
            .into_inner()
            .ttl;
        let least = RENEWED_TTL - 1 - sent.elapsed().as_secs().cast_signed() - 1;
        assert!(left >= least, "{left} s are left after a renewal");
    }
    cluster.redundant().await.unwrap();
    cluster.settle().await.unwrap();
    cluster.end().await.unwrap();
}
