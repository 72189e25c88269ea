//! Clusters of real processes that are killed, frozen, wiped and seeded while clients write.
//!
//! The disks lose unsynced writes on a kill (`Setup::losing`), except in tests that measure memory
//! or damage files.

mod damage;
mod directories;
mod exactly_once;
mod fail_points;
mod fail_points_consensus;
mod freeze;
mod full_disk;
mod grow;
mod identity;
mod kill;
mod lost_majority;
mod main_job;
mod reach;
mod rejoin;
mod rollback;
mod seeding;
mod small_disk;
mod sources;
mod stopped;
mod stream;
mod watch;

use std::time::Duration;

use calamus_tests::cluster::Setup;

/// A load normally takes seconds, but can take minutes on a busy machine.
const LOAD_LIMIT: Duration = Duration::from_secs(300);

/// How many clients write.
const CLIENTS: usize = 8;

/// Three nodes with frequent checkpoints, on disks that lose unsynced writes.
fn setup() -> Setup {
    Setup::new(env!("CARGO_BIN_EXE_calamus-fault"))
        .losing()
        .flag("--checkpoint-mib", 1)
}
