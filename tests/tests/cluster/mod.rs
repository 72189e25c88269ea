//! Normal use of clusters, with real processes and real disks.

mod deletes;
mod large_values;
mod plain;
mod reads;
mod splits;

use std::time::Duration;

use calamus_tests::cluster::Setup;

/// A load normally takes seconds, but can take minutes on a busy machine.
const LOAD_LIMIT: Duration = Duration::from_secs(300);

/// Three nodes of the binary that Cargo has built for these tests.
fn setup() -> Setup {
    Setup::new(env!("CARGO_BIN_EXE_calamus-fault"))
}
