//! Lets the simulation lower the limits that are constants.
//!
//! Much work is done in parts: a large delete, the build of an index, the replay for a watcher. The
//! boundary between two parts is where bugs hide, but the real limits need megabytes of data to reach
//! it. So such code asks [`tuned`] for its limit, and each seed of the simulation lowers some of them.
//!
//! A limit that passes through here must affect only the division of work. No answer, no stored format
//! and no protocol may depend on it. No flag or variable of a node reaches this module.

use std::sync::OnceLock;

/// Gets the name of a limit and its usual value, and returns the value to use.
pub type Tuner = fn(&'static str, usize) -> usize;

static TUNER: OnceLock<Tuner> = OnceLock::new();

/// Lets `tuner` decide all limits of this process from now on.
///
/// # Panics
/// If the process has a tuner already.
pub fn tune_with(tuner: Tuner) {
    assert!(TUNER.set(tuner).is_ok(), "a process has one tuner");
}

/// Returns `usual`, unless a simulation has chosen another value. `tests/simulation/src/plan/limits.rs`
/// must list `name`.
#[inline]
#[must_use]
pub fn tuned(name: &'static str, usual: usize) -> usize {
    match TUNER.get() {
        Some(tuner) => tuner(name, usual),
        None => usual,
    }
}
