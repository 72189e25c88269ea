//! Parses node addresses, tolerating the ways in which people type them.

use std::fmt;
use std::net::SocketAddrV6;
use std::str::FromStr;

/// A syntactically valid HOST:PORT. An IPv6 address is in brackets.
///
/// ```
/// use calamus_client::Endpoint;
///
/// assert_eq!("[fe80::1%2]:7001".parse::<Endpoint>()?.host(), "[fe80::1%2]");
/// let typed = " http://db1.example:7001/ \n";
/// assert_eq!(typed.parse::<Endpoint>()?.as_str(), "db1.example:7001");
/// let both = Endpoint::list("127.0.0.1:7001, [::1]:7002,")?;
/// assert_eq!((both.len(), both[1].host(), both[1].port()), (2, "[::1]", 7002));
/// # Ok::<(), calamus_client::EndpointError>(())
/// ```
#[derive(Clone, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Endpoint(String);

/// A malformed node address.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("`{endpoint}` is not HOST:PORT: {what}; an example: 127.0.0.1:7001")]
#[non_exhaustive]
pub struct EndpointError {
    /// The address as given.
    pub endpoint: String,
    /// What is wrong with it.
    pub what: &'static str,
}

impl Endpoint {
    /// HOST:PORT.
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// The part before the port; the brackets of an IPv6 address are kept.
    #[must_use]
    pub fn host(&self) -> &str {
        self.0.rsplit_once(':').expect("checked when parsed").0
    }

    /// The port.
    #[must_use]
    pub fn port(&self) -> u16 {
        let (_, port) = self.0.rsplit_once(':').expect("checked when parsed");
        port.parse().expect("checked when parsed")
    }

    /// Parses zero or more addresses separated by commas, semicolons or whitespace.
    ///
    /// # Errors
    /// If one of them is malformed.
    pub fn list(text: &str) -> Result<Vec<Endpoint>, EndpointError> {
        let between = |c: char| matches!(c, ',' | ';') || is_padding(c);
        text.split(between)
            .filter(|one| !one.is_empty())
            .map(str::parse)
            .collect()
    }
}

/// Characters that files, shells and `--env-file` leave around an address: whitespace, quotes, a
/// byte-order mark.
fn is_padding(c: char) -> bool {
    c.is_whitespace() || c.is_control() || matches!(c, '"' | '\'' | '\u{feff}' | '\u{200b}')
}

impl AsRef<str> for Endpoint {
    fn as_ref(&self) -> &str {
        &self.0
    }
}

impl fmt::Display for Endpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl From<Endpoint> for String {
    fn from(endpoint: Endpoint) -> String {
        endpoint.0
    }
}

impl From<EndpointError> for String {
    fn from(error: EndpointError) -> String {
        error.to_string()
    }
}

impl FromStr for Endpoint {
    type Err = EndpointError;

    fn from_str(text: &str) -> Result<Endpoint, EndpointError> {
        let text = text.trim_matches(is_padding);
        parse(text).map(Endpoint).map_err(|what| {
            // The text before an `@` may hold a password.
            let endpoint = match text.rsplit_once('@') {
                Some((_, rest)) => format!("...@{rest}"),
                None => text.to_owned(),
            };
            EndpointError { endpoint, what }
        })
    }
}

fn parse(text: &str) -> Result<String, &'static str> {
    let address = match text.split_once("://") {
        None => text,
        Some((scheme, rest)) => match scheme.to_ascii_lowercase().as_str() {
            "http" | "grpc" | "tcp" => rest,
            "https" | "grpcs" | "tls" => {
                return Err("omit the scheme; TLS is chosen by giving certificates (--certs)");
            }
            _ => return Err("remove the scheme before the host"),
        },
    };
    let address = address.trim_end_matches('/');
    if address.is_empty() {
        return Err("it is empty");
    }
    if address.contains(['/', '?', '#']) {
        return Err("remove the text that follows the port");
    }
    if address.contains('@') {
        return Err("an address names no users; remove everything up to the @, and use --user");
    }

    let (host, port) = match address.rsplit_once(':') {
        Some((host, port)) if !port.ends_with(']') => (host, port),
        _ if address.bytes().all(|b| b.is_ascii_digit()) => return Err("the host is empty"),
        _ => return Err("there is no port"),
    };
    if host.is_empty() {
        return Err("the host is empty");
    }
    let port = parse_port(port).ok_or("the port is not a number from 0 to 65535")?;
    let host = parse_host(host)?;
    Ok(format!("{host}:{port}"))
}

fn parse_port(port: &str) -> Option<u16> {
    // `parse` alone would accept a sign.
    if !port.bytes().all(|byte| byte.is_ascii_digit()) {
        return None;
    }
    port.parse().ok()
}

fn parse_host(host: &str) -> Result<String, &'static str> {
    // A socket address, unlike `Ipv6Addr`, may have a zone: `fe80::1%2`.
    let is_ipv6 = |text: &str| format!("[{text}]:0").parse::<SocketAddrV6>().is_ok();
    if let Some(inner) = host
        .strip_prefix('[')
        .and_then(|host| host.strip_suffix(']'))
    {
        return if is_ipv6(inner) {
            Ok(host.to_owned())
        } else {
            Err("the text in brackets is not an IPv6 address")
        };
    }
    // The port has already been removed, so an address without brackets is unambiguous.
    if is_ipv6(host) {
        return Ok(format!("[{host}]"));
    }
    if host.contains(':') {
        return Err("an IPv6 address goes in brackets, followed by the port, as in [::1]:7001");
    }
    let allowed = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '.' | '_');
    if !host.chars().all(allowed) {
        return Err("the host contains an invalid character");
    }
    // Do not normalise the case: nodes compare addresses as text.
    Ok(host.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn common_spellings_are_accepted() {
        for (typed, address) in [
            ("127.0.0.1:7001", "127.0.0.1:7001"),
            ("http://127.0.0.1:7001/", "127.0.0.1:7001"),
            ("HTTP://Db1.Example:7001//", "Db1.Example:7001"),
            ("grpc://my_host-2:07001", "my_host-2:7001"),
            ("\u{feff}\"localhost:7001\"\r\n", "localhost:7001"),
            ("[::1]:7001", "[::1]:7001"),
            ("http://[0:0::1]:7001", "[0:0::1]:7001"),
            ("::1:7001", "[::1]:7001"),
            (":::7001", "[::]:7001"),
            ("2001:db8:0:0:0:0:0:1:7001", "[2001:db8:0:0:0:0:0:1]:7001"),
            ("localhost:0", "localhost:0"),
        ] {
            assert_eq!(
                typed.parse::<Endpoint>().unwrap().as_str(),
                address,
                "{typed:?}"
            );
        }
        let endpoint: Endpoint = "[::1]:7001".parse().unwrap();
        assert_eq!((endpoint.host(), endpoint.port()), ("[::1]", 7001));
    }

    #[test]
    fn errors_name_the_mistake() {
        for (typed, word) in [
            ("", "empty"),
            ("http://", "empty"),
            ("https://db:7001", "TLS"),
            ("redis://db:7001", "before the host"),
            ("db:7001/v3/kv", "follows the port"),
            ("me:secret@db:7001", "no users"),
            ("::1", "brackets"),
            ("2001:db8::1:", "not a number"),
            ("2001:db8:0:0:0:0:0:1", "brackets"),
            ("[::1]", "no port"),
            ("[localhost]:7001", "brackets"),
            ("localhost", "no port"),
            ("7001", "host is empty"),
            (":7001", "host is empty"),
            ("db:", "not a number"),
            ("db:+1", "not a number"),
            ("db:70000", "not a number"),
            ("a b:1", "invalid character"),
            ("dü:1", "invalid character"),
        ] {
            let error = typed.parse::<Endpoint>().unwrap_err().to_string();
            assert!(
                error.contains(word) && error.contains("HOST:PORT"),
                "{typed:?}: {error}"
            );
        }
    }

    #[test]
    fn lists_accept_common_separators() {
        let texts = |text: &str| {
            Endpoint::list(text)
                .unwrap()
                .into_iter()
                .map(String::from)
                .collect::<Vec<_>>()
        };
        for typed in [
            "a:1,b:2",
            " a:1, b:2 ,\n",
            "a:1;b:2",
            "a:1 b:2",
            "a:1\r\nb:2\r\n",
            "\"a:1,b:2\"",
            "http://a:1/,b:2",
        ] {
            assert_eq!(texts(typed), ["a:1", "b:2"], "{typed:?}");
        }
        assert!(texts(" ,\n").is_empty());
        assert_eq!(Endpoint::list("a:1,b").unwrap_err().endpoint, "b");
    }
}
