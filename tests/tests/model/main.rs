//! Compares random lives of the engine with a model, and counts its disk operations. See
//! `docs/testing.md`.

mod counting;
mod large;
mod lives;
mod readers;
