//! How long the command `calamus put` takes if its leader has just been lost. It is a new process
//! with the addresses of all nodes, and knows nothing else of the cluster.

use std::path::Path;
use std::time::Instant;

use anyhow::{Context, Result, ensure};
use calamus_harness::LIMIT;
use tokio::process::Command;

use super::fault::Fault;
use super::nodes::Nodes;
use super::options::DatabasesArgs;
use crate::cases::Case;

const NAMED: &str = "shop";

pub async fn run(
    args: &DatabasesArgs,
    binary: &Path,
    nodes: &mut Nodes,
    fault: Fault,
) -> Result<()> {
    let names = [NAMED.to_owned()];
    nodes.create(NAMED).await?;
    for database in [None, Some(NAMED)] {
        let label = database.unwrap_or("default");
        let mut put = Command::new(binary);
        put.args(["put", "tree", "key", "value", "--endpoints"]);
        put.arg(nodes.cluster.addresses().join(","));
        put.args(database.map(|name| format!("--database={name}")));
        repeat_until_success(&mut put).await?;

        let mut case = Case::new(format!("the leader is {}", fault.participle()), args.rounds);
        case.add(label, database);
        case.run(async |database, _| {
            let leaders = nodes.settled_leaders().await?;
            let victim = match database {
                Some(_) => leaders.0[0].context("the database has no leader")?,
                None => nodes.cluster.leader().await?,
            };
            let began = Instant::now();
            fault.begin(&mut nodes.cluster, victim).await?;
            repeat_until_success(&mut put).await?;
            let seconds = began.elapsed().as_secs_f64();
            fault.end(nodes, victim, &names).await?;
            Ok([("seconds of a put", seconds)].into())
        })
        .await?;
    }
    nodes.compare_digests(&names).await
}

/// Prints each failure. A put that reaches a cut-off leader ends with an unknown outcome.
async fn repeat_until_success(command: &mut Command) -> Result<()> {
    let began = Instant::now();
    loop {
        let output = command.output().await.context("cannot run the command")?;
        if output.status.success() {
            return Ok(());
        }
        let why = String::from_utf8_lossy(&output.stderr);
        ensure!(began.elapsed() < LIMIT, "no put succeeds: {why}");
        println!("a put has failed, and is repeated: {}", why.trim());
    }
}
