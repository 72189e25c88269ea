//! The places that hold backups. The host needs them to check its configuration, and to seed a node
//! from a backup. Taking backups is a feature.
//!
//! | file | job |
//! | --- | --- |
//! | `settings` | the targets as the configuration file has them |
//! | `targets` | backup locations, and their names |
//! | `object` | the store for S3-compatible buckets |
//! | `encrypted`, `keys` | the encryption of a store |
//! | `describe` | converts the engine's types to protocol messages |
//! | `error` | the errors of backup requests |

pub mod describe;
mod encrypted;
pub mod error;
pub mod keys;
pub mod object;
pub mod settings;
pub mod targets;
