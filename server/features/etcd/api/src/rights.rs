//! Which rights each command needs.

use calamus_proto::etcd::etcdserverpb::RequestOp;
use calamus_proto::etcd::etcdserverpb::request_op::Request as Operation;
use calamus_proto::v1::Privilege;
use tonic::Status;

use crate::front::Etcd;
use crate::host::{Permit, Rights};
use crate::layer::Command;
use crate::span::Span;
use crate::store::{Budget, View};

/// How many keys of a lease decide whether a user may add to it.
const CHECKED_LEASE_KEYS: usize = 256;

/// Collects the leases of the puts in all branches.
fn add_joined_leases(operation: &RequestOp, ids: &mut Vec<i64>) {
    match &operation.request {
        Some(Operation::RequestPut(put)) if put.lease != 0 => ids.push(put.lease),
        Some(Operation::RequestTxn(txn)) => {
            for nested in txn.success.iter().chain(&txn.failure) {
                add_joined_leases(nested, ids);
            }
        }
        _ => {}
    }
}

impl Etcd {
    /// Whether a user with limited rights may run a command.
    pub(crate) fn allows(&self, rights: &dyn Rights, command: &Command) -> bool {
        match command {
            Command::Write(operation) => operation
                .request
                .as_ref()
                .is_some_and(|one| self.allows_operation(rights, one)),
            Command::Compact(_) => rights.compacts(),
            Command::Revoke(revoke) => revoke.keys.is_some() || rights.writes(&Span::ALL),
            // The services check the keys of the leases.
            Command::Grant(_)
            | Command::Renew(_)
            | Command::Describe(_)
            | Command::ListLeases(()) => true,
            Command::Alarm(_) | Command::Reclaim(()) | Command::Shrink(()) => {
                rights.has(Privilege::Membership)
            }
            Command::Import(_) => rights.has(Privilege::Users) && rights.writes(&Span::ALL),
            Command::Expire(_)
            | Command::Continue(())
            | Command::Sweep(())
            | Command::Publish(_)
            | Command::Shortage(_) => false,
        }
    }

    /// Both branches count, so that the compares do not decide whether a transaction is allowed.
    pub(crate) fn allows_operation(&self, rights: &dyn Rights, operation: &Operation) -> bool {
        let changes = |span: Span, returns_previous: bool| {
            if !rights.writes(&span) {
                return false;
            }
            !returns_previous || rights.reads(&span)
        };
        match operation {
            Operation::RequestRange(range) => {
                rights.reads(&Span::new(&range.key, &range.range_end))
            }
            Operation::RequestPut(put) => {
                if !changes(Span::key(&put.key), put.prev_kv) {
                    return false;
                }
                put.lease == 0 || self.may_join_lease(rights, put.lease)
            }
            Operation::RequestDeleteRange(delete) => {
                changes(Span::new(&delete.key, &delete.range_end), delete.prev_kv)
            }
            Operation::RequestTxn(txn) => {
                let mut operations = txn
                    .success
                    .iter()
                    .chain(&txn.failure)
                    .filter_map(|one| one.request.as_ref());
                let reads_compared = txn
                    .compare
                    .iter()
                    .all(|compare| rights.reads(&Span::new(&compare.key, &compare.range_end)));
                reads_compared
                    && operations.all(|operation| self.allows_operation(rights, operation))
            }
        }
    }

    /// As in etcd, a user may renew a lease only if it may write its keys. Otherwise it could keep
    /// a dead holder's lock.
    pub(crate) async fn check_renewal(&self, permit: &Permit, id: i64) -> Result<(), Status> {
        if permit.writes_everything() {
            return Ok(());
        }
        self.check_leased_keys(permit, vec![id], |rights, key| rights.writes(key))
            .await
    }

    /// As in etcd, a user may list the leases only if it may read the keys of all.
    pub(crate) async fn check_listing(&self, permit: &Permit, ids: Vec<i64>) -> Result<(), Status> {
        if permit.is_allowed(|rights| rights.reads(&Span::ALL)) {
            return Ok(());
        }
        self.check_leased_keys(permit, ids, |rights, key| rights.reads(key))
            .await
    }

    /// Holds the keys of one lease at a time.
    async fn check_leased_keys(
        &self,
        permit: &Permit,
        ids: Vec<i64>,
        allows: fn(&dyn Rights, &Span) -> bool,
    ) -> Result<(), Status> {
        let permit = permit.clone();
        let checked = self.read(self.snapshot(false).await?, move |view, _| {
            for id in &ids {
                let keys = view.leased_keys(*id, usize::MAX)?;
                if let Err(refusal) =
                    permit.check(|rights| keys.iter().all(|key| allows(rights, &Span::key(key))))
                {
                    return Ok(Err(refusal));
                }
            }
            Ok(Ok(()))
        });
        checked.await?
    }

    /// Loads what [`Self::may_join_lease`] will read, so that the check does not wait for the disk.
    pub(crate) async fn load_joined_leases(&self, permit: &Permit, command: &Command) {
        let mut ids = Vec::new();
        if let Command::Write(write) = command {
            add_joined_leases(write, &mut ids);
        }
        if ids.is_empty() || permit.writes_everything() {
            return;
        }
        let txn = self.node().engine().read();
        let read = move || {
            let budget = Budget::unlimited();
            let view = View::new(&txn, 0, &[], &budget);
            for id in &ids {
                let _ = view.leased_keys(*id, CHECKED_LEASE_KEYS);
            }
        };
        Box::pin(self.node().read_pages(read)).await;
    }

    /// As in etcd, a user may add to a lease only if it may write the keys there. Otherwise the
    /// lease's owner could no longer revoke it. No data depends on this, so the first keys are
    /// enough.
    fn may_join_lease(&self, rights: &dyn Rights, id: i64) -> bool {
        if rights.writes(&Span::ALL) {
            return true;
        }
        let Ok(snapshot) = self.applied() else {
            return false;
        };
        let keys = snapshot
            .view(&Budget::unlimited())
            .leased_keys(id, CHECKED_LEASE_KEYS);
        drop(snapshot);
        keys.is_ok_and(|keys| keys.iter().all(|key| rights.writes(&Span::key(key))))
    }
}
