//! The bytes of one state of the database: pages, the allocation bitmap, and B+trees.
//!
//! Nothing here knows where a page comes from. Trees read through [`btree::PageSource`].

#[doc(hidden)]
pub mod alloc;
pub mod btree;
pub mod page;
pub(crate) mod raw;

#[doc(inline)]
pub use btree::multi::{Keys, ValuesCursor};
#[doc(inline)]
pub use btree::{Chunks, Range, ValueChunk};
