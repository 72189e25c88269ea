//! `calamus.v1.Leases`. A lease belongs to the user who took it, as a session does. A user with
//! all rights to all trees may also see and revoke it, as they could its keys.

use calamus_host::access::Caller;
use calamus_host::access::rights::{Action, Rights};
use calamus_host::service::layers::WriteRecord;
use calamus_host::service::owners::{Owned, check_owner, owner_id};
use calamus_host::service::{Reply, reply};
use calamus_proto::v1::leases_server::Leases;
use calamus_proto::v1::{GrantLeaseRequest, LeaseRequest, LeaseState, RevokeLeaseResponse};
use calamus_replication::error::{TxnError, reason};
use tonic::Request;

use crate::kv::KvService;

#[calamus_proto::service]
impl Leases for KvService {
    async fn grant(&self, request: Request<GrantLeaseRequest>) -> Reply<LeaseState> {
        let caller = Caller::of(&request);
        reply(self.grant_for(&caller, request.into_inner()).await)
    }

    async fn renew(&self, request: Request<LeaseRequest>) -> Reply<LeaseState> {
        let caller = Caller::of(&request);
        reply(self.renew_for(&caller, request.into_inner()).await)
    }

    async fn describe(&self, request: Request<LeaseRequest>) -> Reply<LeaseState> {
        let caller = Caller::of(&request);
        reply(self.describe_for(&caller, request.into_inner()).await)
    }

    async fn revoke(&self, request: Request<LeaseRequest>) -> Reply<RevokeLeaseResponse> {
        let caller = Caller::of(&request);
        reply(self.revoke_for(&caller, request.into_inner()).await)
    }
}

/// Whether the caller may see and revoke the leases of all users.
pub async fn oversees(caller: &Caller) -> Result<bool, TxnError> {
    caller.require_current(|_| Ok(())).await?;
    caller.with_user(|user| user.is_none_or(|(_, rights)| rights.has_all_trees()))
}

impl KvService {
    /// Needs no grant: the keys of a lease end with it anyway.
    async fn check_lease(&self, caller: &Caller, request: LeaseRequest) -> Result<(), TxnError> {
        caller.require_current(|_| Ok(())).await?;
        check_owner(&self.node, caller, Owned::Lease(request.lease_id)).await
    }

    async fn check_oversight(
        &self,
        caller: &Caller,
        request: LeaseRequest,
    ) -> Result<(), TxnError> {
        if oversees(caller).await? {
            return Ok(());
        }
        check_owner(&self.node, caller, Owned::Lease(request.lease_id)).await
    }

    async fn grant_for(
        &self,
        caller: &Caller,
        request: GrantLeaseRequest,
    ) -> Result<LeaseState, TxnError> {
        caller.require_current(Rights::writes_anywhere).await?;
        self.node.grant_lease(request, owner_id(caller)).await
    }

    async fn renew_for(
        &self,
        caller: &Caller,
        request: LeaseRequest,
    ) -> Result<LeaseState, TxnError> {
        self.check_lease(caller, request).await?;
        self.node.renew_lease(request).await
    }

    /// Lists only keys that the caller may read: an operator may have bound others to the lease.
    async fn describe_for(
        &self,
        caller: &Caller,
        request: LeaseRequest,
    ) -> Result<LeaseState, TxnError> {
        self.check_oversight(caller, request).await?;
        let mut state = self.node.describe_lease(request).await?;
        caller.with_user(|user| {
            let Some((_, rights)) = user else { return };
            state
                .keys
                .retain(|one| rights.key(Action::Read, &one.tree, &one.key).is_ok());
        })?;
        Ok(state)
    }

    async fn revoke_for(
        &self,
        caller: &Caller,
        request: LeaseRequest,
    ) -> Result<RevokeLeaseResponse, TxnError> {
        match self.check_oversight(caller, request).await {
            Err(error) if error.reason == reason::NO_SUCH_LEASE => {
                return Ok(RevokeLeaseResponse::default());
            }
            checked => checked?,
        }
        let what = caller
            .audits_writes()
            .then(|| format!("revoke lease {}", request.lease_id));
        let mut record = WriteRecord { caller, what };
        let result = self.node.revoke_lease(request).await;
        if let Some(what) = record.what.take() {
            caller.record(&what, result.as_ref().map(drop));
        }
        result
    }
}
