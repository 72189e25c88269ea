//! Runs puts beside watchers of everything, and verifies that each watcher receives every put once.
//!
//! Each value begins with a *stamp*: the time at which its put was sent. Writers and watchers count
//! and sum the stamps, and must agree at the end. The watchers run in this process, so their work
//! competes with the nodes for the CPUs.

use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use bytes::Bytes;
use calamus_harness::LIMIT;
use tokio::task::JoinSet;

use crate::workload::{Target, Workload, WorkloadResult};

/// The stamp of the put that tells the watchers to stop.
const LAST_STAMP: u64 = u64::MAX;
/// The key of that put.
pub const LAST_KEY: &str = "last";

/// A system that delivers changes.
pub trait Watchable: Target {
    /// A watcher reads the clock for one in this many puts, because that costs about as much as
    /// receiving one.
    const TIME_EVERY: u64 = 61;

    /// Starts `count` watchers of everything, each with a connection of its own, spread over the
    /// nodes. Returns when all are established. Each passes every value to a copy of `inbox`, until
    /// that is complete.
    async fn watch(
        &self,
        count: usize,
        inbox: &Inbox,
    ) -> anyhow::Result<JoinSet<anyhow::Result<Inbox>>>;
}

/// The number of stamps and their sum.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
struct Tally {
    count: u64,
    sum: u64,
}

impl Tally {
    fn add(&mut self, stamp: u64) {
        *self = Tally {
            count: self.count + 1,
            sum: self.sum.wrapping_add(stamp),
        };
    }
}

/// What one watcher has received.
#[derive(Clone)]
pub struct Inbox {
    began: Instant,
    time_every: u64,
    tally: Tally,
    lags: Vec<Duration>,
    /// Whether the last put has arrived.
    pub complete: bool,
}

impl Inbox {
    pub fn receive(&mut self, value: &[u8]) {
        match value.first_chunk().copied().map_or(0, u64::from_le_bytes) {
            LAST_STAMP => self.complete = true,
            stamp => {
                if self.tally.count.is_multiple_of(self.time_every) {
                    self.lags.push(
                        self.began
                            .elapsed()
                            .saturating_sub(Duration::from_nanos(stamp)),
                    );
                }
                self.tally.add(stamp);
            }
        }
    }
}

/// Stamps the values of puts, in nanoseconds since `began`.
struct Stamping<T> {
    target: Arc<T>,
    began: Instant,
    acknowledged: Mutex<Tally>,
}

impl<T: Target> Target for Stamping<T> {
    async fn put(&self, client: usize, key: Bytes, value: Bytes) -> anyhow::Result<()> {
        let stamp = self.began.elapsed().as_nanos() as u64;
        self.target
            .put(
                client,
                key,
                [&stamp.to_le_bytes(), &value[8..]].concat().into(),
            )
            .await?;
        self.acknowledged
            .lock()
            .expect("the lock is not poisoned")
            .add(stamp);
        Ok(())
    }

    async fn get(&self, client: usize, key: Bytes) -> anyhow::Result<Option<usize>> {
        self.target.get(client, key).await
    }
}

/// How the watchers kept up.
#[derive(Clone, Debug)]
pub struct Delivery {
    /// A sample of the times from sending a put until a watcher has it.
    pub lag: WorkloadResult,
    /// From the writers' end until the slowest watcher had everything.
    pub catch_up: Duration,
}

/// Runs the workload beside `count` watchers. A watcher that fails, or disagrees with the writers,
/// counts as an error.
///
/// The result's time includes the watchers' catching up, so a system gains nothing by leaving them
/// behind.
pub async fn run<T: Watchable>(
    target: &Arc<T>,
    workload: &Workload,
    count: usize,
    length: Duration,
    seed: u64,
) -> anyhow::Result<(WorkloadResult, Delivery)> {
    let began = Instant::now();
    let inbox = Inbox {
        began,
        time_every: T::TIME_EVERY,
        tally: Tally::default(),
        lags: Vec::new(),
        complete: false,
    };
    let mut watchers = target.watch(count, &inbox).await?;
    let writers = Arc::new(Stamping {
        target: target.clone(),
        began,
        acknowledged: Mutex::default(),
    });
    let first_put = Instant::now();
    let mut measured = workload.run(&writers, length, seed).await?;
    let writing = first_put.elapsed();
    let written = *writers
        .acknowledged
        .lock()
        .expect("the lock is not poisoned");

    let mut lag = WorkloadResult::new();
    let verify = async {
        target
            .put(0, LAST_KEY.into(), LAST_STAMP.to_le_bytes().to_vec().into())
            .await?;
        while let Some(inbox) = watchers.join_next().await {
            let Inbox { tally, lags, .. } = inbox??;
            ensure!(
                tally == written,
                "a watcher received {tally:?}, but the writers wrote {written:?}"
            );
            lags.into_iter().for_each(|one| lag.record(one));
        }
        Ok(())
    };
    if let Err(error) = tokio::time::timeout(LIMIT, verify)
        .await
        .context("a watcher has not caught up")
        .flatten()
    {
        measured.record_error(&error);
    }
    let delivering = first_put.elapsed();
    measured.seconds *= delivering.div_duration_f64(writing);
    Ok((
        measured,
        Delivery {
            lag,
            catch_up: delivering - writing,
        },
    ))
}

#[cfg(test)]
mod tests {
    use tokio::sync::broadcast;

    use super::*;
    use crate::workload::PUTS;

    /// Delivers the first put this many times to the second watcher, and everything else once.
    struct Relay(usize, broadcast::Sender<Bytes>);

    impl Target for Relay {
        async fn put(&self, _: usize, _: Bytes, value: Bytes) -> anyhow::Result<()> {
            self.1.send(value)?;
            tokio::time::sleep(Duration::from_millis(1)).await;
            Ok(())
        }
        async fn get(&self, _: usize, _: Bytes) -> anyhow::Result<Option<usize>> {
            Ok(None)
        }
    }

    impl Watchable for Relay {
        async fn watch(
            &self,
            _: usize,
            inbox: &Inbox,
        ) -> anyhow::Result<JoinSet<anyhow::Result<Inbox>>> {
            let watcher = |mut times: usize| {
                let mut inbox = inbox.clone();
                let mut values = self.1.subscribe();
                async move {
                    while !inbox.complete {
                        let value = values.recv().await?;
                        (0..std::mem::replace(&mut times, 1)).for_each(|_| inbox.receive(&value));
                    }
                    Ok(inbox)
                }
            };
            Ok([1, self.0].into_iter().map(watcher).collect())
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_lost_or_repeated_put_is_an_error() {
        for (times, errors) in [(0, 1), (1, 0), (2, 1)] {
            let relay = Arc::new(Relay(times, broadcast::channel(1024).0));
            let (measured, _) = run(&relay, &PUTS, 2, Duration::from_millis(10), 1)
                .await
                .unwrap();
            assert_eq!(measured.errors, errors, "{:?}", measured.first_error);
        }
    }
}
