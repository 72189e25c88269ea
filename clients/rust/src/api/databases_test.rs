//! A client of a named database, against scripted nodes.

use std::time::Duration;

use calamus_kernel::simulated;
use tokio::io::{AsyncReadExt, AsyncWriteExt, copy_bidirectional};
use tokio::net::{TcpListener, TcpStream};

use crate::scripted_test::{Fake, cluster, refuse};
use crate::{Client, ConnectError, Credentials, Options, WatchError, WatchFrom};

async fn connect(address: &str, database: &str, seconds: u64) -> Result<Client, ConnectError> {
    let options = Options {
        deadline: Duration::from_secs(seconds),
        ..Options::default()
    };
    let credentials = Credentials::default().for_database(database);
    Client::connect_as([address], options, credentials).await
}

/// Returns an address at which `node` serves the database `shop`.
async fn as_shop(node: &Fake) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let target = node.address.clone();
    tokio::spawn(async move {
        while let Ok((mut caller, _)) = listener.accept().await {
            let mut node = TcpStream::connect(&target).await.unwrap();
            tokio::spawn(async move {
                let mut line = [0; 6];
                caller.read_exact(&mut line).await?;
                assert_eq!(&line, b"@shop\n");
                caller.write_all(b"@\n").await?;
                copy_bidirectional(&mut caller, &mut node).await
            });
        }
    });
    address
}

#[simulated]
async fn a_node_that_knows_no_databases_gets_no_call() {
    let nodes = cluster(1);
    let address = &nodes[0].address;

    let older = connect(address, "shop", 1).await.unwrap_err();
    assert!(older.to_string().contains("only the default"), "{older}");
    let bad = connect(address, "Shop", 60).await.unwrap_err();
    assert!(bad.is_no_such_database() && !bad.is_refusal());
    let expected = calamus_proto::check_database_name("Shop").unwrap_err();
    assert_eq!(bad.to_string(), expected);
    assert_eq!(nodes[0].script.lock().unwrap().statuses, 0);

    connect(address, "default", 15).await.unwrap();
    assert!(nodes[0].script.lock().unwrap().statuses > 0);
}

#[simulated]
async fn a_dropped_database_and_a_reused_name_end_calls_at_once() {
    let node = Fake::start();
    node.script.lock().unwrap().status.cluster_id = "first".into();
    let client = connect(&as_shop(&node).await, "shop", 15).await.unwrap();
    client.tree("t").put("k", "v").await.unwrap();

    // The second answer is for the thread that steps in when a watch starts late.
    node.answer(vec![refuse(false, "no_such_database", "", false); 2]);
    let ended = client.watch_all(WatchFrom::Now).next().await.unwrap_err();
    assert!(matches!(ended, WatchError::Refused(_)), "{ended}");

    node.script.lock().unwrap().status.cluster_id = "second".into();
    client.discovery().refresh().await;
    let error = client.tree("t").put("k", "v").await.unwrap_err();
    assert!(error.to_string().contains("was dropped"), "{error}");
    assert_eq!(error.failure().reason, "other_cluster");
    assert_eq!((error.failure().attempts, node.txns()), (1, 1));
}
