//! The engine's fuzz targets, as an ordinary library with tests. `targets.rs` runs them, and
//! `docs/internals/fuzzing.md` has those of the other crates.
//!
//! | target | input | invariant |
//! | --- | --- | --- |
//! | [`page`] | changes to the pages of a valid database | every read terminates; the engine returns no wrong data |
//! | [`journal`] | changes to a valid journal, including forged blocks and headers | only written frames are read; a journal that opens keeps working |
//! | [`slots`] | raw bytes of `node.meta` and `vote`, or payloads with valid checksums | opening succeeds or returns an error; a decoded value encodes to the same bytes |
//! | [`record`] | raw bytes of a record, or a record with valid checksums | it is rejected, or the state can still be read, written and checked |
//! | [`operations`] | transactions, readers, checkpoints, reopening and power cuts | the database matches a model |
//! | [`backup`] | changes to the manifests and parts of a chain, with valid hashes | a restore fails, or gives a state that the database has had |
//! | [`seed`] | changes to a seed stream | the directory opens again, with a state that the database has had |
//! | [`bolt`] | changes to a bbolt file, as etcd's snapshots are | every walk ends, in order, within the size of the file |
//!
//! Every panic is a bug: invalid bytes must only cause errors.
//!
//! Checksums protect everything on disk, and a fuzzer cannot guess them. So inputs describe changes
//! to a valid directory ([`sound`]), and some changes recompute the checksums. Those simulate a
//! hostile peer or a bug in the engine.

pub mod backup;
pub mod bolt;
pub mod copies;
mod damage;
pub mod journal;
pub mod operations;
#[path = "../../../tests/src/oracle/mod.rs"]
pub mod oracle;
pub mod page;
pub mod record;
pub mod seed;
pub mod slots;
pub mod sound;
#[cfg(test)]
mod targets;
