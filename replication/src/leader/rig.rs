//! A leader without a cluster or threads, for the tests of layers. The test decides when chores
//! run and when time passes. Any failure of the rig itself panics.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use calamus_disk::RealDisk;
use calamus_disk::ids::{ClusterId, DatabaseId, LogId, LogIndex, RaftId, Term, TxnId};
use calamus_engine::ReadTxn;
use calamus_engine::engine::{Engine, EngineOptions};
use calamus_engine::journal::{Frame, FrameKind, JournalMode};
use calamus_engine::replica::NodeIdentity;
use calamus_engine::txn::{INDEXED_TREES, format};
use calamus_proto::v1::operation::Kind;
use calamus_proto::v1::operation_result::Kind as ResultKind;
use calamus_proto::v1::{CreateTree, LayerOperation, OlderNode, Operation, TxnRequest};
use prost::Message;
use tokio::sync::oneshot;

use super::execute::{self, Executed, Limits, batch_fault};
use super::layers::Hosted;
use super::sessions::{SessionLimits, Sessions};
use crate::error::TxnError;
use crate::layer::{Layer, Layers};
use crate::version::{self, Capability};

/// An engine with the layers of a leader.
pub struct Rig {
    engine: Engine,
    layers: Hosted,
    next: LogId,
    /// The monotonic clock.
    pub now: Duration,
    /// The wall time, in microseconds since 1970.
    pub wall_micros: u64,
    /// The quota that the layers see; 0 for none. The rig itself refuses no write.
    pub quota_bytes: u64,
    /// Lowers the size that a record may have, as a small disk does.
    pub record_limit_bytes: usize,
}

fn hosted(layers: Layers) -> Hosted {
    let sessions = Sessions::new(SessionLimits::default(), Duration::from_secs(60));
    Hosted::new(sessions, layers)
}

impl Rig {
    /// Creates a database in the empty `directory`, at the newest version.
    pub fn new(directory: &Path, layers: Layers) -> Rig {
        Rig::create(format::mark_as_newest(1), directory, layers)
    }

    fn create(id: DatabaseId, directory: &Path, layers: Layers) -> Rig {
        let identity = NodeIdentity {
            cluster_id: ClusterId(1),
            raft_id: RaftId(1),
            name: "n1".to_owned(),
            listen: "127.0.0.1:0".to_owned(),
            advertise: "127.0.0.1:0".to_owned(),
        };
        let mut options = EngineOptions::default();
        options.journal.mode = JournalMode::Inline;
        let disk = Arc::new(RealDisk::new());
        let engine = Engine::create(disk, directory, &identity, id, options);
        let mut rig = Rig {
            engine: engine.expect("the directory is empty"),
            layers: hosted(Layers::default()),
            next: LogId {
                term: Term(0),
                index: LogIndex(0),
            },
            now: Duration::ZERO,
            wall_micros: 1_800_000_000_000_000,
            quota_bytes: 0,
            record_limit_bytes: usize::MAX,
        };
        rig.change_leader(layers);
        rig
    }

    /// Like [`Rig::new`], at the last version that lacks `capability`. A member called `old` holds
    /// it there.
    pub fn before(capability: Capability, directory: &Path, layers: Layers) -> Rig {
        let mut member = OlderNode::default();
        member.name = "old".to_owned();
        member.version = capability.version().0 - 1;
        let has_indexes = member.version >= format::INDEXED;
        let mut request = version::listing(vec![member]);
        if has_indexes {
            let tree = INDEXED_TREES.to_owned();
            let kind = Some(Kind::CreateTree(CreateTree { tree }));
            request.operations.push(Operation { kind });
        }
        let mut rig = Rig::create(DatabaseId(1), directory, layers);
        rig.txn(&request).expect("the database is empty");
        rig
    }

    /// Raises the database to the newest version.
    pub fn upgrade(&mut self) {
        for request in version::raising() {
            self.txn(&request).expect("nothing refuses an upgrade");
        }
    }

    /// Continues with these layers, which know only what the trees hold.
    pub fn change_leader(&mut self, layers: Layers) {
        let previous = self.next.term;
        self.next.term = Term(previous.0 + 1);
        self.layers = hosted(layers);
        self.layers.lead(
            self.next.term,
            Some(previous),
            &self.engine.read(),
            self.now,
        );
    }

    /// A snapshot.
    pub fn read(&self) -> ReadTxn {
        self.engine.read()
    }

    /// Runs and commits a transaction, which may name system trees.
    pub fn txn(&mut self, request: &TxnRequest) -> Result<Executed, TxnError> {
        let limits = Limits {
            system_trees: true,
            ..Limits::default()
        };
        execute::validate(request, &limits)?;
        let mut batch = self.engine.begin_batch().map_err(batch_fault)?;
        batch.lower_record_limit(self.record_limit_bytes);
        self.layers.begin_batch(&batch);
        let mut is_short = execute::is_short(request);
        let executed = loop {
            self.layers
                .describe_batch(self.now, self.wall_micros, is_short);
            self.layers.setting().quota_bytes = self.quota_bytes;
            let result = execute::run_with(&mut batch, request, &limits, Some(&mut self.layers));
            let takes_long = self.layers.takes_long();
            self.layers.end_txn(result.is_ok());
            match result {
                Ok(executed) => break executed,
                Err(_) if is_short && takes_long => is_short = false,
                Err(error) => return Err(error.into_error()),
            }
        };
        batch.commit_txn();
        self.layers
            .staged(TxnId(batch.builds_on().0 + batch.txns()));

        if let Some(staged) = batch.seal(self.wall_micros).map_err(batch_fault)? {
            let chain = self.engine.last_chain();
            let frame = Frame::encode(FrameKind::Record, self.next, None, chain, staged.payload);
            self.next.index = LogIndex(self.next.index.0 + 1);
            self.engine
                .append(vec![frame.clone()], Box::new(drop))
                .expect("the disk works");
            self.engine
                .apply(&frame)
                .expect("the frame is this engine's own");
        }
        Ok(executed)
    }

    /// As [`Node::call`](crate::Node::call).
    pub fn call<L: Layer>(&mut self, request: &L::Request) -> Result<L::Response, TxnError> {
        let mut executed = self.run(LayerOperation {
            layer: L::NAME.to_owned(),
            request: request.encode_to_vec().into(),
        })?;
        let Some(ResultKind::Layer(result)) = executed.results.remove(0).kind else {
            unreachable!("a layer has answered");
        };
        Ok(L::Response::decode(result.response).expect("the layer has encoded it"))
    }

    /// Runs the chores that are due, once. Returns whether they have changed anything.
    pub fn chores(&mut self) -> bool {
        let before = self.next;
        let mut due = Vec::new();
        self.layers
            .start_chores(&self.engine.read(), self.now, |operation| {
                due.push(operation);
                oneshot::channel().1
            });
        self.layers
            .poll_chores(&mut std::task::Context::from_waker(std::task::Waker::noop()));
        for operation in due {
            self.run(operation).expect("a chore succeeds");
        }
        self.next != before
    }

    fn run(&mut self, operation: LayerOperation) -> Result<Executed, TxnError> {
        let kind = Some(Kind::Layer(operation));
        self.txn(&TxnRequest {
            operations: vec![Operation { kind }],
            ..TxnRequest::default()
        })
    }
}
