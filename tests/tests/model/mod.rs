//! Compares random lives of the engine with a model, and counts its disk operations. See
//! `docs/internals/testing.md`.

mod counting;
mod large;
mod lives;
mod readers;
