//! The API of one node without a port, for tests.

use std::sync::Arc;

use calamus_disk::Disk;
use calamus_proto::etcd::etcdserverpb::request_op::Request as Operation;
use calamus_proto::etcd::etcdserverpb::{DeleteRangeRequest, PutRequest, RequestOp, TxnRequest};
use calamus_proto::etcd::importpb::import_step::Step;
use calamus_proto::etcd::importpb::{Accounts, ImportStep, Version, Versions};
use calamus_proto::etcd::mvccpb::KeyValue;
use tonic::Status;

use crate::layer::Command;
use crate::layer::order_test::{layer, start_on, start_with, upgrade, write};
use crate::{Etcd, Host, LeaderCounts, MemberChange, Options, Permit};

pub struct Rig {
    pub etcd: Etcd,
    pub counts: Arc<LeaderCounts>,
    _home: tempfile::TempDir,
}

impl Rig {
    /// The background task runs only within [`Self::run`]. A rig that `has_deltas` has the newest
    /// format, and any other the first.
    pub async fn start(options: Options, has_deltas: bool) -> Rig {
        let home = tempfile::tempdir().unwrap();
        let counts = Arc::<LeaderCounts>::default();
        let layer = layer().with_counts(counts.clone());
        let node = start_with(&home, layer).await;
        if has_deltas {
            upgrade(&node).await;
        }
        Rig {
            etcd: Etcd::new(&node, Arc::new(LoneHost), options),
            counts,
            _home: home,
        }
    }

    /// A rig of the newest format that reads `disk` through a page cache, as a server does.
    pub async fn start_with_cache(disk: impl Disk, cache_bytes: usize) -> Rig {
        let home = tempfile::tempdir().unwrap();
        let node = start_on(Arc::new(disk), Some(cache_bytes), &home, layer()).await;
        upgrade(&node).await;
        Rig {
            etcd: Etcd::new(&node, Arc::new(LoneHost), Options::default()),
            counts: Arc::default(),
            _home: home,
        }
    }

    /// Runs `test` beside the background task, and then stops the node.
    pub async fn run(&self, test: impl Future<Output = ()>) {
        tokio::select! {
            () = Box::pin(test) => {}
            never = Box::pin(self.etcd.run()) => match never {},
        }
        self.etcd.node().shutdown(false).await.unwrap();
    }

    /// Returns the revision after the command.
    pub async fn call(&self, command: Command) -> Result<i64, Status> {
        let reply = self.etcd.call(&Permit::default(), command).await?;
        Ok(reply.revision)
    }
}

/// Puts these keys in one revision.
pub fn put(keys: &[impl AsRef<str>], value_bytes: usize) -> Command {
    let mut txn = TxnRequest::default();
    for key in keys {
        let put = PutRequest {
            key: key.as_ref().to_owned().into(),
            value: vec![7; value_bytes].into(),
            ..PutRequest::default()
        };
        let request = Some(Operation::RequestPut(put));
        txn.success.push(RequestOp { request });
    }
    write(Operation::RequestTxn(txn))
}

pub fn delete_prefix(prefix: &str) -> Command {
    write(Operation::RequestDeleteRange(DeleteRangeRequest {
        key: prefix.to_owned().into(),
        range_end: format!("{prefix}~").into(),
        prev_kv: false,
    }))
}

/// A step of the import with the id 1.
pub fn import(step: Step) -> Command {
    let step = Some(step);
    Command::Import(ImportStep { id: 1, step })
}

/// The step of that import which creates `key` at `revision`.
pub fn imported_key(key: &str, revision: i64) -> Command {
    let pair = KeyValue {
        key: key.to_owned().into(),
        create_revision: revision,
        mod_revision: revision,
        version: 1,
        ..KeyValue::default()
    };
    let versions = vec![Version {
        kv: Some(pair),
        ..Version::default()
    }];
    import(Step::Versions(Versions { versions }))
}

/// Has no users and no other members.
struct LoneHost;

#[tonic::async_trait]
impl Host for LoneHost {
    fn accounts(&self) -> Result<Accounts, Status> {
        Ok(Accounts::default())
    }

    fn check_accounts(&self, _: &Accounts) -> Result<(), Status> {
        Ok(())
    }

    async fn import_accounts(&self, _: Accounts) -> Result<(), Status> {
        Ok(())
    }

    async fn change_member(&self, name: String, _: MemberChange) -> Result<(), Status> {
        Err(Status::not_found(name))
    }
}
