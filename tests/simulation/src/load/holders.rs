//! Clients that keep a lease or a session through many changes of leader, and renew it late.
//!
//! Each leader inherits how long these have been idle. A renewal must undo that for all later leaders.

use std::time::Duration;

use calamus_proto::etcd::etcdserverpb::lease_client::LeaseClient;
use calamus_proto::etcd::etcdserverpb::{LeaseGrantRequest, LeaseKeepAliveRequest};
use calamus_proto::v1::kv_client::KvClient;
use calamus_proto::v1::leases_client::LeasesClient;
use calamus_proto::v1::{
    GrantLeaseRequest, LeaseRequest, OpenSessionRequest, TxnRequest, TxnSession,
};
use calamus_replication::error::reason;
use futures::future::join_all;
use futures::stream;
use tokio::time::{Instant, sleep};
use tonic::transport::Channel;
use tonic::{Response, Status};

use super::is_ending;
use super::nodes::{Nodes, reason_of};
use crate::trace::{self, require};

/// The least that etcd's API grants.
pub const SHORT_TTL: Duration = Duration::from_secs(2);
/// Longer than the grace that a new leader gives to all.
const LONG_TTL: Duration = Duration::from_secs(5);
const RETRY_PAUSE: Duration = Duration::from_millis(100);

/// What ends unless it is renewed.
#[derive(Clone, Copy, Debug)]
pub enum Held {
    Lease,
    EtcdLease,
    Session,
}

impl Held {
    pub const ALL: [Held; 3] = [Held::Lease, Held::EtcdLease, Held::Session];

    /// Returns the id.
    pub async fn grant(self, channel: Channel, ttl: Duration) -> Result<Response<u64>, Status> {
        let ttl_ms = ttl.as_millis() as u64;
        Ok(match self {
            Held::Lease => {
                let granted = LeasesClient::new(channel)
                    .grant(GrantLeaseRequest { ttl_ms })
                    .await;
                granted?.map(|lease| lease.lease_id)
            }
            Held::EtcdLease => {
                let ttl = ttl.as_secs().cast_signed();
                let request = LeaseGrantRequest { ttl, id: 0 };
                let granted = LeaseClient::new(channel).lease_grant(request).await;
                granted?.map(|lease| lease.id.cast_unsigned())
            }
            Held::Session => {
                let request = OpenSessionRequest { ttl_ms };
                let opened = KvClient::new(channel).open_session(request).await;
                opened?.map(|session| session.session_id)
            }
        })
    }

    /// Returns whether it still exists. `sequence` must rise from call to call.
    async fn renew(
        self,
        channel: Channel,
        id: u64,
        sequence: u64,
    ) -> Result<Response<bool>, Status> {
        let renewed = match self {
            Held::Lease => {
                let request = LeaseRequest { lease_id: id };
                LeasesClient::new(channel).renew(request).await.map(drop)
            }
            Held::EtcdLease => return renew_etcd_lease(channel, id.cast_signed()).await,
            Held::Session => {
                let request = TxnRequest {
                    session: Some(TxnSession {
                        id,
                        sequence,
                        lowest_unanswered: sequence,
                    }),
                    ..TxnRequest::default()
                };
                KvClient::new(channel).txn(request).await.map(drop)
            }
        };
        let Err(status) = renewed else {
            return Ok(Response::new(true));
        };
        match reason_of(&status).as_str() {
            reason::NO_SUCH_LEASE | reason::NO_SUCH_SESSION => Ok(Response::new(false)),
            _ => Err(status),
        }
    }
}

async fn renew_etcd_lease(channel: Channel, id: i64) -> Result<Response<bool>, Status> {
    let requests = stream::iter([LeaseKeepAliveRequest { id }]);
    let opened = LeaseClient::new(channel).lease_keep_alive(requests).await;
    let response = opened?.into_inner().message().await?;
    let response = response.ok_or_else(|| Status::unavailable("the stream has ended early"))?;
    Ok(Response::new(response.ttl > 0))
}

pub async fn run() {
    let nodes = Nodes::default();
    let mut holders = Vec::new();
    for held in Held::ALL {
        holders.push(hold_one_after_the_other(&nodes, held, SHORT_TTL));
        holders.push(hold_one_after_the_other(&nodes, held, LONG_TTL));
    }
    join_all(holders).await;
}

async fn hold_one_after_the_other(nodes: &Nodes, held: Held, ttl: Duration) {
    while !is_ending() {
        let sent = Instant::now();
        if let Ok(id) = nodes.call_any(|channel| held.grant(channel, ttl)).await {
            hold(nodes, held, id, ttl, sent + ttl).await;
        }
        sleep(RETRY_PAUSE).await;
    }
}

/// Returns when it has ended, or the load ends.
async fn hold(nodes: &Nodes, held: Held, id: u64, ttl: Duration, mut promised_until: Instant) {
    for sequence in 1.. {
        let due = promised_until - ttl.mul_f32(rand::random_range(0.02..0.5));
        while Instant::now() < due && !is_ending() {
            sleep(RETRY_PAUSE.min(due - Instant::now())).await;
        }
        if is_ending() {
            return;
        }
        let sent = Instant::now();
        let renew = |channel| held.renew(channel, id, sequence);
        match nodes.call_any(renew).await {
            Ok(true) => {
                promised_until = sent + ttl;
                trace::count("late renewals", 1);
            }
            Ok(false) => break,
            Err(_) => sleep(RETRY_PAUSE).await,
        }
    }
    let early = promised_until.saturating_duration_since(Instant::now());
    require!(
        early.is_zero(),
        "the {held:?} {id} has ended {early:?} early"
    );
}
