//! Named fail points: deliberate bugs that prove that the tests can fail.
//!
//! Code asks `fail_points.is_set("checkpoint.no_data_sync")` where the bug would be. Each name has
//! a test that sets it and expects a check to fail, so a misspelled name fails that test. Without
//! the feature `mutants` no fail point is ever set, and the compiler removes the branch.

use std::sync::LazyLock;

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

    /// Sets the fail points that the environment variable `CALAMUS_MUTANTS` lists.
    #[must_use]
    pub fn from_environment() -> Self {
        static NAMES: LazyLock<String> =
            LazyLock::new(|| std::env::var("CALAMUS_MUTANTS").unwrap_or_default());
        if cfg!(feature = "mutants") {
            Self(&NAMES)
        } else {
            Self::default()
        }
    }

    /// Whether the fail point `name` is set. Always `false` without the feature `mutants`.
    #[inline]
    #[must_use]
    pub fn is_set(self, name: &str) -> bool {
        cfg!(feature = "mutants")
            && !self.0.is_empty()
            && self.0.split(',').any(|set| set.trim() == name)
    }
}
