//! Names that lead to several nodes, as a headless service of Kubernetes has.

use std::collections::BTreeSet;
use std::time::Duration;

/// Where to ask for the nodes behind `address`, HOST:PORT: that itself, or, if its name leads to several places, each of them. A
/// connection to such a name goes to any one, and perhaps always to the same.
pub async fn places_behind(address: &str, limit: Duration) -> Vec<String> {
    let found = tokio::time::timeout(limit, tokio::net::lookup_host(address)).await;
    let found: BTreeSet<String> =
        found.ok().and_then(Result::ok).into_iter().flatten().map(|place| place.to_string()).collect();
    if found.len() > 1 { found.into_iter().collect() } else { vec![address.to_owned()] }
}

#[cfg(test)]
mod tests {

    use super::*;

    #[tokio::test]
    async fn an_address_with_one_place_stays_as_it_was_written() {
        for address in ["127.0.0.1:7001", "[::1]:7001", "no port"] {
            assert_eq!(places_behind(address, Duration::from_secs(5)).await, [address]);
        }
    }
}
