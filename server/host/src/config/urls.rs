//! Lists of addresses whose items may say whether they have TLS.

use std::fmt;
use std::net::SocketAddr;
use std::ops::RangeInclusive;
use std::str::FromStr;

use super::Endpoint;

/// Whether an address has TLS.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scheme {
    Http,
    Https,
}

impl Scheme {
    /// What stands before `://`, for TCP or for a Unix socket.
    pub fn name(self, is_unix: bool) -> &'static str {
        match (self, is_unix) {
            (Scheme::Http, false) => "http",
            (Scheme::Https, false) => "https",
            (Scheme::Http, true) => "unix",
            (Scheme::Https, true) => "unixs",
        }
    }
}

/// A place to listen at.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Address {
    Tcp(Endpoint),
    /// The path of a Unix socket.
    Unix(String),
}

impl Address {
    /// HOST:PORT, or the path.
    pub fn as_str(&self) -> &str {
        match self {
            Address::Tcp(endpoint) => endpoint.as_str(),
            Address::Unix(path) => path,
        }
    }

    pub fn port(&self) -> Option<u16> {
        match self {
            Address::Tcp(endpoint) => Some(endpoint.port()),
            Address::Unix(_) => None,
        }
    }

    /// `None` unless the host is an IP address.
    pub fn numeric(&self) -> Option<SocketAddr> {
        match self {
            Address::Tcp(endpoint) => endpoint.as_str().parse().ok(),
            Address::Unix(_) => None,
        }
    }

    pub fn is_unix(&self) -> bool {
        matches!(self, Address::Unix(_))
    }

    pub fn is_wildcard(&self) -> bool {
        self.numeric()
            .is_some_and(|address| address.ip().is_unspecified())
    }

    /// Whether it is a Unix socket or a loopback address, which no other machine reaches.
    pub fn is_local(&self) -> bool {
        let is_loopback = |address: SocketAddr| address.ip().to_canonical().is_loopback();
        self.is_unix() || self.numeric().is_some_and(is_loopback)
    }

    pub fn url(&self, scheme: Scheme) -> String {
        format!("{}://{self}", scheme.name(self.is_unix()))
    }
}

impl From<SocketAddr> for Address {
    fn from(address: SocketAddr) -> Address {
        Address::Tcp(address.to_string().parse().expect("it is HOST:PORT"))
    }
}

impl fmt::Display for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

/// HOST:PORT, with or without `http://` or `https://` before it; or a path after `unix://` or
/// `unixs://`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Url {
    pub scheme: Option<Scheme>,
    pub address: Address,
}

/// One or more [`Url`]s, separated by commas.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Urls(Vec<Url>);

impl Urls {
    /// The items of a flag, which may be absent.
    pub fn of(flag: &Option<Urls>) -> &[Url] {
        flag.as_ref().map_or(&[], |urls| &urls.0)
    }

    /// Parses a list in which an item may also be a range of ports, as HOST:FROM-TO.
    pub fn with_ranges(text: &str) -> Result<Urls, String> {
        let mut urls = Vec::new();
        for item in text.split(',').filter(|item| !item.trim().is_empty()) {
            let Some((host, ports)) = split_range(item)? else {
                add_with_port(&mut urls, item)?;
                continue;
            };
            for port in ports {
                add_with_port(&mut urls, &format!("{host}:{port}"))?;
            }
        }
        Urls::new(urls)
    }

    fn new(urls: Vec<Url>) -> Result<Urls, String> {
        if urls.is_empty() {
            return Err(
                "it has no HOST:PORT; an example: https://10.0.0.1:2379,http://127.0.0.1:2379"
                    .to_owned(),
            );
        }
        Ok(Urls(urls))
    }
}

/// Each address costs a descriptor.
const MOST_ADDRESSES: usize = 1000;

/// Adds one address to a list that may have ranges.
fn add_with_port(urls: &mut Vec<Url>, address: &str) -> Result<(), String> {
    if urls.len() == MOST_ADDRESSES {
        return Err(format!("it has more than {MOST_ADDRESSES} addresses"));
    }
    let url: Url = address.parse()?;
    if url.address.is_unix() {
        return Err("a Unix socket has no port; an example: 10.0.0.1:2400-2449".to_owned());
    }
    urls.push(url);
    Ok(())
}

/// The host and the ports of HOST:FROM-TO, or `None` if the item is no range.
fn split_range(item: &str) -> Result<Option<(&str, RangeInclusive<u16>)>, String> {
    let (host, ports) = item.rsplit_once(':').unwrap_or_default();
    let Some((from, to)) = ports.trim().trim_end_matches('/').split_once('-') else {
        return Ok(None);
    };
    match (from.parse::<u16>(), to.parse::<u16>()) {
        (Ok(from), Ok(to)) if (1..=to).contains(&from) => Ok(Some((host, from..=to))),
        _ => Err(format!(
            "{item:?} has neither a port nor a range of ports; an example: 10.0.0.1:2400-2449"
        )),
    }
}

impl FromStr for Url {
    type Err = String;

    fn from_str(text: &str) -> Result<Url, String> {
        let text =
            text.trim_matches(|c: char| c.is_whitespace() || matches!(c, '"' | '\'' | '\u{feff}'));
        let (name, rest) = text.split_once("://").unwrap_or_default();
        let (scheme, address) = match name.to_ascii_lowercase().as_str() {
            "http" => (Some(Scheme::Http), Address::Tcp(rest.parse()?)),
            "https" => (Some(Scheme::Https), Address::Tcp(rest.parse()?)),
            "unix" | "unixs" if rest.is_empty() => {
                return Err("a Unix socket needs a path; an example: unix:///run/a.sock".to_owned());
            }
            "unix" => (Some(Scheme::Http), Address::Unix(rest.to_owned())),
            "unixs" => (Some(Scheme::Https), Address::Unix(rest.to_owned())),
            _ => (None, Address::Tcp(text.parse()?)),
        };
        Ok(Url { scheme, address })
    }
}

impl FromStr for Urls {
    type Err = String;

    fn from_str(text: &str) -> Result<Urls, String> {
        let items = text.split(',').filter(|item| !item.trim().is_empty());
        let urls: Vec<Url> = items.map(str::parse).collect::<Result<_, _>>()?;
        Urls::new(urls)
    }
}

impl fmt::Display for Url {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.scheme {
            Some(scheme) => f.write_str(&self.address.url(scheme)),
            None => self.address.fmt(f),
        }
    }
}

#[cfg(test)]
mod tests {
    use calamus_fuzz::{Fuzz, peak_bytes_of};

    use super::*;

    #[test]
    fn a_range_stands_for_each_of_its_ports() {
        let listed = "https://a-b:7,https://a-b:8,[::1]:0".parse();
        assert_eq!(Urls::with_ranges("https://a-b:7-8, [::1]:0"), listed);
        for bad in [
            "",
            "unix://a",
            "a:8-7",
            "a:0-1",
            "a:1-",
            "a:1-1001",
            "a:65535-65536",
        ] {
            assert!(Urls::with_ranges(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn a_range_is_refused_before_all_its_addresses_are_made() {
        let range = format!("{}:1-65535", "a".repeat(200));
        let (parsed, peak_bytes) = peak_bytes_of(|| Urls::with_ranges(&range));
        assert_eq!(parsed.unwrap_err(), "it has more than 1000 addresses");
        assert!(peak_bytes < 1 << 20, "{peak_bytes}");
        assert!(Urls::with_ranges("a:1-1000").is_ok());
    }

    #[test]
    fn each_item_has_its_own_scheme() {
        let Urls(urls) = " HTTPS://a:1/, http://[::1]:2,b:3,unixs:///a ,"
            .parse()
            .unwrap();
        let shown: Vec<String> = urls.iter().map(ToString::to_string).collect();
        assert_eq!(
            shown,
            ["https://a:1", "http://[::1]:2", "b:3", "unixs:///a"]
        );
        for bad in ["", " , ", "https://a", "unix://", "a:1,b"] {
            assert!(bad.parse::<Urls>().is_err(), "{bad}");
        }
    }

    #[test]
    fn fuzz_urls() {
        let samples = [" HTTPS://a:1/, http://[::1]:2,b:3", "unixs:///a"];
        let fuzz = Fuzz::new(samples).words(["-9", "unix://", "%2"]);
        fuzz.max_bytes(4096).run_on_text(|text| {
            if let Ok(Urls(urls)) = Urls::with_ranges(text) {
                assert!(urls.len() <= MOST_ADDRESSES);
            }
            let Urls(urls) = text.parse().ok()?;
            for url in urls {
                assert_eq!(url.to_string().parse(), Ok(url));
            }
            Some(())
        });
    }
}
