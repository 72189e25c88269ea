//! Why a client could not start.

use std::time::Duration;

use crate::discovery::topology::TopologyError;
use crate::transport::cause::{NO_DATABASE, REFUSED};
use crate::transport::endpoint::EndpointError;

/// Why a client could not start.
#[derive(Debug, thiserror::Error)]
pub enum ConnectError {
    /// No address was given, and no topology file lists one.
    #[error("no address of a node was given, and there is no topology file that names one")]
    NoEndpoints,
    /// An address is malformed.
    #[error("`{endpoint}` is not HOST:PORT: {what}; an example: 127.0.0.1:7001")]
    BadEndpoint {
        /// The address as given.
        endpoint: String,
        /// What is wrong with it.
        what: &'static str,
    },
    /// The topology file belongs to another cluster, or it is damaged and no address was given.
    #[error(transparent)]
    Topology(#[from] TopologyError),
    /// None of the nodes answered in time, the credentials do not fit, or their database does not
    /// exist: see [`ConnectError::is_refusal`] and [`ConnectError::is_no_such_database`].
    #[error("{}", describe_failures(*waited, tried))]
    Unreachable {
        /// How long the client tried.
        waited: Duration,
        /// For each address, why it did not answer.
        tried: Vec<String>,
    },
}

impl ConnectError {
    /// Whether a node rejected the client's credentials, or the client rejected a node's
    /// certificate.
    #[must_use]
    pub fn is_refusal(&self) -> bool {
        matches!(self, ConnectError::Unreachable { tried, .. } if refusal(tried).is_some())
    }

    /// Whether the name given to [`crate::Credentials::for_database`] is malformed, or no database
    /// has it.
    #[must_use]
    pub fn is_no_such_database(&self) -> bool {
        matches!(self, ConnectError::Unreachable { tried, .. } if missing_database(tried).is_some())
    }

    pub(super) fn bad_database_name(why: &str) -> ConnectError {
        ConnectError::Unreachable {
            waited: Duration::ZERO,
            tried: vec![format!("{NO_DATABASE}{why}")],
        }
    }
}

/// Why the database cannot be used, if that is the failure. It reads text as [`refusal`] does.
fn missing_database(tried: &[String]) -> Option<&str> {
    let (_, why) = tried
        .iter()
        .find_map(|failure| failure.split_once(NO_DATABASE))?;
    Some(why)
}

/// The address and the cause of the first refusal among failed probes.
///
/// This reads the text that `AttemptError` begins with [`REFUSED`], because the released
/// [`ConnectError::Unreachable`] holds only text and cannot gain a field.
fn refusal(tried: &[String]) -> Option<(&str, &str)> {
    tried.iter().find_map(|failure| {
        let (address, cause) = failure.split_once(": ")?;
        let why = cause.strip_prefix(REFUSED)?;
        Some((address, why))
    })
}

fn describe_failures(waited: Duration, tried: &[String]) -> String {
    if let Some(why) = missing_database(tried) {
        return why.to_owned();
    }
    match refusal(tried) {
        Some((address, why)) => format!("{address}: {why}"),
        None => format!(
            "no node answered within {} ms: {}",
            waited.as_millis(),
            tried.join("; ")
        ),
    }
}

impl From<EndpointError> for ConnectError {
    fn from(EndpointError { endpoint, what }: EndpointError) -> ConnectError {
        ConnectError::BadEndpoint { endpoint, what }
    }
}
