//! A planned switch to the stand-by site and back, while clients write.

use std::cell::Cell;
use std::collections::BTreeSet;
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use bytes::Bytes;
use calamus_client::site::Site;
use calamus_client::{Client, Credentials, Options, Txn};
use calamus_harness::compare::data_file;
use calamus_harness::{LIMIT, Node};
use calamus_proto::v1::Consistency;
use futures::TryStreamExt;
use futures::future::try_join_all;
use tokio::time::sleep;

use super::fleet::{Fleet, wait_for_txn};
use super::named::Named;
use super::{ReplicasArgs, Setup};
use crate::calamus::{TREE, fill};
use crate::report::Figures;
use crate::workload::{PUTS, Workload, key, values};

/// A value nearly fills a page, so the data file is about as large as the data.
const PRELOADED_VALUE_BYTES: usize = 8000;
/// The first seeding of the stand-by nodes may be as slow as this.
const LEAST_MIB_A_SECOND: u64 = 10;
/// The tree of the puts during the switches.
const WRITTEN: &str = "written";
const WRITERS: usize = 4;
const WRITER_PAUSE: Duration = Duration::from_millis(4);
/// With this pause, a hundred databases do not overload a small machine.
const NAMED_WRITER_PAUSE: Duration = Duration::from_secs(2);
/// The writers run for this long before, between and after the switches.
const CALM: Duration = Duration::from_secs(2);

/// What one writer has seen.
#[derive(Default)]
struct Writes {
    acknowledged: Vec<Bytes>,
    longest: Duration,
}

pub async fn run(args: &ReplicasArgs, setup: &Setup) -> Result<()> {
    let preload = Workload {
        value_bytes: PRELOADED_VALUE_BYTES,
        keys: (args.data_mib << 20) / PRELOADED_VALUE_BYTES as u64,
        ..PUTS
    };
    let mut fleet = Fleet::start(setup, args.site_nodes).await?;
    fill(&fleet.calamus.client, &preload).await?;
    fleet.patience += Duration::from_secs(args.data_mib / LEAST_MIB_A_SECOND);
    fleet.resize(args.site_nodes, &["--standby"]).await?;
    let mut databases = Vec::new();
    for number in 0..args.databases {
        databases.push(Named::create(&fleet, &format!("db{number}")).await?);
    }
    catch_up(&fleet, &databases).await?;
    let before = generations(&fleet)?;

    let tree = fleet.calamus.client.tree(TREE);
    let preloaded = tree.count(..).await?;
    println!("{preloaded} keys are preloaded");
    let (writes, named_writes) = switch_under_load(&fleet, &databases).await?;
    let lost = count_lost(&fleet, &writes).await?;
    ensure!(lost == 0, "{lost} acknowledged puts are lost");
    ensure!(
        tree.count(..).await? == preloaded,
        "preloaded keys are lost"
    );
    let seeded = generations(&fleet)?.difference(&before).count();
    let mut figures = Figures::from([
        ("seeded nodes", seeded as f64),
        ("seconds of the longest write", longest_seconds(&writes)),
    ]);
    if !databases.is_empty() {
        catch_up(&fleet, &databases).await?;
        verify_named(&databases, &named_writes).await?;
        // A database may have stopped just after its writer's last put.
        let pause = longest_seconds(&named_writes) + NAMED_WRITER_PAUSE.as_secs_f64();
        figures.add("most seconds between two puts of a named database", pause);
    }
    println!("no put is lost");
    figures.print(format!("switch and back at {} MiB", args.data_mib));
    Ok(())
}

async fn catch_up(fleet: &Fleet, databases: &[Named]) -> Result<()> {
    for database in databases {
        database.catch_up(fleet).await?;
    }
    Ok(())
}

fn longest_seconds(writes: &[Writes]) -> f64 {
    let longest = writes.iter().map(|writer| writer.longest).max();
    longest.unwrap_or_default().as_secs_f64()
}

async fn verify_named(databases: &[Named], writes: &[Writes]) -> Result<()> {
    let mut lost = 0;
    for (database, writer) in databases.iter().zip(writes) {
        let entries = database.client.tree(WRITTEN).scan(..).await?;
        let found: BTreeSet<Bytes> = entries.map_ok(|entry| entry.key).try_collect().await?;
        let acknowledged = writer.acknowledged.iter();
        lost += acknowledged.filter(|key| !found.contains(*key)).count();
    }
    ensure!(
        lost == 0,
        "{lost} acknowledged puts of named databases are lost"
    );
    Ok(())
}

/// The path and inode of each node's data file. A seeding starts a new generation, with a new file.
fn generations(fleet: &Fleet) -> Result<BTreeSet<(PathBuf, u64)>> {
    let identify = |node: &Node| {
        let file = data_file(node.directory())?;
        let inode = file.metadata()?.ino();
        Ok((file, inode))
    };
    fleet.nodes().map(identify).collect()
}

/// Returns the writes to `default`, and those to each named database.
/// The writers' client is given only the first site, and has to follow by itself.
async fn switch_under_load(
    fleet: &Fleet,
    databases: &[Named],
) -> Result<(Vec<Writes>, Vec<Writes>)> {
    let client = fleet.calamus.cluster.client(Options::default()).await?;
    let has_ended = Cell::new(false);
    // The more named databases there are, the less of the machine is left for `default`.
    let pause = WRITER_PAUSE * (1 + databases.len() as u32 / 4);
    let writers = (0..WRITERS).map(|writer| write(&client, writer, pause, &has_ended));
    let named_writers = (0..databases.len()).map(async |number| {
        sleep(NAMED_WRITER_PAUSE * number as u32 / databases.len() as u32).await;
        write(&databases[number].client, 0, NAMED_WRITER_PAUSE, &has_ended).await
    });
    let switches = async {
        for site in [&fleet.replicas, fleet.members()] {
            sleep(CALM).await;
            switch_to(site).await?;
        }
        sleep(CALM).await;
        has_ended.set(true);
        Ok(())
    };
    let (writes, named_writes, ()) =
        tokio::try_join!(try_join_all(writers), try_join_all(named_writers), switches)?;
    Ok((writes, named_writes))
}

async fn switch_to(nodes: &[Node]) -> Result<()> {
    let addresses = nodes.iter().map(|node| node.address().to_owned()).collect();
    let site = Site::new(addresses, Credentials::default(), LIMIT);
    let began = Instant::now();
    let tell = |step: &str| println!("{:>6.2} s  {step}", began.elapsed().as_secs_f64());
    site.switch(&tell)
        .await
        .map_err(|error| nodes[0].error(error))?;
    tell("the switch is complete");
    Ok(())
}

/// The time of a put includes the client's retries.
async fn write(
    client: &Client,
    writer: usize,
    pause: Duration,
    has_ended: &Cell<bool>,
) -> Result<Writes> {
    let prefix = format!("{writer}/");
    let values = values(PUTS.value_bytes);
    let mut writes = Writes::default();
    while !has_ended.get() {
        let number = writes.acknowledged.len();
        let key = key(&prefix, number as u64);
        let value = values[number % values.len()].clone();
        let txn = Txn::new().put(WRITTEN, key.clone(), value);
        let began = Instant::now();
        client.txn(txn.idempotent().deadline(LIMIT)).await?;
        writes.longest = writes.longest.max(began.elapsed());
        writes.acknowledged.push(key);
        sleep(pause).await;
    }
    Ok(writes)
}

/// Counts the acknowledged puts that any node of either site lacks.
async fn count_lost(fleet: &Fleet, writes: &[Writes]) -> Result<usize> {
    let acknowledged = || writes.iter().flat_map(|writer| &writer.acknowledged);
    println!("{} puts were acknowledged", acknowledged().count());
    let txn_id = fleet.commit().await?;
    let mut lost = BTreeSet::new();
    for node in fleet.nodes() {
        wait_for_txn(node, txn_id, fleet.patience).await?;
        let entries = node.scan(WRITTEN, Consistency::Local).await?;
        let found: BTreeSet<_> = entries.into_iter().map(|entry| entry.key).collect();
        lost.extend(acknowledged().filter(|key| !found.contains(*key)));
    }
    Ok(lost.len())
}
