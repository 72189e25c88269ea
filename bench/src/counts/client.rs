//! The loads, and the process that sends them with the Rust client. It does nothing else, so all its
//! counts are the client's.

use std::path::Path;
use std::process::Stdio;

use anyhow::{Context, Result, ensure};
use calamus_client::{Client, Options, Txn};
use calamus_harness::LIMIT;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::process::{Child, Command};
use tokio::task::JoinSet;

use crate::calamus::TREE;
use crate::workload::{Operation, PUTS, Workload, key, values};

/// The client sends a long series of lone calls by stream. This load shows what a single call costs.
const PUT_WITHOUT_STREAM: Workload = load("lone put, no stream", Operation::Put, 1);

/// Each workload, with the calls of each of its clients.
pub const LOADS: [(Workload, u64); 5] = [
    (load("lone put", Operation::Put, 1), 1000),
    (load("put, 256 by stream", Operation::Put, 256), 80),
    (load("lone get", Operation::Get, 1), 1000),
    (load("get, 256 by stream", Operation::Get, 256), 80),
    (PUT_WITHOUT_STREAM, 1000),
];

const fn load(name: &'static str, operation: Operation, clients: usize) -> Workload {
    Workload {
        name,
        operation,
        clients,
        ..PUTS
    }
}

/// Options of the child process.
#[derive(Clone, Debug, clap::Args)]
pub struct ClientArgs {
    addresses: Vec<String>,
}

/// The running child. Dropping it kills the process.
pub struct ClientProcess(Child);

impl ClientProcess {
    /// Starts `program`, which must be this benchmark, and waits until it has connected.
    pub async fn start(program: &Path, addresses: &[String]) -> Result<Self> {
        let mut command = Command::new(program);
        command
            .arg("counts-client")
            .args(addresses)
            .kill_on_drop(true);
        let mut client = Self(
            command
                .stdin(Stdio::piped())
                .stdout(Stdio::piped())
                .spawn()?,
        );
        client.await_idle().await?;
        Ok(client)
    }

    pub fn id(&self) -> Result<u32> {
        self.0.id().context("the client has ended")
    }

    /// Runs the load with this index in [`LOADS`].
    pub async fn send(&mut self, load: u8) -> Result<()> {
        self.0
            .stdin
            .as_mut()
            .expect("it is piped")
            .write_u8(load)
            .await?;
        self.await_idle().await
    }

    async fn await_idle(&mut self) -> Result<()> {
        let output = self.0.stdout.as_mut().expect("it is piped");
        output.read_u8().await.context("the client has failed")?;
        Ok(())
    }
}

/// The entry point of the child. It prints a line when it is idle, and then reads a load's index.
#[tokio::main(flavor = "current_thread")]
pub async fn run_client(args: ClientArgs) -> Result<()> {
    let options = Options {
        deadline: LIMIT,
        ..Options::default()
    };
    let client = Client::connect(args.addresses, options).await?;
    let values = values(PUTS.value_bytes);
    println!();
    while let Ok(index) = tokio::io::stdin().read_u8().await {
        let (workload, calls) = LOADS[usize::from(index)];
        let client = if workload.name == PUT_WITHOUT_STREAM.name {
            client.without_streams()
        } else {
            client.clone()
        };
        let mut tasks = JoinSet::new();
        for _ in 0..workload.clients {
            let client = client.clone();
            let values = values.clone();
            tasks.spawn(async move {
                let prefix = PUTS.prefix();
                for _ in 0..calls {
                    let key = key(&prefix, rand::random_range(0..workload.keys));
                    if workload.operation == Operation::Get {
                        ensure!(client.get(TREE, key).await?.is_some(), "a key is missing");
                    } else {
                        let value = values[rand::random_range(0..values.len())].clone();
                        client.txn(Txn::new().put(TREE, key, value)).await?;
                    }
                }
                Ok(())
            });
        }
        tasks.join_all().await.into_iter().collect::<Result<()>>()?;
        println!();
    }
    Ok(())
}
