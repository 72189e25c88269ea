//! Allows each user three calls a minute.

use std::time::Duration;

use calamus_client::{Client, Options, Transaction, TxnError};

async fn admit(txn: Transaction, user: &str) -> Result<bool, TxnError> {
    if txn.get_int("calls", user).await? >= 3 {
        return Ok(false);
    }
    // The first call begins the minute.
    txn.add_expiring("calls", user, 1, Duration::from_secs(60));
    Ok(true)
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let endpoints = std::env::var("CALAMUS_ENDPOINTS").unwrap_or("127.0.0.1:7001".into());
    let client = Client::connect([endpoints], Options::default()).await?;
    for _ in 0..4 {
        println!("allowed: {}", client.run(|txn| admit(txn, "ada")).await?);
    }
    Ok(())
}
