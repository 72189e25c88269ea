//! An empty crate that depends on the program.
//!
//! Cargo takes the features of the dependencies from the crates that a command selects. So
//! `cargo test --tests -p calamus-engine` would compile many of them again, with fewer features than
//! `cargo run` has given them. With `-p calamus-anchor` beside it, the features are the program's.
//! The anchor has no tests, so nothing more is compiled for it.
