//! Watches, served by any node from its copy of the log.
//!
//! A watcher is *behind* or *joined*. While it is behind, its stream reads the log for it, at the
//! client's pace. Then it joins the [`Hub`], which reads each new change once for all watchers, and
//! puts the matching ones into their streams' mailboxes. If a mailbox is full, the hub sets the
//! watcher behind again. So no client delays another, or a write.
//!
//! # Why no event is missed, doubled or out of order
//!
//! A watcher has one number, the next revision that it needs, and one source at a time. It joins
//! only if the hub has not begun that revision, and the hub dismisses it at the start of a
//! revision, after its earlier events in the same mailbox. Both sources read the same log, and pass
//! on only whole revisions.
//!
//! A stream sends progress only after it has emptied its mailbox, with the revision that the hub
//! had reached then.
//!
//! # Why a client that does not read holds next to nothing
//!
//! The log has every event, so nothing in memory is needed for long. A response goes out in pieces,
//! and only a small window of them waits for the transport (`outlet`). The changes behind it are a
//! cache, which is dropped if the client stalls and read again when it continues (`batch`). Mail
//! that is older than a second is dropped too, and its watchers fall behind.

mod batch;
mod hub;
mod outlet;
mod stream;

pub(crate) use hub::Hub;
pub(crate) use stream::{changes_of, start, start_paced};
