//! Multi-value trees: a sorted set of values per key.
//!
//! A multi-value tree is an ordinary tree whose leaf cells hold all values of their key, in one of
//! two forms:
//!
//! - A *list* in the cell, up to the size limit of an inline cell.
//! - A *tree of values*: a nested tree whose keys are the values and whose payloads are empty.
//!
//! A list that grows too long becomes a tree. A tree of one page becomes a list again only at half
//! the size limit, so that adding and removing one value at the limit does not allocate a page each
//! time. If a key is so long that no list fits, even a single value needs a page.
//!
//! Because values are stored as keys, they have 1 to [`MAX_KEY_BYTES`](super::MAX_KEY_BYTES) bytes.
//! The version of an entry is the last transaction that added or removed one of its values. Single
//! values expose no version.
//!
//! The tree's state counts keys (`entries`), values, and pages including those of nested trees.
//! Reading a tree as the wrong kind returns [`ReadError::OtherKind`](super::ReadError).
//!
//! `payload` defines the cell format, `change` adds and removes values, and `read` has lookups and
//! cursors.

mod change;
pub(crate) mod payload;
mod read;

#[cfg(test)]
mod cursor_test;
#[cfg(test)]
mod damage_test;
#[cfg(test)]
mod model_test;

pub use change::{add, check_value, first_leaf_of_values, remove_value, remove_values};
pub(crate) use read::check_bare;
pub use read::{Keys, ValuesCursor, contains, count_values};
