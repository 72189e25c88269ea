//! An error that a retry cannot fix. The job repeats a step after any other error.

use std::fmt;

/// Its text says what the operator must do.
#[derive(Debug)]
pub struct Refusal(String);

impl Refusal {
    pub fn error(text: impl Into<String>) -> anyhow::Error {
        Refusal(text.into()).into()
    }
}

impl fmt::Display for Refusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl std::error::Error for Refusal {}
