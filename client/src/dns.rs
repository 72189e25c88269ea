//! Names that stand for several nodes, as those of headless services and round-robin entries do.
//!
//! A connection to such a name reaches one of them, and that one may stand still. So when no one answers, each address behind a name
//! is asked for itself.

use std::net::SocketAddr;
use std::time::Duration;

use futures::future::join_all;
use tokio::net::lookup_host;
use tokio::time::timeout;

/// How long names may take to be looked up.
const LOOKUP: Duration = Duration::from_secs(1);

/// The addresses behind those of these texts (HOST:PORT) that stand for several machines.
pub(crate) async fn behind(endpoints: &[String]) -> Vec<String> {
    let lookups = endpoints.iter().map(|endpoint| async {
        let found = timeout(LOOKUP, lookup_host(endpoint.as_str())).await;
        found.ok().and_then(Result::ok).map(|found| several(found.collect())).unwrap_or_default()
    });
    join_all(lookups).await.concat()
}

fn several(mut found: Vec<SocketAddr>) -> Vec<String> {
    // `localhost` has two addresses of one machine.
    found.retain(|address| !address.ip().is_loopback());
    found.sort_unstable();
    found.dedup();
    if found.len() < 2 { Vec::new() } else { found.iter().map(ToString::to_string).collect() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn only_names_of_several_machines_count() {
        let parsed = |texts: &[&str]| texts.iter().map(|text| text.parse().unwrap()).collect();
        assert_eq!(several(parsed(&["10.0.0.2:1", "10.0.0.1:1", "10.0.0.2:1"])), ["10.0.0.1:1", "10.0.0.2:1"]);
        assert!(several(parsed(&["10.0.0.1:1"])).is_empty() && several(parsed(&["127.0.0.1:1", "[::1]:1"])).is_empty());
        assert!(behind(&["127.0.0.1:1".to_owned()]).await.is_empty());
    }
}
