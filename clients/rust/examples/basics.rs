//! Writes, reads, scans and deletes keys, and handles an error.

use std::error::Error;

use calamus_client::{Client, FailureKind, KeyRange, Options, ReadError};

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let address = std::env::args().nth(1);
    let address = address.ok_or("pass the address of a node, such as 127.0.0.1:7001")?;
    run(&address).await
}

pub async fn run(address: &str) -> Result<(), Box<dyn Error>> {
    let client = Client::connect([address], Options::default()).await?;
    let birds = client.tree("birds");
    for (name, habitat) in [
        ("heron", "marsh"),
        ("swallow", "barn"),
        ("swift", "town"),
        ("wren", "hedge"),
    ] {
        birds.put(name, habitat).await?;
    }

    let wren = birds.get("wren").await?.ok_or("the wren is missing")?;
    println!("wren: {:?}, written by txn {}", wren.value, wren.version);

    let mut entries = birds.scan("a".."t").reverse().limit(2).await?;
    while let Some(entry) = entries.next_entry().await? {
        println!("{:?}: {:?}", entry.key, entry.value);
    }

    // A local read skips the quorum round. Passing a position makes it include that write.
    let deleted = birds.delete("heron").await?;
    assert_eq!(birds.local(deleted.position()).get("heron").await?, None);

    let count = birds.delete_range(KeyRange::prefix("sw")).finish().await?;
    println!("deleted {count} more");

    match client.tree("dragons").get("smaug").await {
        Err(ReadError(failure)) if failure.kind() == FailureKind::NotFound => {
            println!("{}", failure.message)
        }
        other => println!("{:?}", other?),
    }
    Ok(())
}
