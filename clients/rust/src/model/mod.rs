//! Plain values that all other folders share. Nothing here does I/O.

pub(crate) mod backoff;
pub(crate) mod committed;
pub(crate) mod entries;
pub(crate) mod key_range;
pub(crate) mod options;
pub(crate) mod outcome;
pub(crate) mod position;
pub(crate) mod process;
pub(crate) mod time;
