//! Explores the interleavings of the engine's threads with shuttle. `engine/tests/threads/run` runs
//! these tests, and `docs/internals/threads.md` describes them.
//!
//! | module | job |
//! | --- | --- |
//! | `snapshots` | readers beside commits, checkpoints and the page cache |
//! | `journal` | the journal's writer and its waiters |
//! | `commits` | the group commit of a `Database` |
//! | `fail_points` | proves that these searches can fail |
//! | `history` | random transactions, and the states after them |
//! | `search` | seeds, schedulers and the report of a failure |
//! | `disk`, `clock` | what the engine runs on |

mod clock;
mod commits;
mod disk;
mod fail_points;
mod history;
mod journal;
mod search;
mod snapshots;
