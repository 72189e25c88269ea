//! Node addresses: validation, name resolution, and the addresses that discovery has found.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use calamus_disk::ids::RaftId;
use parking_lot::Mutex;

/// Expands `address` (HOST:PORT) if its name resolves to several addresses, as a Kubernetes
/// headless service does. Otherwise returns it unchanged. Connecting to such a name might always
/// reach the same node.
pub async fn resolve_all(address: &str, limit: Duration) -> Vec<String> {
    let found = tokio::time::timeout(limit, tokio::net::lookup_host(address)).await;
    let found: BTreeSet<String> = match found {
        Ok(Ok(found)) => found.map(|socket| socket.to_string()).collect(),
        _ => BTreeSet::new(),
    };
    if found.len() > 1 {
        found.into_iter().collect()
    } else {
        vec![address.to_owned()]
    }
}

/// The maximum number of hints, which is more than any cluster has members.
const MAX_HINTS: usize = 64;

/// The discovered addresses of members, and candidate addresses to probe.
#[derive(Default)]
pub(crate) struct AddressBook {
    /// Addresses that members advertise and respond at, if they differ from the membership.
    pub(crate) found: Mutex<BTreeMap<RaftId, String>>,
    /// Addresses from the operator.
    pub(crate) configured: Vec<String>,
    /// Addresses from other nodes.
    hints: Mutex<BTreeSet<String>>,
}

impl AddressBook {
    pub(crate) fn new(configured: Vec<String>) -> Self {
        Self {
            configured,
            ..Self::default()
        }
    }

    /// The discovered address of a member, if any.
    pub(crate) fn of(&self, id: RaftId) -> Option<String> {
        self.found.lock().get(&id).cloned()
    }

    /// Forgets a discovered address, because the member's entry has changed.
    pub(crate) fn outdated(&self, id: RaftId) {
        self.found.lock().remove(&id);
    }

    pub(crate) fn add_hints(&self, addresses: Vec<String>) {
        let mut hints = self.hints.lock();
        for address in addresses {
            if hints.len() >= MAX_HINTS {
                return;
            }
            if is_address(&address) {
                hints.insert(address);
            }
        }
    }

    /// Forgets the hints, because there is a leader.
    pub(crate) fn settled(&self) {
        self.hints.lock().clear();
    }

    /// Whether any member has a discovered address.
    pub(crate) fn has_found(&self) -> bool {
        !self.found.lock().is_empty()
    }

    pub(crate) fn has_configured(&self) -> bool {
        !self.configured.is_empty()
    }

    pub(crate) fn all(&self) -> BTreeSet<String> {
        let mut all: BTreeSet<String> = self.found.lock().values().cloned().collect();
        all.extend(self.configured.iter().cloned());
        all.extend(self.hints.lock().iter().cloned());
        all
    }
}

/// Whether `text` is a valid HOST:PORT.
pub(crate) fn is_address(text: &str) -> bool {
    check_address(text).is_ok()
}

#[doc(hidden)]
pub fn check_address(address: &str) -> Result<(), String> {
    let wrong = |why: &str| {
        Err(format!(
            "`{}` is not HOST:PORT: {why}; an example: 127.0.0.1:7001",
            address.escape_default()
        ))
    };
    let Some((host, port)) = address.rsplit_once(':') else {
        return wrong("there is no colon");
    };
    if host.is_empty() || address.len() > crate::types::codec::MAX_TEXT_BYTES {
        return wrong("the host is empty, or too long");
    }
    let is_invalid =
        |c: char| matches!(c, '/' | '@' | '?' | '#') || c.is_whitespace() || c.is_control();
    if host.contains(is_invalid) {
        return wrong("the host contains an invalid character");
    }
    let has_brackets = host.starts_with('[') && host.ends_with(']');
    if host.contains(':') && !has_brackets {
        return wrong("an IPv6 address goes in [brackets]");
    }
    match port.parse::<u16>() {
        Ok(port) if port > 0 => Ok(()),
        _ => wrong("the port is not a number from 1 to 65535"),
    }
}

#[cfg(test)]
mod tests {

    use super::*;

    #[tokio::test]
    async fn a_single_address_is_returned_unchanged() {
        for address in ["127.0.0.1:7001", "[::1]:7001", "no port"] {
            assert_eq!(
                resolve_all(address, Duration::from_secs(5)).await,
                [address]
            );
        }
    }

    #[test]
    fn hints_are_bounded_and_forgotten_once_there_is_a_leader() {
        let book = AddressBook::new(vec!["configured:1".to_owned()]);
        book.add_hints(vec!["http://x".to_owned(), "hint:1".to_owned()]);
        assert_eq!(
            book.all(),
            BTreeSet::from(["configured:1".to_owned(), "hint:1".to_owned()])
        );
        book.add_hints((1..1000).map(|port| format!("many:{port}")).collect());
        assert_eq!(book.all().len(), MAX_HINTS + 1);
        book.settled();
        assert_eq!(book.all(), BTreeSet::from(["configured:1".to_owned()]));
    }
}
