//! Transaction processing on the leader. It uses Raft only through [`crate::consensus::Consensus`].
//!
//! | module | role |
//! | --- | --- |
//! | [`merger`] | merges queued transactions into batches, proposes them and answers the clients |
//! | [`execute`] | validates one transaction and runs it on a batch |
//! | [`sessions`] | ensures that a retried transaction is applied at most once |
//! | `leases` | keys that end unless their client renews them |
//! | `expiry` | keys that end after a lifetime |
//! | [`previous`] | reads the values that puts and deletes have replaced, for watches |
//! | [`attached`] | reads the lifetimes and leases of one tree from a snapshot |
//! | [`dump`], [`load`] | copy a whole database |
//! | `state` | what copies do with the state of these modules |
//! | `layers` | routes requests to sessions, leases and the [layers](crate::layer) of other crates |

pub mod attached;
pub mod dump;
pub mod execute;
pub(crate) mod expiry;
mod layers;
pub(crate) mod leases;
pub mod load;
pub mod merger;
#[doc(hidden)]
pub mod rig;
pub mod sessions;
mod state;

#[cfg(test)]
mod dump_test;
#[cfg(test)]
mod layers_test;

/// Reads the values that puts and deletes have replaced, in the trees that keep them.
pub mod previous {
    pub use crate::layer::previous::{TREE, are_kept, before};
}
