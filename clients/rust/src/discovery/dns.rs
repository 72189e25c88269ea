//! Resolves host names that cover several nodes, such as headless services and round-robin DNS
//! entries.
//!
//! A connection to such a name reaches only one node, which may hang. So when no node responds, the
//! client tries each address.

use std::net::SocketAddr;
use std::time::Duration;

use futures::future::join_all;
use tokio::net::lookup_host;
use tokio::time::timeout;

const LOOKUP_TIMEOUT: Duration = Duration::from_secs(1);

/// Returns the addresses of those endpoints (HOST:PORT) that resolve to several machines.
pub(crate) async fn expand(endpoints: &[String]) -> Vec<String> {
    let lookups = endpoints.iter().map(|endpoint| async {
        let found = timeout(LOOKUP_TIMEOUT, lookup_host(endpoint.as_str())).await;
        match found {
            Ok(Ok(addresses)) => several(addresses.collect()),
            _ => Vec::new(),
        }
    });
    join_all(lookups).await.concat()
}

fn several(mut found: Vec<SocketAddr>) -> Vec<String> {
    // `localhost` has two addresses of one machine.
    found.retain(|address| !address.ip().is_loopback());
    found.sort_unstable();
    found.dedup();
    if found.len() < 2 {
        Vec::new()
    } else {
        found.iter().map(ToString::to_string).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn only_names_of_several_machines_count() {
        let parsed = |texts: &[&str]| texts.iter().map(|text| text.parse().unwrap()).collect();
        assert_eq!(
            several(parsed(&["10.0.0.2:1", "10.0.0.1:1", "10.0.0.2:1"])),
            ["10.0.0.1:1", "10.0.0.2:1"]
        );
        assert!(
            several(parsed(&["10.0.0.1:1"])).is_empty()
                && several(parsed(&["127.0.0.1:1", "[::1]:1"])).is_empty()
        );
        assert!(expand(&["127.0.0.1:1".to_owned()]).await.is_empty());
    }
}
