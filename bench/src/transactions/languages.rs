//! Puts from one process in Python or Node, compared with that language's usual client for etcd.
//! One program drives both clients. A put that fails ends the case.

use std::path::Path;

use anyhow::{Result, ensure};
use serde_json::json;

use super::drivers;
use super::options::{NODES, Rival, TransactionsArgs};
use crate::calamus::Calamus;
use crate::cases::Case;
use crate::etcd::Etcd;
use crate::report::Figures;
use crate::workload::PUTS;

pub async fn run(
    language: &str,
    args: &TransactionsArgs,
    calamus: &Calamus,
    dir: &Path,
) -> Result<()> {
    let title = format!("{} puts in flight", args.in_flight);
    let mut case = Case::new(title, args.rounds.into());
    case.add("calamus", None);
    if args.vs.contains(&Rival::Etcd) {
        case.add("etcd", Some(Etcd::start(dir, NODES, None).await?));
    }
    case.run(async |etcd, _| {
        let (system, address) = match etcd {
            Some(etcd) => ("etcd", drivers::leader_address(etcd).await?),
            None => ("calamus", calamus.leader().await?.address),
        };
        measure(language, args, system, &address).await
    })
    .await
}

async fn measure(
    language: &str,
    args: &TransactionsArgs,
    system: &str,
    address: &str,
) -> Result<Figures> {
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
    Ok([("puts a second", rate)].into())
}
