//! Puts of flights with indexes, and an online build. A put replaces a document, so it removes one
//! entry from each index and adds another.

use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use calamus_client::{Index, IndexDefinition, IndexQuery};
use calamus_harness::process::processor_time;

use super::data::{FLIGHTS, Flight, Lines};
use super::documents::{Documents, Store, start_postgres};
use super::load::{ENDLESS, Load, WARM_UP, take_turn};
use super::options::{LayersArgs, Rival};
use crate::calamus::{Calamus, require_space};
use crate::cases::Case;
use crate::report::Figures;
use crate::scrape::journal_bytes;

const TREE: &str = "flights";
const PUT_DOCUMENTS: u64 = 100_000;
const BUILD_DOCUMENTS: u64 = 1_000_000;
/// A generous estimate of the disk space of a flight and its entries.
const FLIGHT_DISK_BYTES: u64 = 700;
const BUILD_LIMIT: Duration = Duration::from_secs(3600);

/// The fields of a [`Flight`].
pub const MAIN_INDEX: &[&str] = &["dest", "dep_delay"];
const FURTHER_INDEXES: [&[&str]; 2] = [&["tailnum"], &["carrier", "flight"]];
const POSTGRES_INDEX: &str =
    "CREATE INDEX ON documents ((value->>'dest'), ((value->>'dep_delay')::int))";

pub async fn puts(args: &LayersArgs, calamus: &Calamus, dir: &Path) -> Result<()> {
    let flights = fill_flights(args, calamus, PUT_DOCUMENTS).await?;
    let index = create_index(calamus, MAIN_INDEX).await?;
    let plain = flights.on(Store::Calamus(calamus.client.clone(), "plain"));
    plain.fill_all(args).await?;
    let mut case = Case::new("puts", args.rounds);
    case.add("calamus", Arc::new(flights.clone()));
    case.add("no index", Arc::new(plain));
    if args.vs.contains(&Rival::Postgres) {
        let postgres = start_postgres(args, dir, "jsonb", POSTGRES_INDEX).await?;
        let table = flights.on(Store::Postgres(postgres));
        table.fill_all(args).await?;
        case.add("postgres", Arc::new(table));
    }
    case.run_and_check(
        async |documents, _| Ok(take_turn(documents, args).await?.0),
        async |documents| documents.verify_count().await,
    )
    .await?;
    verify(&index, flights.count).await
}

pub async fn follower(args: &LayersArgs, calamus: &Calamus, _: &Path) -> Result<()> {
    let flights = Arc::new(fill_flights(args, calamus, PUT_DOCUMENTS).await?);
    let index = create_index(calamus, MAIN_INDEX).await?;
    for fields in FURTHER_INDEXES {
        create_index(calamus, fields).await?;
    }
    let pids = pids_from_leader(calamus).await?;
    let mut load = Load::start(&flights, args.clients, ENDLESS);
    load.rate_for(WARM_UP).await?;
    let mut case = Case::new("puts with three indexes", args.rounds);
    case.add("calamus", ());
    case.run(async |(), _| {
        let before: Vec<_> = pids.iter().map(|&pid| processor_time(pid)).collect();
        let rate = load.rate_for(args.round_length()).await?;
        let puts = rate * args.round_length().as_secs_f64();
        let mut micros = Vec::new();
        for (&pid, before) in pids.iter().zip(before) {
            let used = processor_time(pid)? - before?;
            micros.push(used.as_micros() as f64 / puts);
        }
        let leader = micros[0];
        let follower = micros[1].max(micros[2]);
        Ok(Figures::from([
            ("puts a second", rate),
            ("us for each, on the leader", leader),
            ("the same on the busier follower", follower),
            ("the follower against the leader", follower / leader),
        ]))
    })
    .await?;
    load.stop().await?;
    verify(&index, flights.count).await
}

pub async fn build(args: &LayersArgs, calamus: &Calamus, _: &Path) -> Result<()> {
    let flights = Arc::new(fill_flights(args, calamus, BUILD_DOCUMENTS).await?);
    let mut writers = Load::start(&flights, args.clients, ENDLESS);
    writers.rate_for(WARM_UP).await?;
    let node = &calamus.cluster.nodes()[0];
    let journal_at_start = journal_bytes(node).await?;
    let before = writers.rate_for(args.round_length()).await?;
    let journal_before = journal_bytes(node).await?;
    let put_bytes =
        (journal_before - journal_at_start) / (before * args.round_length().as_secs_f64());

    let began = Instant::now();
    let during = writers
        .rate_during(create_index(calamus, MAIN_INDEX))
        .await?;
    let seconds = began.elapsed().as_secs_f64();
    let online_bytes = journal_bytes(node).await? - journal_before - during * seconds * put_bytes;
    let after = writers.rate_for(args.round_length()).await?;
    writers.stop().await?;

    verify(&index_on(calamus, MAIN_INDEX), flights.count).await?;

    // That count includes the entries that the writers changed. A second build has no writers.
    let journal_before = journal_bytes(node).await?;
    let began = Instant::now();
    let second = calamus.client.tree(TREE).index("second");
    define(&second, MAIN_INDEX).await?;
    let quiet_seconds = began.elapsed().as_secs_f64();
    let quiet_bytes = journal_bytes(node).await? - journal_before;
    verify(&second, flights.count).await?;
    let entries = flights.count as f64;
    let figures = Figures::from([
        ("seconds", seconds),
        ("puts a second before it", before),
        ("puts a second during it", during),
        ("puts a second after it", after),
        ("during against before", during / before),
        (
            "bytes of journal an entry, beyond the writers' documents",
            online_bytes / entries,
        ),
        ("seconds without writers", quiet_seconds),
        (
            "bytes of journal an entry without writers",
            quiet_bytes / entries,
        ),
    ]);
    figures.print("the build");
    Ok(())
}

/// Stores `count` flights, times the scale.
pub async fn fill_flights(args: &LayersArgs, calamus: &Calamus, count: u64) -> Result<Documents> {
    let flights = Documents {
        store: Store::Calamus(calamus.client.clone(), TREE),
        lines: Lines::read(args, FLIGHTS)?,
        count: args.scaled(count),
    };
    require_space(calamus.cluster.home(), 3, flights.count * FLIGHT_DISK_BYTES)?;
    let began = Instant::now();
    flights.fill_all(args).await?;
    println!(
        "stored {} flights in {:.1?}",
        flights.count,
        began.elapsed()
    );
    Ok(flights)
}

fn index_on(calamus: &Calamus, fields: &[&str]) -> Index {
    calamus.client.tree(TREE).index(fields.join("_"))
}

/// Creates an index on the tree of flights, and waits until it is ready.
pub async fn create_index(calamus: &Calamus, fields: &[&str]) -> Result<Index> {
    let index = index_on(calamus, fields);
    define(&index, fields).await?;
    Ok(index)
}

async fn define(index: &Index, fields: &[&str]) -> Result<()> {
    let mut definition = IndexDefinition::new();
    for &field in fields {
        definition = definition.field(field);
    }
    index.create_with_upgrade(definition).await?;
    index.wait_until_ready(BUILD_LIMIT).await?;
    Ok(())
}

/// The ids of the nodes' processes. The leader comes first.
pub async fn pids_from_leader(calamus: &Calamus) -> Result<Vec<u32>> {
    let leader = calamus.leader().await?.name;
    let mut nodes = calamus.cluster.members();
    nodes.sort_by_key(|node| node.name() != leader);
    nodes.iter().map(|node| Ok(node.running()?.id())).collect()
}

/// The main index must return each document once, in the order of its present fields.
async fn verify(index: &Index, documents: u64) -> Result<()> {
    let mut found = 0;
    let mut previous = None;
    let mut next_query = Some(IndexQuery::new());
    while let Some(query) = next_query {
        let page = index.query_page(query).await?;
        for entry in page.entries {
            let flight: Flight = serde_json::from_slice(&entry.value)?;
            let position = Some((flight, entry.key));
            ensure!(
                previous < position,
                "the index has {position:?} after {previous:?}"
            );
            previous = position;
            found += 1;
        }
        next_query = page.next_page.map(|next| IndexQuery::new().page(next));
    }
    ensure!(
        found == documents,
        "the index has {found} documents, not {documents}"
    );
    Ok(())
}
