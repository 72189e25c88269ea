//! The `calamus` binary. All code lives in the library so that tests can use it.

use std::process::ExitCode;

fn main() -> ExitCode {
    calamus_server::cli::main()
}
