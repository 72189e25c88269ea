//! `calamus` with faults that the environment injects. See `docs/internals/decisions/0005`.

use std::process::ExitCode;

use calamus_disk::FailPoints;

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> ExitCode {
    FailPoints::obey_environment();
    // Without its faults, a test would pass and prove nothing.
    if !FailPoints::obeys_environment() {
        eprintln!(
            "cannot inject faults: this build has no fail points; build the tests with \
             `--features calamus-server/fault-door`"
        );
        return ExitCode::from(2);
    }
    calamus_server::cli::main()
}
