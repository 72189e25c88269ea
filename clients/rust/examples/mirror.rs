//! Mirrors a tree in memory: scans it, then watches from the scan's position, so that no change is
//! missed or repeated.

use std::collections::BTreeMap;
use std::error::Error;

use calamus_client::{Change, Client, Options, WatchFrom};

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let address = std::env::args().nth(1);
    let address = address.ok_or("pass the address of a node, such as 127.0.0.1:7001")?;
    run(&address).await
}

pub async fn run(address: &str) -> Result<(), Box<dyn Error>> {
    let client = Client::connect([address], Options::default()).await?;
    let settings = client.tree("settings");
    settings.put("colour", "green").await?;

    let mut mirror = BTreeMap::new();
    let mut entries = settings.scan(..).await?;
    while let Some(entry) = entries.next_entry().await? {
        mirror.insert(entry.key, entry.value);
    }

    // These writes fall between the scan and the start of the watch.
    settings.delete_range("a"..="colour").finish().await?;
    let last = settings
        .put("size", "large")
        .await?
        .position()
        .ok_or("a put always has a position")?;

    // A real mirror would loop indefinitely.
    let mut watch = settings.watch(.., WatchFrom::After(entries.info().position));
    while watch
        .position()
        .is_none_or(|position| position.txn_id < last.txn_id)
    {
        for (_tree, change) in watch.next().await?.changes() {
            match change {
                Change::Put { key, value } => drop(mirror.insert(key, value)),
                Change::Delete { key } => drop(mirror.remove(&key)),
                Change::DeleteRange(range) => mirror.retain(|key, _| !range.contains(key)),
                other => return Err(format!("scan again after {other:?}").into()),
            }
        }
    }
    println!("{mirror:?}");
    assert!(mirror.contains_key("size".as_bytes()) && !mirror.contains_key("colour".as_bytes()));
    Ok(())
}
