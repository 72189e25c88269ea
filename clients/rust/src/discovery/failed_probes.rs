//! Why the nodes of a round of probes gave no usable answer.

use crate::transport::attempt_error::{AttemptError, NO_SUCH_DATABASE};
use crate::transport::cause::NO_DATABASE;

#[derive(Debug, Default)]
pub(crate) struct FailedProbes {
    /// Each is an address, a colon and a short explanation.
    pub reasons: Vec<String>,
    /// One of them was a refusal, which only other credentials or another database can mend.
    pub has_refusal: bool,
}

impl FailedProbes {
    pub fn add(&mut self, address: &str, why: &str) {
        tracing::debug!(address, why, "a probe failed");
        self.reasons.push(format!("{address}: {why}"));
    }

    pub fn add_error(&mut self, address: &str, error: &AttemptError) {
        if error.failure.reason == NO_SUCH_DATABASE {
            self.add(address, &format!("{NO_DATABASE}{}", error.cause));
            self.has_refusal = true;
            return;
        }
        self.add(address, &error.cause);
        self.has_refusal |= error.is_refusal;
    }
}
