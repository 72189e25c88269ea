//! Puts from one process in Python or Node, compared with that language's usual client for etcd.
//! One program drives both clients. A put that fails ends the case.

use std::path::Path;

use anyhow::{Result, ensure};
use serde_json::json;

use super::drivers;
use super::options::{NODES, Rival, TransactionsArgs};
use crate::calamus::Calamus;
use crate::etcd::Etcd;
use crate::report::{Mark, median};
use crate::workload::PUTS;

pub async fn run(
    language: &str,
    args: &TransactionsArgs,
    calamus: &Calamus,
    dir: &Path,
) -> Result<Vec<Mark>> {
    let mut etcd = None;
    if args.vs.contains(&Rival::Etcd) {
        etcd = Some(Etcd::start(dir, NODES, None).await?);
    }
    let mut ratios = Vec::new();
    for _ in 0..args.rounds {
        let address = calamus.leader().await?.address;
        let ours = puts_a_second(language, args, "calamus", &address).await?;
        if let Some(etcd) = &mut etcd {
            let address = drivers::leader_address(etcd).await?;
            let theirs = puts_a_second(language, args, "etcd", &address).await?;
            ratios.push(ours / theirs);
        }
    }
    if ratios.is_empty() {
        return Ok(Vec::new());
    }
    let what = format!(
        "{language}, {} puts in flight, against etcd",
        args.in_flight
    );
    Ok(vec![Mark::figure(what, median(ratios))])
}

async fn puts_a_second(
    language: &str,
    args: &TransactionsArgs,
    system: &str,
    address: &str,
) -> Result<f64> {
    let task = json!({
        "system": system,
        "address": address,
        "in_flight": args.in_flight,
        "keys": PUTS.keys,
        "value_bytes": PUTS.value_bytes,
    });
    let result = drivers::run(language, args, task).await?;
    let puts = drivers::number(&result, "puts")?;
    ensure!(puts > 0, "{system} has answered no put; raise --seconds");
    let rate = puts as f64 / f64::from(args.seconds);
    println!("{system:<8} {rate:>7.0} puts/s");
    Ok(rate)
}
