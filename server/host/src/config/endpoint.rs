//! Node addresses in flags and environment variables.

use std::fmt;
use std::str::FromStr;

/// A well-formed HOST:PORT. It accepts the same text as [`calamus_client::Endpoint`], and reports
/// errors as strings.
#[derive(Clone, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Endpoint(calamus_client::Endpoint);

/// The addresses in one flag value. The alias is needed because clap treats a literal `Vec<Vec<_>>`
/// specially.
pub type EndpointList = Vec<Endpoint>;

impl Endpoint {
    /// The address as HOST:PORT.
    pub fn as_str(&self) -> &str {
        self.0.as_str()
    }

    /// The host. An IPv6 address keeps its brackets.
    pub fn host(&self) -> &str {
        self.0.host()
    }

    /// The port.
    pub fn port(&self) -> u16 {
        self.0.port()
    }

    /// Parses a possibly empty list, separated by commas, semicolons or white space.
    pub fn list(text: &str) -> Result<EndpointList, String> {
        Ok(calamus_client::Endpoint::list(text)?
            .into_iter()
            .map(Endpoint)
            .collect())
    }
}

impl fmt::Display for Endpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl FromStr for Endpoint {
    type Err = String;

    fn from_str(text: &str) -> Result<Endpoint, String> {
        Ok(Endpoint(text.parse()?))
    }
}
