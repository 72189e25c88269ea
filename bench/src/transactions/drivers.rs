//! Runs the programs in other languages. Each takes its task as JSON, and prints its result as JSON.

use std::process::Command;

use anyhow::{Context, Result};
use serde_json::Value;

use super::options::{TransactionsArgs, WARM_UP};
use crate::etcd::Etcd;
use crate::process::output;

const SCRIPT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/drivers/run");

/// Runs one round. The script first builds the driver if its sources have changed.
pub async fn run(driver: &str, args: &TransactionsArgs, mut task: Value) -> Result<Value> {
    task["warm_up_seconds"] = WARM_UP.as_secs().into();
    task["seconds"] = args.seconds.into();
    let printed = output(Command::new(SCRIPT), &[driver, &task.to_string()]).await?;
    let result = serde_json::from_str(&printed);
    result.with_context(|| format!("the driver {driver} has printed no JSON: {printed}"))
}

/// Reads a whole number from a result.
pub fn number(result: &Value, name: &str) -> Result<u64> {
    let number = result[name].as_u64();
    number.with_context(|| format!("a driver's result has no number `{name}`: {result}"))
}

/// etcd's clients do not look for the leader. With its address, they save a hop as those of Calamus do.
pub async fn leader_address(etcd: &mut Etcd) -> Result<String> {
    let leader = etcd.cluster.leader().await?;
    Ok(etcd.cluster.members[leader].address().to_owned())
}
