//! Watches: streams of committed changes, served by any node.
//!
//! ```text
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

mod filter;
mod memory;
mod pace;
mod positions;
mod shared;
mod stream;
mod tip;

pub use stream::{WatchStream, Watches};

/// The approximate size of one journal read for a lagging watcher.
const READ_BYTES: usize = 1 << 20;
/// The approximate size of the frames that the tip caches.
const TIP_BYTES: usize = 8 << 20;
