//! Moves money between two accounts, unless the first has too little.

use calamus_client::{Client, Options, Transaction, TxnError};

async fn transfer(txn: Transaction, from: &str, to: &str, amount: i64) -> Result<bool, TxnError> {
    if txn.get_int("bank", from).await? < amount {
        return Ok(false);
    }
    txn.add("bank", from, -amount);
    txn.add("bank", to, amount);
    Ok(true)
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let endpoints = std::env::var("CALAMUS_ENDPOINTS").unwrap_or("127.0.0.1:7001".into());
    let client = Client::connect([endpoints], Options::default()).await?;
    client
        .tree("bank")
        .put("ada", 100_i64.to_le_bytes())
        .await?;
    for _ in 0..2 {
        let is_paid = client.run(|txn| transfer(txn, "ada", "bob", 70)).await?;
        println!("paid: {is_paid}");
    }
    Ok(())
}
