//! The change feed: committed transactions, read from the journal by txn id.
//!
//! ```text
//! changes   decodes the operations of a frame, with their values
//! position  a reader's position: its last txn id, the next frame, and the state before that frame
//! survey    finds positions in the older part of the journal, which has no marks yet
//! ```
//!
//! Contract:
//! - A reader gets every transaction after its txn id, exactly once and in order. If the journal no
//!   longer holds them, it gets an error with the oldest available position.
//! - The feed shows only frames that are committed, and applied and durable on this node. They come
//!   from [`Engine::tail`](crate::Engine::tail) or
//!   [`Engine::committed_frames`](crate::Engine::committed_frames).
//! - A void record yields no changes. The feed uses the same rule as apply: a record counts only if
//!   its base txn id and digest match the current state. So a reader tracks that state,
//!   starting from one of the store's marks.
//! - Readers do not pin the journal. A slow reader gets an error once its next frame is purged.
//!
//! The feed stores nothing on disk. After a restart, a reader finds its position again from its txn
//! id.

mod changes;
mod position;
mod survey;

#[cfg(test)]
mod bounds_test;
#[cfg(test)]
mod changes_test;
#[cfg(test)]
mod position_test;

pub use changes::{Change, ChangeKind, ChangedValue, FrameChanges, KeyBounds};
pub use position::{FeedError, FeedPosition};

#[doc(hidden)]
#[deprecated(note = "use `FeedPosition`")]
pub use position::FeedPosition as FeedPlace;
