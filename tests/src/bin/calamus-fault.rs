//! `calamus` with fault injection (the server's `fault-door` feature). See `docs/decisions/0005`.

use std::process::ExitCode;

fn main() -> ExitCode {
    calamus_server::cli::main()
}
