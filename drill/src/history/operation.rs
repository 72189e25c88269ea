//! An operation of either kind, and its outcome.

use std::fmt;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use thiserror::Error;

use super::Moment;

/// Identifies a client. A client has at most one operation in flight, apart from those with an
/// unknown outcome.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct ClientId(pub u32);

impl fmt::Display for ClientId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "client {}", self.0)
    }
}

/// A client's request.
pub trait Call:
    Clone + Eq + fmt::Debug + fmt::Display + Serialize + DeserializeOwned + Send + 'static
{
    /// The result of a successful call.
    type Returned: Clone + Eq + fmt::Debug + Serialize + DeserializeOwned + Send + 'static;
    /// The kind in the header of a history file.
    const KIND: &'static str;

    /// Whether `returned` has the right type and length for this call, regardless of the database's
    /// state.
    fn fits(&self, returned: &Self::Returned) -> bool;

    /// Formats the result for messages.
    fn describe(&self, returned: &Self::Returned) -> String;
}

/// The outcome of an operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Outcome<R> {
    /// It took effect between its beginning and its end, with this result.
    Ok(R),
    /// It has not taken effect and never will.
    Failed,
    /// It may take effect once, at any moment after its beginning, or never.
    Unknown,
}

/// One operation of a history.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[serde(bound(serialize = "C: Serialize, C::Returned: Serialize"))]
#[serde(bound(deserialize = "C: DeserializeOwned, C::Returned: DeserializeOwned"))]
pub struct Operation<C: Call> {
    /// The client that sent the request.
    pub client: ClientId,
    /// A moment before the request was sent.
    pub invoked: Moment,
    /// A moment after the response arrived or the client gave up. `None` if the client never
    /// completed the operation.
    pub ended: Option<Moment>,
    /// The request.
    pub call: C,
    /// The outcome that the client saw.
    pub outcome: Outcome<C::Returned>,
}

/// An operation whose fields contradict each other.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum MalformedOperation {
    /// The end is not after the start.
    #[error("it ends at {ended}, not after its beginning at {invoked}")]
    EndsBeforeItBegins { invoked: Moment, ended: Moment },
    /// There is a result but no end.
    #[error("it has a result and no end, so later operations cannot be ordered after it")]
    ResultWithoutEnd,
    /// The result does not match the call.
    #[error("the result does not match the call: {call} gave {returned}")]
    ResultOfAnotherCall { call: String, returned: String },
}

impl<C: Call> Operation<C> {
    /// Checks that the fields are consistent.
    ///
    /// # Errors
    /// The first contradiction.
    pub fn validate(&self) -> Result<(), MalformedOperation> {
        if let Some(ended) = self.ended
            && ended <= self.invoked
        {
            return Err(MalformedOperation::EndsBeforeItBegins {
                invoked: self.invoked,
                ended,
            });
        }
        let Outcome::Ok(returned) = &self.outcome else {
            return Ok(());
        };
        if self.ended.is_none() {
            return Err(MalformedOperation::ResultWithoutEnd);
        }
        if !self.call.fits(returned) {
            let call = self.call.to_string();
            let returned = format!("{returned:?}");
            return Err(MalformedOperation::ResultOfAnotherCall { call, returned });
        }
        Ok(())
    }
}

impl<C: Call> fmt::Display for Operation<C> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.client, self.call)?;
        match &self.outcome {
            Outcome::Ok(returned) => write!(f, " -> {}", self.call.describe(returned))?,
            Outcome::Failed => write!(f, " -> failed")?,
            Outcome::Unknown => write!(f, " -> unknown")?,
        }
        match (&self.outcome, self.ended) {
            (Outcome::Unknown, _) | (_, None) => write!(f, " [{} ..)", self.invoked),
            (_, Some(ended)) => write!(f, " [{} .. {ended}]", self.invoked),
        }
    }
}

/// Operations in invocation order.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct History<C: Call> {
    operations: Vec<Operation<C>>,
}

impl<C: Call> History<C> {
    /// Sorts operations into invocation order.
    ///
    /// # Panics
    /// If an operation fails [`Operation::validate`]. The file reader validates its input first.
    pub fn new(mut operations: Vec<Operation<C>>) -> History<C> {
        for operation in &operations {
            if let Err(why) = operation.validate() {
                panic!("a history must not hold a malformed operation: {why}");
            }
        }
        operations.sort_by_key(|operation| operation.invoked);
        History { operations }
    }

    /// The operations in invocation order.
    pub fn operations(&self) -> &[Operation<C>] {
        &self.operations
    }
}
