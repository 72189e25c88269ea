//! Watches: streams of committed changes, served by any node.
//!
//! ```text
//! service     the gRPC service, which checks the caller
//! command     `calamus watch`
//! memory      the memory of a watcher's turn
//! tip         a cache of the newest frames, decoded once for all watchers of this node
//! stream      one watcher: catches up from the journal, then follows the tip
//! filter      selects a watcher's changes and converts them to messages
//! shared      a frame's batches, encoded once for all watchers with the same filter
//! pace        makes watchers of batches pause under load, so that their messages are few and large
//! positions   how far each watcher has come, for the metrics
//! ```
//!
//! Guarantees:
//! - A watcher receives the engine's change feed: transactions that are committed, applied and
//!   durable on this node. Each arrives once, complete and in order.
//! - A watcher needs no thread of its own. At the tip it takes decoded frames from memory. If it
//!   lags, a blocking task reads about `READ_BYTES` of the journal each time the client has
//!   consumed the previous read. HTTP/2 flow control stops the stream of a slow client. A watcher
//!   takes frames only when the transport has taken its earlier messages, and the node's budget has
//!   the memory. So a stalled client holds one turn: about `READ_BYTES`, or one frame.
//! - Watchers do not pin the journal. If a watcher's position is purged, its stream ends and
//!   reports that.
//! - Writers never wait for a watcher. The tip evicts a frame once it holds `TIP_BYTES` of newer
//!   frames.

mod command;
mod filter;
mod memory;
mod pace;
mod positions;
mod service;
mod shared;
mod stream;
mod tip;

pub use self::stream::{WatchStream, Watches};

use std::sync::Arc;

use calamus_host::access::calls::Need::Data;
use calamus_host::access::calls::{Call, call};
use calamus_host::database::{Database, Report};
use calamus_host::failure::Failure;
use calamus_host::feature::{Feature, Features, Outcome, Running, chosen};
use calamus_host::metrics::exposition::Page;
use calamus_proto::MAX_MESSAGE_BYTES;
use calamus_proto::v1::watch_server::WatchServer;
use clap::{ArgMatches, Command, Subcommand};

/// Creates the feature.
pub fn feature() -> Box<dyn Feature> {
    Box::new(Watch)
}

/// The approximate size of one journal read for a lagging watcher.
const READ_BYTES: usize = 1 << 20;
/// The approximate size of the frames that the tip caches.
const TIP_BYTES: usize = 8 << 20;

static CALLS: &[Call] = &[
    call("/calamus.v1.Watch/Watch", Data).open_stream().reads(),
    call("/calamus.v1.Watch/WatchBatches", Data)
        .open_stream()
        .reads(),
];

#[derive(Subcommand)]
enum Commands {
    Watch(Box<command::WatchArgs>),
}

struct Watch;

impl Feature for Watch {
    fn calls(&self) -> &'static [Call] {
        CALLS
    }

    fn commands(&self, program: Command) -> Command {
        Commands::augment_subcommands(program)
    }

    fn run_command(&self, given: &ArgMatches, _: Features) -> Option<Outcome> {
        let outcome = match chosen(given)? {
            Commands::Watch(args) => command::run(&args),
        };
        Some(outcome)
    }

    fn start(
        self: Box<Self>,
        database: &Arc<Database>,
        running: &mut Running,
    ) -> Result<(), Failure> {
        let watches = Watches::new(database.node.clone());
        running
            .serve(WatchServer::new(watches.clone()).max_encoding_message_size(MAX_MESSAGE_BYTES));
        running.report(watches);
        Ok(())
    }
}

impl Report for Watches {
    fn add_metrics(&self, _: &Database, page: &mut Page) {
        let help = "The transactions that the slowest watch has yet to be sent.";
        page.one("calamus_watcher_lag_txns", help, self.largest_lag());
    }

    fn watchers(&self) -> usize {
        self.count()
    }

    fn watcher_lag_txns(&self) -> u64 {
        self.largest_lag()
    }
}
