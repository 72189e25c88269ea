//! Recovery turns the files on disk into a state that can be served.
//!
//! [`mod@decide`] maps the observed log positions to a named decision. Its table covers every
//! combination, and a test enumerates them. Unless the directory is damaged, recovery then:
//! 1. replays *blindly* from the finished checkpoint to the target. The data file may be any
//!    mixture of page versions up to the target, so replay can neither verify pages nor stop early;
//! 2. verifies the checksum of every page that it touched;
//! 3. applies the later frames normally, comparing digests, up to the highest commit index in a
//!    frame header;
//! 4. leaves the remaining frames to the consensus layer.

pub mod decide;
pub(crate) mod in_place;
pub(crate) mod replay;
pub(super) mod report;

#[cfg(test)]
mod cache_test;
#[cfg(test)]
mod decide_test;
#[cfg(test)]
mod in_place_test;
#[cfg(test)]
mod replay_test;
#[cfg(test)]
mod state_test;

#[doc(hidden)]
#[deprecated(note = "use `DirectoryDamage`")]
pub use decide::DirectoryDamage as Damage;
pub use decide::{Decision, DirectoryDamage, Observed, decide};
