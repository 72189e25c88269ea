//! `calamus` with fault injection (the server's `fault-door` feature). See `docs/internals/decisions/0005`.

use std::process::ExitCode;

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> ExitCode {
    calamus_server::cli::main()
}
