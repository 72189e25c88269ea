//! A leader whose chores, clock and successors are in the hands of a test.

use std::sync::Arc;
use std::time::Duration;

use calamus_disk::RealDisk;
use calamus_disk::ids::Term;
use calamus_engine::EngineOptions;
use calamus_replication::Node;
use calamus_replication::layer::{Layer, LayerError, LayerTxn};
use parking_lot::Mutex;
use prost::Message;

use super::order_test::start_engine;
use super::refusal_test::plant;
use super::{Command, EtcdLayer, Reply, Request, Retention, has_work};
use crate::error::Refusal;
use crate::front::Snapshot;
use crate::store::{STATE, State};

/// The time between two searches for chores.
pub(super) const TICK: Duration = Duration::from_millis(100);

/// Runs the requests of a layer, but never its chores.
struct WithoutChores(Arc<Mutex<EtcdLayer>>);

impl Layer for WithoutChores {
    const NAME: &str = EtcdLayer::NAME;
    type Request = Request;
    type Response = Reply;

    fn run(&mut self, txn: &mut LayerTxn<'_>, request: Request) -> Result<Reply, LayerError> {
        self.0.lock().run(txn, request)
    }

    fn forget(&mut self) {
        self.0.lock().forget();
    }
}

pub(super) struct Stepped {
    pub node: Node,
    layer: Arc<Mutex<EtcdLayer>>,
    retention: Option<Retention>,
    term: u64,
    /// It is so far ahead of the node's clock that the layer counts only this one.
    reading: Duration,
    _home: tempfile::TempDir,
}

fn new_layer(retention: Option<Retention>) -> EtcdLayer {
    EtcdLayer::new(retention, ("$policy", b"policy"))
}

impl Stepped {
    /// Its records are small, so a delete of about 15 keys fills a part.
    pub async fn start(retention: Option<Retention>) -> Stepped {
        let home = tempfile::tempdir().unwrap();
        let layer = Arc::new(Mutex::new(new_layer(retention)));
        let mut options = EngineOptions::default();
        options.journal.segment_bytes = 256 << 10;
        let disk = Arc::new(RealDisk::new());
        let mut stepped = Stepped {
            node: start_engine(disk, options, &home, WithoutChores(layer.clone())).await,
            layer,
            retention,
            term: 100,
            reading: Duration::from_secs(1 << 32),
            _home: home,
        };
        stepped.change_leader();
        stepped
    }

    pub async fn stop(self) {
        self.node.shutdown(false).await.unwrap();
    }

    /// Continues with a layer that knows only what is stored, and that has another clock.
    pub fn change_leader(&mut self) {
        let mut layer = new_layer(self.retention);
        layer.succeed(Some(Term(self.term)));
        self.term += 1;
        self.reading += Duration::from_secs(3600);
        let applied = self.node.engine().read();
        layer.lead(Term(self.term), &applied, self.reading).unwrap();
        *self.layer.lock() = layer;
    }

    /// Stores `state` as a restore leaves it, on another timeline than that of the database.
    pub async fn restore(&mut self, mut state: State) {
        state.timeline = self.node.engine().timeline().0 + 1;
        self.store(state).await;
    }

    /// Replaces the state, and the leader that has cached it.
    pub async fn store(&mut self, state: State) {
        plant(&self.node, STATE, b"state", state.encode_to_vec()).await;
        self.change_leader();
    }

    pub fn snapshot(&self) -> Snapshot {
        Snapshot::new(self.node.engine().read()).unwrap()
    }

    pub fn state(&self) -> State {
        self.snapshot().state
    }

    /// Whether a named database would stay open.
    pub fn has_work(&self) -> bool {
        has_work(&self.node.engine().read(), self.retention).unwrap()
    }

    pub async fn try_call(&self, request: impl Into<Request>) -> Result<Reply, Refusal> {
        match self.node.call::<WithoutChores>(&request.into()).await {
            Ok(called) => Ok(called.response),
            Err(error) => Err(Refusal::within(&error).unwrap_or_else(|| panic!("{error}"))),
        }
    }

    pub async fn call(&self, command: Command) -> Reply {
        self.try_call(command).await.unwrap()
    }

    /// Lets a [`TICK`] pass, and returns the chores that are then due.
    pub fn chores(&mut self) -> Vec<Request> {
        self.reading += TICK;
        let applied = self.node.engine().read();
        self.layer.lock().chores(&applied, self.reading).unwrap()
    }

    /// Does for the clock of the leases what a request does, while no chore reads it.
    pub fn show_time_to_leases(&self) {
        let applied = self.node.engine().read();
        self.layer.lock().clock.due(&applied, self.reading).unwrap();
    }

    /// Lets a [`TICK`] pass, and runs the chores. Returns whether there were any.
    pub async fn tick(&mut self) -> bool {
        let chores = self.chores();
        let has_chores = !chores.is_empty();
        for chore in chores {
            self.try_call(chore).await.unwrap();
        }
        has_chores
    }
}
