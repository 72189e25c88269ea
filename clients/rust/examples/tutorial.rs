//! A queue of payments, each of which is made exactly once, even if the leader is killed.
//! docs/guide/tutorial.md explains this program, and quotes all of it.

use std::error::Error;
use std::process::ExitCode;
use std::time::Duration;

use calamus_client::{Client, Compare, Guard, KeyValue, Op, Options, Session, Txn, WatchFrom};
use tokio::time::{sleep, timeout};

const QUEUE: &str = "payments";
const BALANCES: &str = "balances";

#[tokio::main]
async fn main() -> ExitCode {
    if let Err(error) = run().await {
        eprintln!("error: {error}");
        return ExitCode::FAILURE;
    }
    ExitCode::SUCCESS
}

async fn run() -> Result<(), Box<dyn Error>> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let words: Vec<&str> = arguments.iter().map(String::as_str).collect();
    match words[..] {
        ["submit", payee, count] => submit(payee, count.parse()?).await,
        ["work"] => work().await,
        ["report"] => report().await,
        _ => Err("the commands are `submit PAYEE COUNT`, `work` and `report`".into()),
    }
}

const DEV_ENDPOINTS: &str = "127.0.0.1:7001,127.0.0.1:7002,127.0.0.1:7003";

/// Connects to the cluster, and creates the trees if they are missing.
async fn connect() -> Result<Client, Box<dyn Error>> {
    let endpoints = std::env::var("CALAMUS_ENDPOINTS").unwrap_or(DEV_ENDPOINTS.to_owned());
    let client = Client::connect([endpoints], Options::default()).await?;

    let create_trees = Txn::new()
        .then(Op::create_tree(QUEUE))
        .then(Op::create_tree(BALANCES))
        .idempotent();
    client.txn(create_trees).await?;
    Ok(client)
}

/// Prints the length of the queue, and every balance.
async fn report() -> Result<(), Box<dyn Error>> {
    let client = connect().await?;
    let waiting = client.tree(QUEUE).count(..).await?;
    println!("{waiting} payments are waiting");

    let mut entries = client.tree(BALANCES).scan(..).await?;
    while let Some(entry) = entries.next_entry().await? {
        let payee = String::from_utf8_lossy(&entry.key);
        let coins = i64::from_le_bytes(entry.value[..].try_into()?);
        println!("{payee} has {coins} coins");
    }
    Ok(())
}

/// Appends `count` payments of one coin to the queue.
async fn submit(payee: &str, count: u32) -> Result<(), Box<dyn Error>> {
    let client = connect().await?;
    let session = client.session().await?;
    for _ in 0..count {
        let append = Txn::new().then(Op::put_next(QUEUE, "payment/", payee));
        session.txn(append).await?;
    }
    session.close().await?;
    println!("submitted {count} payments to {payee}");
    Ok(())
}

/// Makes a payment, and returns whether this call made it.
async fn pay(session: &Session, payment: &KeyValue) -> Result<bool, Box<dyn Error>> {
    let still_waiting = Guard::version(QUEUE, &payment.key, Compare::Equal, payment.version);
    let txn = Txn::new()
        .when(still_waiting)
        .then(Op::delete(QUEUE, &payment.key))
        .then(Op::add(BALANCES, &payment.value, 1));
    let done = session.txn(txn).await?;
    Ok(done.guards_held)
}

const IDLE_LIMIT: Duration = Duration::from_secs(2);

/// Returns the oldest payment, or `None` if the queue stays empty for `IDLE_LIMIT`.
async fn next_payment(client: &Client) -> Result<Option<KeyValue>, Box<dyn Error>> {
    let queue = client.tree(QUEUE);
    loop {
        let mut entries = queue.scan(..).limit(1).await?;
        if let Some(payment) = entries.next_entry().await? {
            return Ok(Some(payment));
        }

        let mut watch = queue.watch(.., WatchFrom::After(entries.info().position));
        match timeout(IDLE_LIMIT, watch.next()).await {
            Ok(Ok(_change)) => {}
            Ok(Err(error)) => return Err(error.into()),
            Err(_elapsed) => return Ok(None),
        }
    }
}

/// Makes payments until the queue stays empty.
async fn work() -> Result<(), Box<dyn Error>> {
    let client = connect().await?;
    let session = client.session().await?;
    let mut made = 0;
    let mut missed = 0;
    while let Some(payment) = next_payment(&client).await? {
        // A real worker would check the payment here.
        sleep(Duration::from_millis(10)).await;
        if pay(&session, &payment).await? {
            made += 1;
        } else {
            missed += 1;
        }
    }
    session.close().await?;
    println!("made {made} payments, and was too late for {missed}");
    Ok(())
}
