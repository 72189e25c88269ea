//! Transaction processing on the leader. It uses Raft only through [`crate::consensus::Consensus`].
//!
//! | module | role |
//! | --- | --- |
//! | [`merger`] | merges queued transactions into batches, proposes them and answers the clients |
//! | [`execute`] | validates one transaction and runs it on a batch |
//! | [`sessions`] | ensures that a retried transaction is applied at most once |
//! | `leases` | keys that end unless their client renews them |
//! | `expiry` | keys that end after a lifetime |
//! | [`previous`] | writes the values that puts and deletes replace to the journal, for watches |
//! | `layers` | routes requests to sessions, leases and the [layers](crate::layer) of other crates |

pub mod execute;
mod expiry;
mod layers;
pub(crate) mod leases;
pub mod merger;
pub mod previous;
#[doc(hidden)]
pub mod rig;
pub mod sessions;
