//! A tenant's lease, with a key on it. It must not end early, whether its database moves, closes or
//! is dropped for a while, and it must end.

use std::cell::Cell;
use std::time::Duration;

use calamus_client::{Client, Op, Txn, TxnError};
use calamus_proto::v1::leases_client::LeasesClient;
use calamus_proto::v1::{GrantLeaseRequest, LeaseRequest};
use tokio::time::Instant;

use super::{PATIENCE, insist};
use crate::trace::{self, require};

const TREE: &str = "leased";
const TTL: Duration = Duration::from_secs(1);

#[derive(Clone, Copy)]
struct Held {
    id: u64,
    promised_until: Instant,
}

#[derive(Default)]
pub struct Lease(Cell<Option<Held>>);

impl Lease {
    /// Renews the lease, or takes a new one. The calls may fail.
    pub async fn keep(&self, client: &Client) {
        let outcome = match self.0.get() {
            Some(held) => self.renew(client, held).await,
            None => self.grant(client).await,
        };
        if let Err(error) = outcome {
            trace::note(format_args!("CALL for a lease: {error}"));
        }
    }

    async fn grant(&self, client: &Client) -> Result<(), TxnError> {
        let promised_until = Instant::now() + TTL;
        let request = GrantLeaseRequest {
            ttl_ms: TTL.as_millis() as u64,
        };
        let grant = |channel, request| async { LeasesClient::new(channel).grant(request).await };
        let id = client.call_idempotent(request, grant).await?.lease_id;
        let put = Op::put_leased(TREE, id.to_be_bytes(), "", id);
        client.txn(Txn::new().then(put)).await?;
        self.0.set(Some(Held { id, promised_until }));
        Ok(())
    }

    async fn renew(&self, client: &Client, mut held: Held) -> Result<(), TxnError> {
        let sent = Instant::now();
        let request = LeaseRequest { lease_id: held.id };
        let renew = |channel, request| async { LeasesClient::new(channel).renew(request).await };
        match client.call_idempotent(request, renew).await {
            Ok(_) => {
                held.promised_until = sent + TTL;
                self.0.set(Some(held));
            }
            Err(error) if error.failure().reason == "no_such_lease" => self.note_end(held),
            Err(error) => return Err(error),
        }
        Ok(())
    }

    /// Stops renewing, and waits until the key is gone.
    pub async fn let_end(&self, client: &Client) {
        let Some(held) = self.0.get() else {
            return;
        };
        let is_gone = async || match client.tree(TREE).get(held.id.to_be_bytes()).await {
            Ok(None) => Ok(()),
            Ok(Some(_)) => Err("its key is still there".to_owned()),
            Err(error) => Err(error.to_string()),
        };
        insist("see a lease end", PATIENCE, is_gone).await;
        self.note_end(held);
    }

    fn note_end(&self, held: Held) {
        let early = held
            .promised_until
            .saturating_duration_since(Instant::now());
        require!(
            early.is_zero(),
            "the lease {} has ended {early:?} early",
            held.id
        );
        trace::count("leases that ended in named databases", 1);
        self.0.set(None);
    }
}
