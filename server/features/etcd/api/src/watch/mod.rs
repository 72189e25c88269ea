//! Watches, served by any node from its copy of the log.
//!
//! A watcher is *behind* or *joined*. While it is behind, the [`Replay`] reads the log for it and
//! for others, at its client's pace. Then it joins the [`Hub`], which reads each new change once for
//! all watchers. Both put the matching changes into the mailbox of the watcher's stream. If a mailbox
//! is full, the hub sets the watcher behind again. So no slow client delays another, or a write.
//!
//! | file | role |
//! | --- | --- |
//! | `stream` | the requests of one stream, its watchers, and the order of its responses |
//! | `outlet` | sends the responses at the client's pace |
//! | `replay`, `pass` | the orders of watchers that are behind, and one pass over the log for many |
//! | `hub` | the new changes, for the joined watchers |
//! | `mailbox` | what waits for a stream |
//! | `batch`, `event` | the events of one response, and their encoding |
//! | `index`, `subscription` | finds the watchers of a key; what a watcher has asked for |
//!
//! # Why no event is missed, doubled or out of order
//!
//! A watcher has one number, the next revision that it needs, and one source at a time. It is in
//! its stream's list, in an order, or in the hub, and a letter in its mailbox moves it back to the
//! list. It joins only if the hub has not begun that revision, and the hub's lock puts the replay's
//! last letter before the hub's first. The hub dismisses it at the start of a revision, after its
//! earlier events in the same mailbox. Both sources read the same log, and pass on only whole
//! revisions.
//!
//! An import or a restore puts another history into the log. No reader continues into that, so its
//! watchers end as compacted.
//!
//! # The revision in a header
//!
//! etcd's Go client resumes after the revision of a response without events. Its gRPC proxy merges
//! two watchers once any response says that one has reached the other. So a header names no revision
//! whose events the watcher still lacks:
//!
//! | response | revision |
//! | --- | --- |
//! | events | the last one that was read for them, even if the node is further |
//! | fragments | that of the whole response in each, because the Go client keeps the first header |
//! | progress | the one that the hub had reached, after the mail up to it is delivered |
//! | cancelled by the client | the last one that the watcher has in full |
//! | compacted, or without the right | 0 |
//!
//! Only `created` has the node's revision, as in etcd. It tells a watcher from the past how far it
//! has to go. The Go client and the proxy resume there only if the watcher has no start revision.
//!
//! # Why a client that does not read holds next to nothing
//!
//! The log has every event, so nothing in memory is needed for long. A response goes out in pieces,
//! and only a small window of them waits for the transport (`outlet`). The changes behind it are a
//! cache, which is dropped if the client stalls and read again when it continues (`batch`). Mail
//! that is older than a second is dropped too, and its watchers fall behind.

mod batch;
mod event;
#[cfg(test)]
mod failure_test;
#[cfg(test)]
mod handover_test;
mod hub;
#[cfg(test)]
mod hub_test;
mod index;
mod mailbox;
mod outlet;
mod pass;
#[cfg(test)]
mod reading_test;
mod replay;
#[cfg(test)]
mod replay_test;
#[cfg(test)]
mod revision_test;
mod stream;
mod subscription;

pub(crate) use hub::Hub;
pub(crate) use replay::Replay;
pub(crate) use stream::{changes_of, start, start_paced};
