//! The `calamus` binary. All code lives in the library so that tests can use it.

use std::process::ExitCode;

// A request makes many small allocations; the system's allocator takes a tenth of a busy node's time.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> ExitCode {
    calamus_server::cli::main()
}
