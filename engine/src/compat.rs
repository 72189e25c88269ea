//! The paths of the first release. Each leads to the item that it always led to.

pub use calamus_disk::{self as env, error, ids};

pub use crate::care::{self as offline, verify};
pub use crate::engine::{recovery, scrub};
pub use crate::replica::{feed, seed};
pub use crate::store::{damage, slots, versions};
pub use crate::tree::{alloc, btree, page};

#[doc(hidden)]
pub mod checkpoint {
    pub use crate::store::meta::{self, NodeMeta};
}
