//! The error type of the harness and of drills.

use std::fmt::Display;

/// A step that failed, described for a person.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct Error(String);

/// The result of a step.
pub type Result<T, E = Error> = std::result::Result<T, E>;

impl Error {
    /// Creates an error with this message.
    pub fn new(what: impl Into<String>) -> Error {
        Error(what.into())
    }

    /// Creates an error from the step that failed and its cause.
    pub fn during(what: impl Display, error: impl Display) -> Error {
        Error(format!("{what}: {error}"))
    }
}

impl From<std::io::Error> for Error {
    fn from(error: std::io::Error) -> Error {
        Error(error.to_string())
    }
}

/// Converts other errors to [`Error`].
pub trait Context<T> {
    /// Prefixes the error with the step that failed.
    fn context(self, what: impl Display) -> Result<T>;
}

impl<T, E: Display> Context<T> for Result<T, E> {
    fn context(self, what: impl Display) -> Result<T> {
        self.map_err(|error| Error::during(what, error))
    }
}
