//! `calamus` with faults that the environment injects. See `docs/internals/decisions/0005`.

use std::process::ExitCode;

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> ExitCode {
    calamus_disk::FailPoints::obey_environment();
    calamus_server::cli::main()
}
