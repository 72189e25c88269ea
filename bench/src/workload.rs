//! The load generator. All systems share it, so that their results are comparable.
//!
//! Clients are closed loops: each sends its next request after the previous response. A warm-up
//! with the same load precedes each measurement.

use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use hdrhistogram::Histogram;
use rand::rngs::SmallRng;
use rand::{Rng, RngExt, SeedableRng};
use tokio::time::Instant;

use crate::report::Figures;

/// Enough distinct values that a page or frame holds few duplicates.
const DISTINCT_VALUES: usize = 64;

/// A system under test. `client` selects the connection.
pub trait Target: Send + Sync + 'static {
    fn put(
        &self,
        client: usize,
        key: Bytes,
        value: Bytes,
    ) -> impl Future<Output = anyhow::Result<()>> + Send;
    /// One transaction that puts distinct keys.
    fn put_many(
        &self,
        _client: usize,
        _puts: Vec<(Bytes, Bytes)>,
    ) -> impl Future<Output = anyhow::Result<()>> + Send {
        async { anyhow::bail!("this target takes only single puts") }
    }
    /// A linearizable read. Returns the value's length, or `None` if the key is missing.
    fn get(
        &self,
        client: usize,
        key: Bytes,
    ) -> impl Future<Output = anyhow::Result<Option<usize>>> + Send;
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Operation {
    Put,
    /// A transaction of this many puts. It counts as one operation.
    PutMany(u64),
    Get,
}

/// The parameters of a workload.
#[derive(Clone, Copy, Debug)]
pub struct Workload {
    pub name: &'static str,
    pub operation: Operation,
    pub value_bytes: usize,
    pub clients: usize,
    /// The number of keys, which clients pick uniformly.
    pub keys: u64,
}

/// The workload that the others vary.
pub const PUTS: Workload = Workload {
    name: "put 256 B, 64 clients",
    operation: Operation::Put,
    value_bytes: 256,
    clients: 64,
    keys: 100_000,
};

/// The latencies and errors of a workload.
#[derive(Clone, Debug)]
pub struct WorkloadResult {
    /// Microseconds.
    pub latency: Histogram<u64>,
    pub seconds: f64,
    /// Successful operations, including those outside the measured window.
    pub answered: u64,
    pub errors: u64,
    pub first_error: Option<String>,
}

impl WorkloadResult {
    pub fn new() -> WorkloadResult {
        let latency = Histogram::new(3).expect("three digits are allowed");
        WorkloadResult {
            latency,
            seconds: 0.0,
            answered: 0,
            errors: 0,
            first_error: None,
        }
    }

    pub fn record(&mut self, latency: Duration) {
        self.latency
            .record(latency.as_micros() as u64)
            .expect("the histogram grows as needed");
    }

    pub fn record_error(&mut self, error: &anyhow::Error) {
        self.errors += 1;
        self.first_error.get_or_insert_with(|| format!("{error:#}"));
    }

    pub fn ensure_no_errors(&self) -> anyhow::Result<()> {
        self.first_error.as_ref().map_or(Ok(()), |first| {
            anyhow::bail!("{} errors, the first: {first}", self.errors)
        })
    }

    pub fn add(&mut self, other: &WorkloadResult) {
        self.latency
            .add(&other.latency)
            .expect("the histograms are compatible");
        self.seconds += other.seconds;
        self.answered += other.answered;
        self.errors += other.errors;
        self.first_error = self
            .first_error
            .take()
            .or_else(|| other.first_error.clone());
    }

    pub fn operations_a_second(&self) -> f64 {
        self.latency.len() as f64 / self.seconds
    }

    /// In milliseconds, or NaN without any operation.
    pub fn p99(&self) -> f64 {
        if self.latency.is_empty() {
            f64::NAN
        } else {
            self.quantile(0.99)
        }
    }

    pub fn latencies(&self) -> Figures {
        Figures::from([
            ("p50 ms", self.quantile(0.5)),
            ("p99 ms", self.quantile(0.99)),
            ("max ms", self.quantile(1.0)),
        ])
    }

    /// Milliseconds.
    pub fn quantile(&self, quantile: f64) -> f64 {
        self.latency.value_at_quantile(quantile) as f64 / 1000.0
    }
}

impl Workload {
    /// Each operation and value size has its own key prefix, so puts never overwrite the keys that
    /// gets read.
    pub fn prefix(&self) -> String {
        let kind = if self.operation == Operation::Get {
            "read"
        } else {
            "put"
        };
        format!("{kind}-{}-", self.value_bytes)
    }

    /// Writes every key that will be read.
    pub async fn prepare<T: Target>(&self, target: &Arc<T>) -> anyhow::Result<()> {
        if self.operation != Operation::Get {
            return Ok(());
        }
        let values = values(self.value_bytes);
        let mut tasks = tokio::task::JoinSet::new();
        for client in 0..self.clients {
            let target = target.clone();
            let workload = *self;
            let values = values.clone();
            tasks.spawn(async move {
                for number in (client as u64..workload.keys).step_by(workload.clients) {
                    let value = values[number as usize % values.len()].clone();
                    target
                        .put(client, key(&workload.prefix(), number), value)
                        .await?;
                }
                anyhow::Ok(())
            });
        }
        while let Some(done) = tasks.join_next().await {
            done??;
        }
        Ok(())
    }

    /// Warms up, then measures for `length`.
    pub async fn run<T: Target>(
        &self,
        target: &Arc<T>,
        length: Duration,
        seed: u64,
    ) -> anyhow::Result<WorkloadResult> {
        // A rival can take a second to answer many puts. A window that opens before its first
        // answers would understate it.
        let puts_each = if let Operation::PutMany(count) = self.operation {
            count
        } else {
            1
        };
        let is_heavy = self.clients as u64 * puts_each >= 500;
        let shortest = if is_heavy {
            Duration::from_secs(2)
        } else {
            Duration::from_millis(200).min(length / 2)
        };
        let warm_up = (length / 5).clamp(shortest, Duration::from_secs(2));
        let begin = Instant::now() + warm_up;
        let end = begin + length;
        let values = values(self.value_bytes);
        let mut tasks = tokio::task::JoinSet::new();
        for client in 0..self.clients {
            let rng = SmallRng::seed_from_u64(seed ^ (client as u64) << 32);
            tasks.spawn(one_client(
                *self,
                target.clone(),
                client,
                values.clone(),
                rng,
                begin,
                end,
            ));
        }
        let mut all = WorkloadResult::new();
        while let Some(measured) = tasks.join_next().await {
            all.add(&measured?);
        }
        all.seconds = length.as_secs_f64();
        Ok(all)
    }
}

async fn one_client<T: Target>(
    workload: Workload,
    target: Arc<T>,
    client: usize,
    values: Arc<Vec<Bytes>>,
    mut rng: SmallRng,
    begin: Instant,
    end: Instant,
) -> WorkloadResult {
    let mut measured = WorkloadResult::new();
    let prefix = workload.prefix();
    let any_key = |rng: &mut SmallRng| key(&prefix, rng.random_range(0..workload.keys));
    let any_value = |rng: &mut SmallRng| values[rng.random_range(0..values.len())].clone();
    loop {
        let sent = Instant::now();
        if sent >= end {
            return measured;
        }
        let result = match workload.operation {
            Operation::Put => {
                target
                    .put(client, any_key(&mut rng), any_value(&mut rng))
                    .await
            }
            Operation::PutMany(count) => {
                // The numbers differ modulo `count`, because etcd rejects a transaction that
                // repeats a key.
                let put = |nth| {
                    (
                        key(
                            &prefix,
                            rng.random_range(0..workload.keys / count) * count + nth,
                        ),
                        any_value(&mut rng),
                    )
                };
                target.put_many(client, (0..count).map(put).collect()).await
            }
            Operation::Get => match target.get(client, any_key(&mut rng)).await {
                Ok(Some(length)) if length == workload.value_bytes => Ok(()),
                Ok(found) => Err(anyhow::anyhow!("a value of {found:?} bytes was read")),
                Err(error) => Err(error),
            },
        };
        let answered = Instant::now();
        measured.answered += u64::from(result.is_ok());
        match result {
            // Count every response within the window, even if its request started earlier.
            Ok(()) if answered >= begin && answered < end => measured.record(answered - sent),
            Ok(()) => {}
            Err(error) => {
                measured.record_error(&error);
                // Avoid a busy loop when the system rejects requests.
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
        }
    }
}

/// The prefix and ten digits. `format!` would take CPU time from the nodes.
pub fn key(prefix: &str, mut number: u64) -> Bytes {
    let mut digits = [b'0'; 10];
    for digit in digits.iter_mut().rev() {
        *digit += (number % 10) as u8;
        number /= 10;
    }
    [prefix.as_bytes(), &digits].concat().into()
}

/// Generates incompressible values.
pub fn values(length: usize) -> Arc<Vec<Bytes>> {
    let mut rng = SmallRng::seed_from_u64(length as u64);
    let one = |_| {
        let mut value = vec![0; length];
        rng.fill_bytes(&mut value);
        value.into()
    };
    Arc::new((0..DISTINCT_VALUES).map(one).collect())
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::HashMap;
    use std::sync::Mutex;

    #[derive(Default)]
    struct Map {
        map: Mutex<HashMap<Bytes, Bytes>>,
        fail: bool,
    }

    impl Target for Map {
        async fn put(&self, _: usize, key: Bytes, value: Bytes) -> anyhow::Result<()> {
            anyhow::ensure!(!self.fail, "refused");
            tokio::time::sleep(Duration::from_millis(1)).await;
            self.map.lock().unwrap().insert(key, value);
            Ok(())
        }
        async fn get(&self, _: usize, key: Bytes) -> anyhow::Result<Option<usize>> {
            tokio::time::sleep(Duration::from_millis(1)).await;
            Ok(self.map.lock().unwrap().get(&key).map(Bytes::len))
        }
    }

    #[tokio::test(start_paused = true)]
    async fn operations_are_counted_and_their_latency_is_right() {
        let target = Arc::new(Map::default());
        let workload = Workload {
            name: "",
            operation: Operation::Put,
            value_bytes: 10,
            clients: 4,
            keys: 50,
        };
        let measured = workload
            .run(&target, Duration::from_millis(300), 1)
            .await
            .unwrap();
        let most = 4 * 300;
        assert!(
            (10..=most).contains(&measured.latency.len()),
            "{}",
            measured.latency.len()
        );
        assert!(measured.quantile(0.5) >= 1.0 && measured.errors == 0);
        assert!(
            target
                .map
                .lock()
                .unwrap()
                .values()
                .all(|value| value.len() == 10)
        );
    }

    #[tokio::test(start_paused = true)]
    async fn reads_find_prepared_keys_and_errors_are_counted() {
        let target = Arc::new(Map::default());
        let workload = Workload {
            name: "",
            operation: Operation::Get,
            value_bytes: 10,
            clients: 3,
            keys: 50,
        };
        let measured = workload
            .run(&target, Duration::from_millis(50), 1)
            .await
            .unwrap();
        assert!(
            measured.errors > 0 && measured.latency.is_empty(),
            "no keys exist yet"
        );
        workload.prepare(&target).await.unwrap();
        assert_eq!(target.map.lock().unwrap().len(), 50);
        let measured = workload
            .run(&target, Duration::from_millis(50), 1)
            .await
            .unwrap();
        assert!(measured.errors == 0 && !measured.latency.is_empty());
        let broken = Arc::new(Map {
            fail: true,
            ..Map::default()
        });
        let puts = Workload {
            operation: Operation::Put,
            ..workload
        };
        let measured = puts
            .run(&broken, Duration::from_millis(50), 1)
            .await
            .unwrap();
        assert!(measured.errors > 0 && measured.first_error.unwrap().contains("refused"));
    }
}
