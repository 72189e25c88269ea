//! Named fail points: deliberate bugs that prove that the tests can fail.
//!
//! Code asks `fail_points.is_set("checkpoint.no_data_sync")` where the bug would be. Each name has
//! a test that sets it and expects a check to fail, so a misspelled name fails that test.
//!
//! | build | options can set a fail point | the environment can |
//! | --- | --- | --- |
//! | without debug assertions | no: the compiler removes the branch | no |
//! | with debug assertions | yes | only after [`FailPoints::obey_environment`] |
//! | with the feature `mutants` | yes | yes |
//!
//! So the tests need no feature, and use the same compiled crates as `cargo run`.

use std::sync::LazyLock;
use std::sync::atomic::{AtomicBool, Ordering};

const ARE_COMPILED: bool = cfg!(any(debug_assertions, feature = "mutants"));

static OBEYS_ENVIRONMENT: AtomicBool = AtomicBool::new(cfg!(feature = "mutants"));

/// The fail points that are set. Options carry them, so tests in one process do not affect each
/// other.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct FailPoints(&'static str);

impl FailPoints {
    /// Sets the fail points in `names`, a comma-separated list.
    #[must_use]
    pub const fn new(names: &'static str) -> Self {
        Self(names)
    }

    /// Lets the environment plant faults in this process from now on, if the build has fail points.
    /// Only the programs of tests and the nodes of drills call this.
    #[doc(hidden)]
    pub fn obey_environment() {
        OBEYS_ENVIRONMENT.store(true, Ordering::Relaxed);
    }

    /// Whether the environment can plant faults in this process.
    #[doc(hidden)]
    #[inline]
    #[must_use]
    pub fn obeys_environment() -> bool {
        ARE_COMPILED && OBEYS_ENVIRONMENT.load(Ordering::Relaxed)
    }

    /// Sets the fail points that the environment variable `CALAMUS_MUTANTS` lists. An ordinary
    /// process ignores the variable.
    #[inline]
    #[must_use]
    pub fn from_environment() -> Self {
        static NAMES: LazyLock<String> =
            LazyLock::new(|| std::env::var("CALAMUS_MUTANTS").unwrap_or_default());
        if Self::obeys_environment() {
            Self(&NAMES)
        } else {
            Self::default()
        }
    }

    /// Whether the fail point `name` is set. Always `false` in a build that has neither debug
    /// assertions nor the feature `mutants`.
    #[inline]
    #[must_use]
    pub fn is_set(self, name: &str) -> bool {
        ARE_COMPILED && !self.0.is_empty() && self.0.split(',').any(|set| set.trim() == name)
    }
}
