//! The `calamus` program: a host, its features, and their commands.
//!
//! This crate only connects the others, which are all in its folder:
//!
//! | folder | job | may import |
//! | --- | --- | --- |
//! | `features/*` | one capability each: service, rights, metrics, settings, commands, console page | `commands`, `host` |
//! | `commands` | what all commands share, and the commands of no feature | `host` |
//! | `host` | the port, admission, access, metrics, start-up. Read its `serve` first | |
//! | `memory` | the memory budget | |
//!
//! No feature imports another, and neither `host` nor `commands` imports one.
//! `docs/guide/layers.md` shows how to add a feature.
//!
//! The modules here are the API for programs that embed a node, or parts of one.

pub mod cli;
mod compat;
mod embed;
#[cfg(test)]
mod features_test;

use calamus_host::feature::Features;

pub use self::compat::*;
pub use self::embed::*;

/// The features that `Cargo.toml` lists, in the order of their names.
const FEATURES: Features = Features(include!(concat!(env!("OUT_DIR"), "/features.rs")));

/// The program's features, for the simulation, which adds one of its own.
#[doc(hidden)]
#[must_use]
pub fn features() -> Features {
    FEATURES
}
