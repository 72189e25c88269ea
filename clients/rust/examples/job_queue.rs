//! A queue for up to 100 workers. The job of a worker that dies is free again after a minute.

use std::time::Duration;

use calamus_client::{Client, KeyValue, Op, Options, Transaction, Txn, TxnError};

async fn claim(txn: Transaction) -> Result<Option<KeyValue>, TxnError> {
    for job in txn.scan("jobs", ..).limit(100).await? {
        if txn.get("claims", &job.key).await?.is_none() {
            txn.put_expiring("claims", &job.key, "", Duration::from_secs(60));
            return Ok(Some(job));
        }
    }
    Ok(None)
}

async fn finish(txn: Transaction, job: &KeyValue) -> Result<(), TxnError> {
    if txn.get("jobs", &job.key).await?.as_ref() == Some(job) {
        txn.delete("jobs", &job.key);
        txn.delete("claims", &job.key);
    }
    Ok(())
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let endpoints = std::env::var("CALAMUS_ENDPOINTS").unwrap_or("127.0.0.1:7001".into());
    let client = Client::connect([endpoints], Options::default()).await?;
    for task in ["wash", "dry"] {
        let enqueue = Op::put_next("jobs", "", task);
        client.txn(Txn::new().then(enqueue)).await?;
    }
    while let Some(job) = client.run(claim).await? {
        println!("{}", String::from_utf8_lossy(&job.value));
        client.run(|txn| finish(txn, &job)).await?;
    }
    Ok(())
}
