//! A checker's result and resource limits.

use std::fmt;
use std::time::Duration;

use crate::history::Key;

/// The result of checking a history.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Conclusion<V> {
    /// Some order explains every response.
    Ok,
    /// No order explains the responses.
    Violation(Box<V>),
    /// A limit was reached, or the history is ambiguous. This never counts as a pass.
    Undecided(Undecided),
}

impl<V> Conclusion<V> {
    /// Whether the history passed.
    pub fn is_ok(&self) -> bool {
        matches!(self, Conclusion::Ok)
    }
}

impl<V: fmt::Display> fmt::Display for Conclusion<V> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Conclusion::Ok => write!(f, "ok"),
            Conclusion::Violation(violation) => write!(f, "violation: {violation}"),
            Conclusion::Undecided(why) => write!(f, "undecided: {why}"),
        }
    }
}

/// Why a checker could not decide.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Undecided {
    /// The search of a key ran out of time.
    #[error(
        "the search of {key} did not finish within {allowed:?}; allow more time, or check a \
         shorter history"
    )]
    Time { key: Key, allowed: Duration },
    /// The search of a key ran out of memory.
    #[error(
        "the search of {key} needs more than {} MiB; allow more, or check a shorter history",
        .allowed_bytes >> 20
    )]
    Memory { key: Key, allowed_bytes: usize },
    /// Two transactions appended the same element to a key, so a list does not identify its
    /// writers.
    #[error(
        "the load appended {element} to {key} in two transactions; its elements must be unique"
    )]
    SameElementTwice { key: Key, element: u64 },
}

/// The resource limits of a search.
#[derive(Clone, Copy, Debug)]
pub struct Bounds {
    /// The time for all keys together.
    pub time: Duration,
    /// The memory for the search of one key, in bytes. It is freed before the next key.
    pub memory_bytes: usize,
}

impl Default for Bounds {
    /// A minute and 1 GiB.
    fn default() -> Bounds {
        Bounds {
            time: Duration::from_secs(60),
            memory_bytes: 1 << 30,
        }
    }
}
