//! Threads that commit during another operation.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Instant;

use anyhow::Result;
use hdrhistogram::Histogram;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use super::data::{Data, TREE};
use crate::report::Figures;

/// The combined results of all writers.
pub struct WriterStats {
    pub seconds: f64,
    /// Commit latency in nanoseconds.
    pub latency: Histogram<u64>,
}

impl WriterStats {
    pub fn a_second(&self) -> f64 {
        self.latency.len() as f64 / self.seconds
    }

    fn micros(&self, quantile: f64) -> f64 {
        self.latency.value_at_quantile(quantile) as f64 / 1000.0
    }

    pub fn figures(&self) -> Figures {
        Figures::from([
            ("commits a second", self.a_second()),
            ("seconds", self.seconds),
            ("p50 us", self.micros(0.5)),
            ("p99 us", self.micros(0.99)),
        ])
    }
}

/// Runs writers until `work` finishes. Each commit overwrites one uniformly chosen entry.
pub fn run_during(
    data: &Data,
    threads: usize,
    work: impl FnOnce() -> Result<()>,
) -> Result<WriterStats> {
    let ended = AtomicBool::new(false);
    let mut latency = Histogram::new(3)?;
    let began = Instant::now();
    let seconds = std::thread::scope(|scope| -> Result<f64> {
        let ended = &ended;
        let writers: Vec<_> = (0..threads as u64)
            .map(|thread| scope.spawn(move || write_until(ended, data, thread)))
            .collect();
        let worked = work();
        let seconds = began.elapsed().as_secs_f64();
        ended.store(true, Ordering::Release);
        for writer in writers {
            latency.add(writer.join().expect("a writer does not panic")?)?;
        }
        worked.map(|()| seconds)
    })?;
    Ok(WriterStats { seconds, latency })
}

fn write_until(ended: &AtomicBool, data: &Data, thread: u64) -> Result<Histogram<u64>> {
    let mut random = SmallRng::seed_from_u64(thread);
    let mut latency = Histogram::new(3)?;
    while !ended.load(Ordering::Acquire) {
        let key = random.random_range(0..data.entries).to_be_bytes();
        let value = data.value(&mut random);
        let sent = Instant::now();
        data.database.write(|txn| txn.put(TREE, &key, value))?;
        latency.record(sent.elapsed().as_nanos() as u64)?;
    }
    Ok(latency)
}
