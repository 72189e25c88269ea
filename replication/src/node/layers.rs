//! The calls of a [`Node`] that run in a layer: any layer's requests, and those for leases.

use calamus_disk::ids::LogId;
use calamus_engine::replica::Engine;
use calamus_proto::v1::operation::Kind;
use calamus_proto::v1::operation_result::Kind as ResultKind;
use calamus_proto::v1::{
    Consistency, GrantLeaseRequest, LayerOperation, LeaseRequest, LeaseState, Operation,
    RevokeLeaseResponse, TxnRequest,
};
use prost::Message;
use tokio::sync::watch;

use super::Node;
use crate::error::{NodeError, TxnError, reason};
use crate::layer::feed::Feeding;
use crate::layer::{Called, Layer, LayerError, Layers};
use crate::leader::leases::{self, Leases, Stored};

impl Node {
    /// Runs a request of the layer `L` on the leader, forwarding it if necessary.
    ///
    /// # Errors
    /// Fails as [`Self::txn`] does, or with the layer's refusal.
    pub async fn call<L: Layer>(
        &self,
        request: &L::Request,
    ) -> Result<Called<L::Response>, TxnError> {
        let operation = LayerOperation {
            layer: L::NAME.to_owned(),
            request: request.encode_to_vec().into(),
        };
        let operations = vec![Operation {
            kind: Some(Kind::Layer(operation)),
        }];
        let mut answer = self
            .system_txn(TxnRequest {
                operations,
                ..TxnRequest::default()
            })
            .await?;
        if let Some(ResultKind::Layer(result)) = answer.results.pop().and_then(|result| result.kind)
            && let Ok(response) = L::Response::decode(result.response)
        {
            return Ok(Called {
                response,
                txn_id: answer.txn_id,
            });
        }
        Err(TxnError::unknown(
            reason::OTHER,
            "unexpected response of a layer; does the leader run another version?",
        ))
    }

    /// Subscribes to the last log entry that this node has applied.
    #[must_use]
    pub fn applied(&self) -> watch::Receiver<Option<LogId>> {
        self.core().applied.subscribe()
    }

    /// Grants a lease, and records the id of its owner; 0 for none.
    ///
    /// # Errors
    /// Fails as [`Self::txn`] does, or if the time to live or the number of leases exceeds its
    /// limit.
    pub async fn grant_lease(
        &self,
        request: GrantLeaseRequest,
        owner: u64,
    ) -> Result<LeaseState, TxnError> {
        Ok(self
            .lease_call(leases::Kind::Grant(Stored::new(request.ttl_ms, owner)))
            .await?
            .state)
    }

    /// Restarts the time to live of a lease.
    ///
    /// # Errors
    /// Fails if the lease has ended, or if no quorum confirms the leader.
    pub async fn renew_lease(&self, request: LeaseRequest) -> Result<LeaseState, TxnError> {
        Ok(self
            .lease_call(leases::Kind::Renew(request.lease_id))
            .await?
            .state)
    }

    /// The remaining time and the keys of a lease.
    ///
    /// # Errors
    /// Fails as [`Self::renew_lease`] does.
    pub async fn describe_lease(&self, request: LeaseRequest) -> Result<LeaseState, TxnError> {
        Ok(self
            .lease_call(leases::Kind::Describe(request.lease_id))
            .await?
            .state)
    }

    /// Ends a lease and deletes its keys.
    ///
    /// # Errors
    /// Fails as [`Self::txn`] does.
    pub async fn revoke_lease(
        &self,
        request: LeaseRequest,
    ) -> Result<RevokeLeaseResponse, TxnError> {
        Ok(self
            .lease_call(leases::Kind::Revoke(request.lease_id))
            .await?
            .revoked)
    }

    /// The owner that a lease was granted to; 0 for none. It never changes, so any copy of the
    /// lease will do.
    ///
    /// # Errors
    /// Fails if there is no such lease, or if the read fails.
    pub async fn lease_owner(&self, lease_id: u64) -> Result<u64, TxnError> {
        for consistency in [Consistency::Local, Consistency::Linearizable] {
            let (txn, _) = self.read(consistency).await?;
            if let Some(lease) = Stored::read(
                txn.get(leases::TREE, &lease_id.to_be_bytes())
                    .map_err(LayerError::from)?,
            )? {
                return Ok(lease.owner);
            }
        }
        Err(leases::no_such_lease(lease_id))
    }

    async fn lease_call(&self, kind: leases::Kind) -> Result<leases::Response, TxnError> {
        Ok(self
            .call::<Leases>(&leases::Request { kind: Some(kind) })
            .await?
            .response)
    }
}

/// Shows each layer the recovered state, and starts its reader.
pub(super) fn recover(engine: &Engine, layers: &mut Layers) -> Result<Vec<Feeding>, NodeError> {
    let state = engine.read();
    let mut feeds = Vec::new();
    for slot in &mut layers.0 {
        let name = slot.name;
        let failed = |error: &dyn std::fmt::Display| {
            NodeError::Refused(format!("the layer {name} cannot start: {error}"))
        };
        let reader = slot
            .guarded(|layer| layer.recover(&state).map(|()| layer.reader()))
            .map_err(|error| failed(&error))?;
        feeds.extend(
            reader
                .map(|reader| Feeding::start(engine, name, reader))
                .transpose()
                .map_err(|error| failed(&error))?,
        );
    }
    Ok(feeds)
}
