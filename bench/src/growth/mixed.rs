//! Puts by 64 clients on three nodes: alone, to one hot key, and beside readers that scan the same
//! tree on the leader.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use calamus_client::{Options, Tree};
use serde_json::json;
use tokio::task::JoinSet;

use super::GrowthArgs;
use crate::backup::memory::Peak;
use crate::calamus::{self, Calamus, TREE};
use crate::cases::Case;
use crate::report::{Figures, Ratios, mib};
use crate::workload::{PUTS, Workload};

/// A slow reader pauses after this many entries, and so reads about 1,000 a second.
const ENTRIES_BETWEEN_PAUSES: u64 = 100;
const PAUSE: Duration = Duration::from_millis(100);

/// What all readers of a row have done.
#[derive(Default)]
struct ScanCounts {
    entries: AtomicU64,
    complete: AtomicU64,
    /// Scans that ended with an error, as when the node expires their snapshot.
    broken: AtomicU64,
}

/// The keys that the writers choose among, and the readers beside them.
struct Mix {
    name: &'static str,
    keys: u64,
    readers: usize,
    pause: Option<Duration>,
}

pub async fn run(args: &GrowthArgs, dir: &Path) -> Result<()> {
    let calamus = Calamus::start(&calamus::binary(args.common.binary.as_deref())?, dir, 3).await?;
    let all = args.entries;
    calamus::fill(&calamus.client, &Workload { keys: all, ..PUTS }).await?;
    let mut case = Case::new("puts", 1).ratios(Ratios::OthersToFirst);
    for (name, keys, readers, pause) in [
        ("alone", all, 0, None),
        ("to a hot key", 1, 0, None),
        ("beside a full scan", all, 1, None),
        ("beside 50 slow readers", all, 50, Some(PAUSE)),
    ] {
        case.add(
            name,
            Mix {
                name,
                keys,
                readers,
                pause,
            },
        );
    }
    let mut first_rate = None;
    let table = case
        .measure(async |mix, _| measure(args, &calamus, mix, &mut first_rate).await)
        .await?;
    if !args.json {
        table.print();
    }
    Ok(())
}

/// The first mix sets `first_rate`, with which each JSON line compares.
async fn measure(
    args: &GrowthArgs,
    calamus: &Calamus,
    mix: &Mix,
    first_rate: &mut Option<f64>,
) -> Result<Figures> {
    let memory = Peak::of(calamus.leader().await?.process_id.try_into()?)?;
    let counts = Arc::new(ScanCounts::default());
    let mut scans = JoinSet::new();
    let began = Instant::now();
    for _ in 0..mix.readers {
        let tree = calamus.cluster.client(Options::default()).await?.tree(TREE);
        scans.spawn(keep_scanning(tree, args.entries, mix.pause, counts.clone()));
    }
    let workload = Workload {
        keys: mix.keys,
        ..PUTS
    };
    let length = Duration::from_secs(args.seconds);
    let measured = workload.run(&calamus.shared(), length, 1).await?;
    if let Some(failed) = scans.try_join_next() {
        failed??;
    }
    if let Err(errors) = measured.ensure_no_errors() {
        eprintln!("puts {}: {errors}", mix.name);
    }

    let rate = measured.operations_a_second();
    let memory = mib(memory.most());
    let p99 = measured.quantile(0.99);
    let longest = measured.quantile(1.0);
    let read = counts.entries.load(Relaxed) as f64 / began.elapsed().as_secs_f64();
    let complete = counts.complete.load(Relaxed);
    let broken = counts.broken.load(Relaxed);
    if args.json {
        let share = rate / *first_rate.get_or_insert(rate);
        let line = json!({
            "workload": format!("puts {}", mix.name), "operations_a_second": rate, "share": share,
            "p99_ms": p99, "max_ms": longest, "errors": measured.errors, "rss_anon_mib": memory,
            "read_a_second": read, "scans": complete, "broken_scans": broken,
        });
        println!("{line}");
    }
    Ok(Figures::from([
        ("op/s", rate),
        ("p99 ms", p99),
        ("max ms", longest),
        ("errors", measured.errors as f64),
        ("the leader's RssAnon, MiB", memory),
        ("entries read a second", read),
        ("complete scans", complete as f64),
        ("broken scans", broken as f64),
    ]))
}

/// Scans the tree again and again. Fails if a scan cannot start, or completes without `expected`
/// entries.
async fn keep_scanning(
    tree: Tree,
    expected: u64,
    pause: Option<Duration>,
    counts: Arc<ScanCounts>,
) -> Result<()> {
    loop {
        let mut scan = tree.scan(..).await?;
        let mut found = 0_u64;
        let outcome = loop {
            match scan.next_entry().await {
                Ok(Some(_)) => found += 1,
                Ok(None) => {
                    ensure!(
                        found == expected,
                        "a scan found {found} of {expected} entries"
                    );
                    break &counts.complete;
                }
                Err(_) => break &counts.broken,
            }
            counts.entries.fetch_add(1, Relaxed);
            if let Some(pause) = pause.filter(|_| found.is_multiple_of(ENTRIES_BETWEEN_PAUSES)) {
                tokio::time::sleep(pause).await;
            }
        };
        outcome.fetch_add(1, Relaxed);
    }
}
