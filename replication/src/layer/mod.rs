//! Layers: features that are built on ordered transactions, and run inside the leader's batches.
//!
//! A [`Layer`] has a name, trees that only it writes, and requests of its own.
//! [`Node::call`](crate::Node::call) takes a request on any node. The leader runs it as one
//! transaction, on the newest staged state, with no other writer in between. Followers copy the
//! changed pages and run nothing, so a layer may use clocks and random numbers. Sessions, leases
//! and the etcd API are layers.
//!
//! A request has the outcomes of any transaction. If it changes nothing, it costs no log entry, and
//! a quorum confirms the leader before the answer is sent. If it fails or panics, only its own
//! transaction is rolled back. [`Node::call_with`](crate::Node::call_with) adds a timeout, and a
//! session in which the request can be repeated safely.
//!
//! # A counter with a limit
//!
//! ```
//! use std::time::Duration;
//!
//! use calamus_proto::v1::{OpenSessionRequest, TxnSession};
//! use calamus_replication::layer::{CallOptions, Layer, LayerError, LayerTxn, Layers};
//! use calamus_replication::{Node, NodeConfig};
//!
//! struct Seats;
//!
//! #[derive(prost::Message)]
//! struct Book {
//!     #[prost(string, tag = "1")]
//!     show: String,
//!     #[prost(uint64, tag = "2")]
//!     limit: u64,
//! }
//!
//! impl Layer for Seats {
//!     const NAME: &str = "seats";
//!     type Request = Book;
//!     type Response = u64;
//!
//!     fn run(&mut self, txn: &mut LayerTxn<'_>, book: Book) -> Result<u64, LayerError> {
//!         let show = book.show.as_bytes();
//!         let taken = match txn.get("$seats", show)? {
//!             Some(entry) => match entry.value.to_vec()?.try_into() {
//!                 Ok(bytes) => u64::from_le_bytes(bytes),
//!                 Err(_) => return Err(LayerError::unreadable("$seats", "a count has 8 bytes")),
//!             },
//!             None => 0,
//!         };
//!         if taken >= book.limit {
//!             return Err(LayerError::refused("sold out"));
//!         }
//!         txn.put("$seats", show, &(taken + 1).to_le_bytes())?;
//!         Ok(taken + 1)
//!     }
//! }
//!
//! # use calamus_engine::replica::Engine;
//! # async fn example(engine: Engine) -> Result<(), Box<dyn std::error::Error>> {
//! // Every node of the cluster must have the layer, because any of them may lead.
//! let layers = Layers::default().with(Seats);
//! let node = Node::start_with_layers(engine, NodeConfig::default(), layers).await?;
//! let book = Book { show: "matinee".into(), limit: 2 };
//! let seat = node.call::<Seats>(&book).await?.response;
//!
//! // If that answer is lost, a second call books a second seat. In a session, it does not.
//! let id = node.open_session(OpenSessionRequest::default()).await?.session_id;
//! let tag = TxnSession { id, sequence: 1, lowest_unanswered: 1 };
//! let options = CallOptions::default().session(tag).timeout(Duration::from_secs(5));
//! let first = node.call_with::<Seats>(&book, options.clone()).await?;
//! let repeat = node.call_with::<Seats>(&book, options).await?;
//! assert_eq!((repeat.response, repeat.txn_id), (first.response, first.txn_id));
//! # Ok(())
//! # }
//! ```
//!
//! # Memory
//!
//! What a request writes is only *staged*, and may be lost. So the trees are the truth, and a
//! layer's memory is either a cache that [`Layer::forget`] clears, or harmless if it is ahead of
//! the trees, like a [`LeaseClock`].
//!
//! A timer in memory begins again with each leader, and never runs out if leaders change often
//! enough. [`LedTime`], [`IdleTimes`] and [`LeaseTimes`] count across leaders.
//!
//! # The disk
//!
//! In [`Layer::run`], [`Layer::lead`], [`Layer::chores`] and a hook, a read may fail only because
//! its page is not in memory. The layer passes the error on like any other. The leader then repeats
//! the call, once the page is loaded or on a thread that may wait. No caller sees that error. If the
//! layer ignores or replaces it, the leader discards the result and calls [`Layer::forget`] first.
//!
//! # Copies
//!
//! [`Layers::with_state`] declares what dumps, salvages and the like do with a layer's trees.

mod agenda;
mod call;
mod clock;
pub(crate) mod erased;
mod error;
pub(crate) mod feed;
mod hook;
mod idle;
mod kinds;
mod lease_times;
mod led_time;
mod lost;
pub(crate) mod previous;
mod public;
mod state;
mod txn;

#[cfg(test)]
mod clock_test;
#[cfg(test)]
mod feed_test;
#[cfg(test)]
mod idle_test;
#[cfg(test)]
mod lease_times_test;
#[cfg(test)]
mod led_time_test;
#[cfg(test)]
mod previous_test;

use std::sync::Arc;
use std::time::Duration;

use calamus_disk::ids::Term;
use calamus_engine::ReadTxn;
use calamus_engine::txn::Batch;
use prost::Message;

pub use self::agenda::{Agenda, ClusterCount};
pub use self::call::CallOptions;
pub use self::clock::LeaseClock;
use self::erased::Slot;
pub use self::error::LayerError;
pub use self::feed::FeedReader;
pub use self::hook::{Hook, INDEXED_TREES, TreeChange, index_count};
pub use self::idle::IdleTimes;
pub(crate) use self::idle::time_left;
pub use self::kinds::{
    Adopt, HistoryLoss, Omission, OnDump, OnLostWrite, OnRename, StateKind, StateKinds,
    replaced_tree,
};
pub use self::lease_times::LeaseTimes;
pub use self::led_time::LedTime;
pub use self::lost::{LossReader, LostTxn, note_in};
pub use self::public::{PublicTree, PublicTrees};
pub use self::state::State;
pub use self::txn::LayerTxn;
pub(crate) use self::txn::check_quota_bytes;

/// A feature that runs inside the leader's batches; see the [module](self).
///
/// The methods run on the task that stages all writes, so they must not wait. `now` is the node's
/// monotonic clock.
pub trait Layer: Send + 'static {
    /// The layer owns the tree `$NAME`, and all trees that begin with `$NAME.`.
    const NAME: &str;
    /// Those of its trees that clients may read and watch, and that grants may name.
    const PUBLIC_TREES: &[PublicTree] = &[];
    /// Called after each change of a tree for which it has [declared](LayerTxn::set_index_count) an
    /// index, in the same transaction. An error refuses that transaction. A hook should write only
    /// trees of which the layer has no cache, because [`Layer::forget`] does not follow its rollback.
    const HOOK: Option<Hook> = None;
    /// What a caller asks for.
    type Request: Message + Default;
    /// What it gets.
    type Response: Message + Default;

    /// Runs a request as one transaction. It may run again, if its first run was rolled back to fit
    /// another batch, or needed the [disk](self#the-disk).
    ///
    /// # Errors
    /// An error rolls the transaction back, and reaches the caller.
    fn run(
        &mut self,
        txn: &mut LayerTxn<'_>,
        request: Self::Request,
    ) -> Result<Self::Response, LayerError>;

    /// Reads the keys that a queued request will need, and ignores errors. The leader calls it while
    /// pages are missing, and then loads those of all queued requests side by side. Without it, the
    /// layer's requests wait for one page at a time.
    fn read_ahead(_state: &Batch, _request: Self::Request) {}

    /// The tree and the key that an encoded request will probably look up first. The leader looks
    /// up those of many queued requests together, so that their misses of the CPU cache overlap. A
    /// wrong answer costs only time.
    fn first_key(_request: &[u8]) -> Option<(&'static str, &[u8])> {
        None
    }

    /// Called on every node at its start, with the state that recovery has found.
    ///
    /// # Errors
    /// An error stops the start, for example if a later version has written the trees.
    fn recover(&mut self, _state: &ReadTxn) -> Result<(), LayerError> {
        Ok(())
    }

    /// Called before [`Layer::lead`], with the last earlier term that has an entry in the log, if
    /// this node still knows it. No leader in between has answered a request.
    fn succeed(&mut self, _previous_term: Option<Term>) {}

    /// Called when this node begins to lead, with a state that has all commits of earlier terms.
    /// After a lost quorum or the load of a database, it may be called again for the same term.
    ///
    /// # Errors
    /// After an error, the layer's requests are refused until a later call succeeds.
    fn lead(&mut self, _term: Term, _state: &ReadTxn, _now: Duration) -> Result<(), LayerError> {
        Ok(())
    }

    /// Called when this node stops leading.
    fn follow(&mut self) {}

    /// Called when changes that the layer has staged may be lost, and after a panic. Clears every
    /// cache of the trees.
    fn forget(&mut self) {}

    /// Returns requests that the leader should run on its own, given its applied state. Called ten
    /// times a second, and as soon as the previous ones are done. They queue like any others, so
    /// each must check that it is still due.
    ///
    /// # Errors
    /// An error is logged, and the call is repeated later.
    fn chores(
        &mut self,
        _state: &ReadTxn,
        _now: Duration,
    ) -> Result<Vec<Self::Request>, LayerError> {
        Ok(Vec::new())
    }

    /// Asked after each call of [`Layer::chores`]. If that has stopped its search only to let writes
    /// pass, return true, and the next call follows after a millisecond.
    fn is_behind(&self) -> bool {
        false
    }

    /// Called once on every member. Without an agenda, an idle named database closes although
    /// [`Layer::chores`] has work, which then waits for the next opening.
    fn agenda(&self) -> Option<Agenda> {
        None
    }

    /// Called once on every node. The reader gets all committed changes, on a thread of its own.
    fn reader(&mut self) -> Option<Box<dyn FeedReader>> {
        None
    }
}

/// The layers of a node, beside sessions and leases, which every node has.
#[derive(Default)]
pub struct Layers(
    pub(crate) Vec<Box<Slot>>,
    StateKinds,
    Option<Arc<dyn ClusterCount>>,
);

/// The names of the system's own trees. A further name would break a program that has such a layer,
/// so further trees begin with `$.`.
const RESERVED: &[&str] = &[
    "indexed",
    "sessions",
    "leases",
    "previous",
    "auth",
    "backup",
    "backup-care",
    "clock",
    "links",
    "relay",
    "timelines",
    "withheld",
];

impl Layers {
    /// Adds a layer.
    ///
    /// # Panics
    /// Panics if its name is taken, is empty, or contains a dot, or if a public tree is not its own.
    #[must_use]
    pub fn with<L: Layer>(mut self, layer: L) -> Self {
        let is_taken =
            RESERVED.contains(&L::NAME) || self.0.iter().any(|slot| slot.name == L::NAME);
        assert!(
            !is_taken && !L::NAME.is_empty() && !L::NAME.contains('.'),
            "{:?} cannot name a layer",
            L::NAME
        );
        let own_tree = format!("${}", L::NAME);
        for tree in L::PUBLIC_TREES {
            let family = tree.name().split('.').next();
            assert_eq!(
                family,
                Some(&*own_tree),
                "a layer may publish only its own trees"
            );
        }
        self.0.push(Box::new(Slot::new(layer)));
        self
    }

    /// Declares the state of the layers, in place of an earlier declaration.
    #[must_use]
    pub fn with_state(mut self, kinds: StateKinds) -> Self {
        self.1 = kinds;
        self
    }

    /// Lets keys with a lifetime age by `count` while the database is closed. Without it, they keep
    /// the database open. See [`Node::anchor_lifetimes`](crate::Node::anchor_lifetimes).
    #[must_use]
    pub fn with_cluster_count(mut self, count: Arc<dyn ClusterCount>) -> Self {
        self.2 = Some(count);
        self
    }

    pub(crate) fn cluster_count(&self) -> Option<Arc<dyn ClusterCount>> {
        self.2.clone()
    }

    pub(crate) fn state_kinds(&self) -> &StateKinds {
        &self.1
    }

    /// The names of the layers whose state is not declared.
    #[must_use]
    pub fn undeclared(&self) -> Vec<&'static str> {
        let mut names: Vec<_> = self.0.iter().map(|slot| slot.name).collect();
        names.retain(|name| self.state_kinds().of_tree(&format!("${name}")).is_none());
        names
    }

    /// The trees that these layers publish.
    #[must_use]
    pub fn public_trees(&self) -> PublicTrees {
        let trees = self.0.iter().flat_map(|slot| slot.public_trees);
        PublicTrees::new(trees.copied().collect(), self.state_kinds().clone())
    }
}

/// A layer's answer, with the transaction that it belongs to.
#[derive(Debug)]
#[non_exhaustive]
pub struct Called<R> {
    /// What the layer returned.
    pub response: R,
    /// 0 if the request changed nothing.
    pub txn_id: u64,
    /// The timeline of that id.
    pub timeline: u64,
}
