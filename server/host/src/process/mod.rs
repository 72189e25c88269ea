//! Operating system support for the long-running commands, `calamus serve` and `calamus dev`.
//!
//! ```text
//! huge_pages  none of them in a small memory budget
//! log         the form and the filter of the log
//! notify      readiness for systemd
//! output      stdout and stderr that never block the caller
//! parent      exit together with the parent process
//! restart     automatic restart after the consensus has stopped
//! signals     shutdown signals and ignored signals
//! ```

pub mod huge_pages;
pub mod log;
pub mod notify;
pub mod output;
pub mod parent;
pub mod restart;
pub mod signals;
