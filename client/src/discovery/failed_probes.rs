//! Why the nodes of a round of probes gave no usable answer.

use crate::transport::attempt_error::AttemptError;

#[derive(Debug, Default)]
pub(crate) struct FailedProbes {
    /// Each is an address, a colon and a short explanation.
    pub reasons: Vec<String>,
    /// One of them was a refusal, which only other credentials can mend.
    pub has_refusal: bool,
}

impl FailedProbes {
    pub fn add(&mut self, address: &str, why: &str) {
        tracing::debug!(address, why, "a probe failed");
        self.reasons.push(format!("{address}: {why}"));
    }

    pub fn add_error(&mut self, address: &str, error: &AttemptError) {
        self.add(address, &error.cause);
        self.has_refusal |= error.is_refusal;
    }
}
