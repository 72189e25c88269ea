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
use crate::report::{mib, print_line};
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

/// Prints a line for each row.
pub async fn run(args: &GrowthArgs, dir: &Path) -> Result<()> {
    let calamus = Calamus::start(&calamus::binary(args.common.binary.as_deref())?, dir, 3).await?;
    let writers = calamus.shared();
    let all = args.entries;
    calamus::fill(&calamus.client, &Workload { keys: all, ..PUTS }).await?;
    let mut alone = None;
    for (name, keys, readers, pause) in [
        ("puts alone", all, 0, None),
        ("puts to a hot key", 1, 0, None),
        ("puts beside a full scan", all, 1, None),
        ("puts beside 50 slow readers", all, 50, Some(PAUSE)),
    ] {
        let memory = Peak::of(calamus.leader().await?.process_id.try_into()?)?;
        let counts = Arc::new(ScanCounts::default());
        let mut scans = JoinSet::new();
        let began = Instant::now();
        for _ in 0..readers {
            let tree = calamus.cluster.client(Options::default()).await?.tree(TREE);
            scans.spawn(keep_scanning(tree, all, pause, counts.clone()));
        }
        let measured = Workload { keys, ..PUTS }
            .run(&writers, Duration::from_secs(args.seconds), 1)
            .await?;
        if let Some(failed) = scans.try_join_next() {
            failed??;
        }
        let rate = measured.operations_a_second();
        let errors = measured.errors;
        let memory = mib(memory.most());
        let share = rate / *alone.get_or_insert(rate);
        let p99 = measured.quantile(0.99);
        let longest = measured.quantile(1.0);
        let read = counts.entries.load(Relaxed) as f64 / began.elapsed().as_secs_f64();
        let complete = counts.complete.load(Relaxed);
        let broken = counts.broken.load(Relaxed);
        let mut text = format!(
            "{name:<27} {rate:>7.0} op/s   x {share:.2}   p99 {p99:>6.2} ms   max {longest:>6.1} \
             ms   leader's RssAnon {memory:.0} MiB"
        );
        if readers > 0 {
            text += &format!(
                "\n  {read:.0} entries read a second, {complete} scans complete, {broken} broken"
            );
        }
        text.extend(
            measured
                .first_error
                .map(|error| format!("\n  {errors} ERRORS, the first: {error}")),
        );
        let value = json!({
            "workload": name, "operations_a_second": rate, "share": share, "p99_ms": p99, "max_ms": longest,
            "errors": errors, "rss_anon_mib": memory, "read_a_second": read, "scans": complete, "broken_scans": broken,
        });
        print_line(args.json, &text, &value);
    }
    Ok(())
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
