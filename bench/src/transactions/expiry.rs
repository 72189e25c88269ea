//! Many keys expire at an even rate and in random order, while other writers put at a fixed rate.
//!
//! The writers never wait for an answer, so a stall counts for every put in it. They also run alone
//! before the keys exist and after they are gone, and the better of the two counts as usual.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, ensure};
use bytes::Bytes;
use calamus_client::{Client, Op, Txn};
use calamus_harness::Wait;
use futures::{StreamExt, TryStreamExt, stream};
use tokio::task::JoinSet;
use tokio::time::{Instant, interval, sleep, sleep_until};

use super::options::{TransactionsArgs, WARM_UP};
use crate::calamus::Calamus;
use crate::process::rss_anon;
use crate::report::{Figures, Ratios, Table, mib};
use crate::workload::{PUTS, Target, WorkloadResult, key, values};

const TREE: &str = "expiring";
const VALUE_BYTES: usize = 32;
const KEYS_PER_TXN: usize = 500;
const TXNS_IN_FLIGHT: usize = 4;
/// So few that the other writers add little to the nodes' memory.
const OTHER_KEYS: u64 = 1000;
const POLL_INTERVAL_MS: u64 = 100;
/// How long after the last key is due the case gives up.
const PATIENCE: Duration = Duration::from_secs(120);

pub async fn run(args: &TransactionsArgs, calamus: &Calamus) -> Result<()> {
    let alone = args.round_length() * 2;
    write_during(calamus, args.rate, sleep(WARM_UP)).await?;
    let (before, ()) = write_during(calamus, args.rate, sleep(alone)).await?;
    let empty_mib = memory_mib(calamus)?;

    let first_due = Instant::now() + Duration::from_secs(args.load_seconds.into());
    let last_due = first_due + Duration::from_secs(args.expiry_seconds.into());
    load(&calamus.client, args.keys, first_due..last_due).await?;
    let loaded_mib = memory_mib(calamus)?;
    sleep_until(first_due).await;

    let expiry = wait_until_gone(calamus, last_due);
    let (during, expired) = write_during(calamus, args.rate, expiry).await?;
    let Expired { late, peak_mib } = expired?;
    let (after, ()) = write_during(calamus, args.rate, sleep(alone)).await?;

    let mut table = Table::new("other puts", Ratios::None);
    for (when, puts) in [("before", &before), ("during", &during), ("after", &after)] {
        table.add(when, puts.latencies());
    }
    table.print();
    let usual_p99 = before.quantile(0.99).min(after.quantile(0.99));
    let figures = Figures::from([
        ("seconds from due to gone", late.as_secs_f64()),
        (
            "other puts' p99 against usual",
            during.quantile(0.99) / usual_p99,
        ),
        ("anonymous MiB of the largest node, empty", empty_mib),
        ("the same after the load", loaded_mib),
        ("the same at the peak of the expiry", peak_mib),
        ("the same at the end", memory_mib(calamus)?),
        ("the peak against after the load", peak_mib / loaded_mib),
    ]);
    figures.print(format!("{} keys expire", args.keys));
    Ok(())
}

/// Writes the keys in order. Each is due at a random time within `due`.
async fn load(client: &Client, keys: u32, due: Range<Instant>) -> Result<()> {
    let began = Instant::now();
    let values = values(VALUE_BYTES);
    let write_from = async |first: u32| {
        let time_left = due.start.saturating_duration_since(Instant::now());
        ensure!(
            time_left.as_millis() > 0,
            "only {first} keys were written before the first was due; raise --load-seconds"
        );
        let mut txn = Txn::new();
        for number in (first..keys).take(KEYS_PER_TXN) {
            let ttl = time_left + (due.end - due.start).mul_f64(rand::random());
            let value = &values[number as usize % values.len()];
            txn = txn.then(Op::put_expiring(TREE, key("", number.into()), value, ttl));
        }
        client.txn(txn).await?;
        Ok(())
    };
    let writes = stream::iter((0..keys).step_by(KEYS_PER_TXN)).map(write_from);
    let results = writes.buffer_unordered(TXNS_IN_FLIGHT);
    results.try_collect::<()>().await?;
    println!("{keys} keys written in {:.1?}", began.elapsed());

    let found = client.tree(TREE).count(..).await?;
    ensure!(
        found == u64::from(keys) || Instant::now() >= due.start,
        "only {found} of {keys} keys exist before the first is due"
    );
    Ok(())
}

struct Expired {
    /// The time from the last key being due to the tree being empty.
    late: Duration,
    peak_mib: f64,
}

async fn wait_until_gone(calamus: &Calamus, last_due: Instant) -> Result<Expired> {
    let limit = last_due - Instant::now() + PATIENCE;
    let wait = Wait::until("all keys have expired").at_most(limit);
    let wait = wait.every_ms(POLL_INTERVAL_MS);
    let mut peak_mib = memory_mib(calamus)?;
    while Instant::now() < last_due || has_keys(&calamus.client).await? {
        wait.pause().await?;
        peak_mib = peak_mib.max(memory_mib(calamus)?);
    }
    let late = last_due.elapsed();
    Ok(Expired { late, peak_mib })
}

async fn has_keys(client: &Client) -> Result<bool> {
    let mut entries = client.tree(TREE).scan(..).limit(1).await?;
    Ok(entries.next_entry().await?.is_some())
}

/// The anonymous memory of the node that has the most.
fn memory_mib(calamus: &Calamus) -> Result<f64> {
    let mut most = 0;
    for node in calamus.cluster.nodes() {
        most = most.max(rss_anon(node.running()?.id())?);
    }
    Ok(mib(most))
}

/// Begins `rate` puts a second until `work` ends. Returns their latencies, and the result of `work`.
async fn write_during<T>(
    calamus: &Calamus,
    rate: u32,
    work: impl Future<Output = T>,
) -> Result<(WorkloadResult, T)> {
    let values = values(PUTS.value_bytes);
    let mut ticks = interval(Duration::from_secs(1) / rate);
    let mut puts = JoinSet::<Result<Duration>>::new();
    let mut latencies = WorkloadResult::new();
    tokio::pin!(work);
    let result = loop {
        tokio::select! {
            result = &mut work => break result,
            Some(latency) = puts.join_next() => latencies.record(latency??),
            _ = ticks.tick() => {
                let value = values[rand::random_range(0..values.len())].clone();
                puts.spawn(timed_put(calamus.shared(), value));
            }
        }
    };
    for latency in puts.join_all().await {
        latencies.record(latency?);
    }
    Ok((latencies, result))
}

async fn timed_put(target: Arc<impl Target>, value: Bytes) -> Result<Duration> {
    let key = key("other-", rand::random_range(0..OTHER_KEYS));
    let sent_at = Instant::now();
    target.put(0, key, value).await?;
    Ok(sent_at.elapsed())
}
