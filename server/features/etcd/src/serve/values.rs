//! Values as Go's flags write them, and etcd's URLs.

use std::time::Duration;

use calamus_host::config::Endpoint;

use super::table::Kind;

/// Checks a value, and returns it in one form: `true` or `false`, a decimal number, or the
/// nanoseconds of a duration.
pub fn normalise(kind: Kind, text: &str) -> Result<String, &'static str> {
    match kind {
        Kind::Switch => match text {
            "1" | "t" | "T" | "true" | "True" | "TRUE" => Ok("true".to_owned()),
            "0" | "f" | "F" | "false" | "False" | "FALSE" => Ok("false".to_owned()),
            _ => Err("it takes true or false"),
        },
        Kind::Number => number(text)
            .map(|number| number.to_string())
            .ok_or("it takes a whole number"),
        Kind::Duration => duration(text)
            .map(|time| time.as_nanos().to_string())
            .ok_or("it takes a time, such as 5s"),
        Kind::Text | Kind::Obsolete => Ok(text.to_owned()),
    }
}

fn number(text: &str) -> Option<i128> {
    let digits = text
        .strip_prefix(['-', '+'])
        .unwrap_or(text)
        .replace('_', "")
        .to_ascii_lowercase();
    let (radix, digits) = match digits.split_at_checked(2) {
        Some(("0x", rest)) => (16, rest),
        Some(("0b", rest)) => (2, rest),
        Some(("0o", rest)) => (8, rest),
        _ if digits.starts_with('0') => (8, &digits[..]),
        _ => (10, &digits[..]),
    };
    let size = i128::from(u64::from_str_radix(digits, radix).ok()?);
    Some(if text.starts_with('-') { -size } else { size })
}

/// Reads a series of numbers with units, such as `1h30m` or `0.5s`. A negative time counts as none.
pub fn duration(text: &str) -> Option<Duration> {
    let mut rest = text.strip_prefix(['-', '+']).unwrap_or(text);
    if rest == "0" {
        return Some(Duration::ZERO);
    }
    let is_numeric = |c: char| c.is_ascii_digit() || c == '.';
    let mut nanoseconds = 0.0;
    loop {
        let (count, after) = rest.split_at(rest.find(|c| !is_numeric(c))?);
        let (unit, after) = after.split_at(after.find(is_numeric).unwrap_or(after.len()));
        let scale = match unit {
            "ns" => 1.0,
            "us" | "\u{b5}s" | "\u{3bc}s" => 1e3,
            "ms" => 1e6,
            "s" => 1e9,
            "m" => 60e9,
            "h" => 3600e9,
            _ => return None,
        };
        nanoseconds += count.parse::<f64>().ok()? * scale;
        rest = after;
        if rest.is_empty() {
            let total = Duration::from_nanos(nanoseconds.round() as u64);
            return Some(if text.starts_with('-') {
                Duration::ZERO
            } else {
                total
            });
        }
    }
}

/// An http or https URL with a host and a port.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Url {
    pub has_tls: bool,
    pub address: Endpoint,
}

impl Url {
    pub fn parse(text: &str) -> Result<Url, String> {
        let (has_tls, rest) = match text.trim().split_once("://") {
            Some(("http", rest)) => (false, rest),
            Some(("https", rest)) => (true, rest),
            Some(("unix" | "unixs", _)) => {
                return Err("Calamus has no Unix sockets; use a loopback address".to_owned());
            }
            _ => return Err("a URL begins with http:// or https://".to_owned()),
        };
        Ok(Url {
            has_tls,
            address: rest.parse()?,
        })
    }

    /// Reads a list with commas, and drops repetitions.
    pub fn list(text: &str) -> Result<Vec<Url>, String> {
        let mut urls = Vec::new();
        for item in text.split(',').filter(|item| !item.trim().is_empty()) {
            let url = Url::parse(item)?;
            if !urls.contains(&url) {
                urls.push(url);
            }
        }
        if urls.is_empty() {
            Err("it has no URL".to_owned())
        } else {
            Ok(urls)
        }
    }

    /// The URL to listen on. For etcd, `localhost` is the address of IPv4, whatever the resolver
    /// names first.
    pub fn bound(&self) -> Url {
        if self.address.host() == "localhost" {
            self.at_host("127.0.0.1")
        } else {
            self.clone()
        }
    }

    pub fn at_host(&self, host: &str) -> Url {
        let address = format!("{host}:{}", self.address.port())
            .parse()
            .expect("the host and the port are valid");
        Url { address, ..*self }
    }

    pub fn is_wildcard(&self) -> bool {
        matches!(self.address.host(), "0.0.0.0" | "[::]")
    }
}

impl std::fmt::Display for Url {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(
            f,
            "{}://{}",
            if self.has_tls { "https" } else { "http" },
            self.address
        )
    }
}
