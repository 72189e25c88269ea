//! Operating system support for the long-running commands, `calamus serve` and `calamus dev`.
//!
//! ```text
//! form        a log in the form of another program's
//! free_memory how the allocator returns it to the kernel
//! huge_pages  none of them in a small memory budget, or beside named databases
//! log         the form and the filter of the log
//! notify      readiness for systemd
//! output      stdout and stderr that never block the caller
//! parent      exit together with the parent process
//! restart     automatic restart after the consensus has stopped
//! signals     shutdown signals and ignored signals
//! ```

pub mod form;
pub mod free_memory;
pub mod huge_pages;
pub mod log;
pub mod notify;
pub mod output;
pub mod parent;
pub mod restart;
pub mod signals;
