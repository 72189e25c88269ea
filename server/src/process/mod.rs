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

pub(crate) mod huge_pages;
pub(crate) mod log;
pub(crate) mod notify;
pub(crate) mod output;
pub mod parent;
pub(crate) mod restart;
pub(crate) mod signals;
