//! Silent damage to the files of a closed directory. See `docs/internals/testing.md`.

mod base;
mod change;
mod every_damage;
mod tally;
mod verdict;
