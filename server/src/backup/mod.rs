//! The server's side of backups: their locations, runs and schedules.
//!
//! | file | job |
//! | --- | --- |
//! | `targets` | backup locations, and their names in the node's configuration |
//! | `object` | the backup store for S3-compatible buckets |
//! | `runs` | executes backups (*runs*), one at a time for each target, and keeps their status |
//! | `listings` | lists targets for callers, so that a hung one holds up no other |
//! | `schedule` | decides when a scheduled backup is due, and which node takes it |
//! | `hold` | pins the journal for the next backup |
//! | `describe` | converts the engine's types to protocol messages |
//! | `error` | the errors of backup requests |
//!
//! [`calamus_engine::backup`] describes the backups themselves, and why a restore is correct.

pub mod describe;
mod encrypted;
pub mod error;
pub(crate) mod hold;
pub(crate) mod keys;
pub(crate) mod listings;
pub mod object;
pub mod runs;
pub mod schedule;
pub mod targets;

#[doc(hidden)]
#[deprecated(note = "use `runs` and `targets`")]
pub use self::{runs as work, targets as place};
