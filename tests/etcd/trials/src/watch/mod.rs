//! Watches, and the check of everything that they receive.
//!
//! ```text
//! ledger   what the watchers of one stream have received, and what they are owed
//! stream   the connection
//! ```

mod ledger;
#[cfg(test)]
mod ledger_test;
mod stream;

pub use ledger::{Judge, Ledger};
pub use stream::Stream;
