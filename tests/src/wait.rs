//! Waits for conditions by polling instead of sleeping for a fixed time.

use std::time::Duration;

pub use calamus_harness::LIMIT;
use calamus_harness::Wait;

/// The timeout of a single poll, which may scan a whole data set.
const POLL_TIMEOUT: Duration = Duration::from_secs(300);

/// Polls until `ask` returns a value.
///
/// # Panics
/// If `limit` expires or a single poll hangs for minutes. The message includes `what`.
pub async fn until<T>(what: &str, limit: Duration, mut ask: impl AsyncFnMut() -> Option<T>) -> T {
    let wait = Wait::until(what).at_most(limit).every_ms(15);
    loop {
        let answered = tokio::time::timeout(POLL_TIMEOUT.max(limit), ask()).await;
        let answered = answered
            .unwrap_or_else(|_| panic!("a poll hung for {} s: {what}", POLL_TIMEOUT.as_secs()));
        if let Some(answer) = answered {
            return answer;
        }
        wait.pause()
            .await
            .unwrap_or_else(|timeout| panic!("{timeout}"));
    }
}

/// Whether the long run is enabled: `CALAMUS_TEST_LONG=1 tests/run --all tests`. It has larger
/// sizes and more faults than CI has time for.
#[must_use]
pub fn long_run() -> bool {
    std::env::var_os("CALAMUS_TEST_LONG").is_some_and(|value| !value.is_empty() && value != "0")
}

/// Returns `long` in the long run, and `default` otherwise.
pub fn share<T>(default: T, long: T) -> T {
    if long_run() { long } else { default }
}
