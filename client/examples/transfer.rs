//! Moves money between two accounts exactly once, even if the leader fails or other clients write
//! concurrently.

use std::error::Error;

use calamus_client::{Client, Compare, Guard, Op, Options, Txn};

const ACCOUNTS: &str = "accounts";
const AMOUNT: i64 = 40;

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let address = std::env::args().nth(1);
    let address = address.ok_or("pass the address of a node, such as 127.0.0.1:7001")?;
    run(&address).await
}

pub async fn run(address: &str) -> Result<(), Box<dyn Error>> {
    let client = Client::connect([address], Options::default()).await?;
    // An add is not idempotent. In a session, the client can safely retry it after a lost response.
    let session = client.session().await?;
    session
        .txn(Txn::new().then(Op::add(ACCOUNTS, "anna", 100)))
        .await?;

    let done = loop {
        let anna = client
            .tree(ACCOUNTS)
            .get("anna")
            .await?
            .ok_or("anna has no account")?;
        if i64::from_le_bytes(anna.value[..].try_into()?) < AMOUNT {
            return Err("insufficient funds".into());
        }
        // The guard fails if another client has changed the balance since the read.
        let transfer = Txn::new()
            .when(Guard::version(
                ACCOUNTS,
                "anna",
                Compare::Equal,
                anna.version,
            ))
            .then(Op::add(ACCOUNTS, "anna", -AMOUNT))
            .then(Op::add(ACCOUNTS, "ben", AMOUNT));
        let done = session.txn(transfer).await?;
        if done.guards_held {
            break done;
        }
    };
    println!("anna has {:?}, ben has {:?}", done.added(0), done.added(1));
    session.close().await?;
    Ok(())
}
