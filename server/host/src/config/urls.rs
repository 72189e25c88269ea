//! Lists of addresses whose items may say whether they have TLS.

use std::fmt;
use std::str::FromStr;

use super::Endpoint;

/// Whether an address has TLS.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scheme {
    Http,
    Https,
}

impl Scheme {
    pub fn as_str(self) -> &'static str {
        match self {
            Scheme::Http => "http",
            Scheme::Https => "https",
        }
    }
}

/// HOST:PORT, with or without `http://` or `https://` before it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Url {
    pub scheme: Option<Scheme>,
    pub address: Endpoint,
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
        let mut items = Vec::new();
        for item in text.split(',').filter(|item| !item.trim().is_empty()) {
            items.extend(expand(item)?);
            if items.len() > MOST_ADDRESSES {
                return Err(format!("it has more than {MOST_ADDRESSES} addresses"));
            }
        }
        items.join(",").parse()
    }
}

/// Each address costs a descriptor.
const MOST_ADDRESSES: usize = 1000;

/// The addresses of a range, or else the item itself.
fn expand(item: &str) -> Result<Vec<String>, String> {
    let (host, ports) = item.rsplit_once(':').unwrap_or_default();
    let Some((from, to)) = ports.trim().trim_end_matches('/').split_once('-') else {
        return Ok(vec![item.to_owned()]);
    };
    match (from.parse::<u16>(), to.parse::<u16>()) {
        (Ok(from), Ok(to)) if (1..=to).contains(&from) => {
            Ok((from..=to).map(|port| format!("{host}:{port}")).collect())
        }
        _ => Err(format!(
            "{item:?} has neither a port nor a range of ports; an example: 10.0.0.1:2400-2449"
        )),
    }
}

impl FromStr for Url {
    type Err = String;

    fn from_str(text: &str) -> Result<Url, String> {
        let text = text.trim_start_matches(|c: char| {
            c.is_whitespace() || matches!(c, '"' | '\'' | '\u{feff}')
        });
        let (scheme, address) = match text.split_once("://") {
            Some((scheme, rest)) if scheme.eq_ignore_ascii_case("http") => {
                (Some(Scheme::Http), rest)
            }
            Some((scheme, rest)) if scheme.eq_ignore_ascii_case("https") => {
                (Some(Scheme::Https), rest)
            }
            _ => (None, text),
        };
        Ok(Url {
            scheme,
            address: address.parse()?,
        })
    }
}

impl FromStr for Urls {
    type Err = String;

    fn from_str(text: &str) -> Result<Urls, String> {
        let items = text.split(',').filter(|item| !item.trim().is_empty());
        let urls: Vec<Url> = items.map(str::parse).collect::<Result<_, _>>()?;
        if urls.is_empty() {
            return Err(
                "it has no HOST:PORT; an example: https://10.0.0.1:2379,http://127.0.0.1:2379"
                    .to_owned(),
            );
        }
        Ok(Urls(urls))
    }
}

impl fmt::Display for Url {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.scheme {
            Some(scheme) => write!(f, "{}://{}", scheme.as_str(), self.address),
            None => self.address.fmt(f),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_range_stands_for_each_of_its_ports() {
        let listed = "https://a-b:7,https://a-b:8,[::1]:0".parse();
        assert_eq!(Urls::with_ranges("https://a-b:7-8, [::1]:0"), listed);
        for bad in ["", "a:8-7", "a:0-1", "a:1-", "a:1-1001", "a:65535-65536"] {
            assert!(Urls::with_ranges(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn each_item_has_its_own_scheme() {
        let Urls(urls) = " HTTPS://a:1/, http://[::1]:2,b:3,".parse().unwrap();
        let shown: Vec<String> = urls.iter().map(ToString::to_string).collect();
        assert_eq!(shown, ["https://a:1", "http://[::1]:2", "b:3"]);
        for bad in ["", " , ", "https://a", "unix://a:1", "a:1,b"] {
            assert!(bad.parse::<Urls>().is_err(), "{bad}");
        }
    }
}
