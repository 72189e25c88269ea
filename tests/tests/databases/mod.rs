//! Several databases on the nodes of one real cluster.

mod backups;
mod choosing;
mod etcd;
mod expiry;
mod faults;
mod lifecycle;
mod log;
mod moving;
mod offline;
mod replicas;
mod status;
mod zones;

use calamus_client::Client;
use calamus_tests::cluster::{Cluster, Setup};

const BINARY: &str = env!("CARGO_BIN_EXE_calamus-fault");

/// Starts three nodes with these flags of `serve`.
async fn start(flags: &[(&str, &str)]) -> Cluster {
    let mut setup = Setup::new(BINARY);
    for (name, value) in flags {
        setup = setup.flag(name, value);
    }
    Cluster::start(setup).await
}

/// Writes the one key that simple tests use.
async fn put(client: &Client, value: &str) {
    client.tree("t").put("k", value).await.unwrap();
}

/// Reads the key of [`put`].
async fn get(client: &Client) -> String {
    let found = client.tree("t").get("k").await.unwrap();
    String::from_utf8(found.expect("the key exists").value.into()).unwrap()
}
