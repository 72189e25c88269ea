//! A client holds one lease after the other, with a key on each, and sometimes renews too late.

use std::time::Duration;

use calamus_client::{Client, Op, Txn, TxnError};
use calamus_proto::v1::leases_client::LeasesClient;
use calamus_proto::v1::{GrantLeaseRequest, LeaseRequest};
use tokio::time::{Instant, sleep};

use super::{PATIENCE, is_ending};
use crate::trace::{self, require};

const TREE: &str = "leased";
const TTL: Duration = Duration::from_secs(1);
const PAUSE: Duration = Duration::from_millis(200);

pub async fn run(client: Client) {
    let mut has_tree = false;
    while !is_ending() {
        hold_one(&client, &mut has_tree).await;
        sleep(PAUSE).await;
    }

    let deadline = Instant::now() + PATIENCE;
    while !has_tree {
        require!(
            Instant::now() < deadline,
            "a healthy cluster puts no key on a lease"
        );
        hold_one(&client, &mut has_tree).await;
        sleep(PAUSE).await;
    }
    while !matches!(client.tree(TREE).count(..).await, Ok(0)) {
        require!(
            Instant::now() < deadline,
            "a lease outlives its last renewal by {PATIENCE:?}"
        );
        sleep(PAUSE).await;
    }
}

fn has_ended<T>(result: &Result<T, TxnError>) -> bool {
    let error = result.as_ref().err();
    error.is_some_and(|error| error.failure().reason == "no_such_lease")
}

/// Returns when the lease has ended, or the load ends. Sets `has_tree` once a key was put.
async fn hold_one(client: &Client, has_tree: &mut bool) {
    let mut promised_until = Instant::now() + TTL;
    let request = GrantLeaseRequest {
        ttl_ms: TTL.as_millis() as u64,
    };
    let grant = |channel, request| async { LeasesClient::new(channel).grant(request).await };
    let Ok(granted) = client.call_idempotent(request, grant).await else {
        return;
    };
    let lease_id = granted.lease_id;
    let key = lease_id.to_be_bytes();
    let put = Txn::new().then(Op::put_leased(TREE, key, "", lease_id));
    let put = client.txn(put.idempotent()).await;
    if has_ended(&put) {
        check_end(lease_id, promised_until);
    }
    let has_key = put.is_ok();
    *has_tree |= has_key;

    while !is_ending() {
        sleep(TTL.mul_f32(rand::random_range(0.1..1.2))).await;
        let key_is_gone = has_key && matches!(client.tree(TREE).get(key).await, Ok(None));
        if key_is_gone {
            check_end(lease_id, promised_until);
        }

        let sent = Instant::now();
        let renew = |channel, request| async { LeasesClient::new(channel).renew(request).await };
        let renewed = client
            .call_idempotent(LeaseRequest { lease_id }, renew)
            .await;
        if has_ended(&renewed) {
            check_end(lease_id, promised_until);
            trace::count("leases that ended", 1);
            return;
        }
        if renewed.is_ok() {
            require!(
                !key_is_gone,
                "the lease {lease_id} was renewed after its key was deleted"
            );
            promised_until = sent + TTL;
        }
    }
}

fn check_end(lease_id: u64, promised_until: Instant) {
    let early = promised_until.saturating_duration_since(Instant::now());
    require!(
        early.is_zero(),
        "the lease {lease_id} has ended {early:?} early"
    );
}
