//! Puts at a fixed rate, and readers that wait for them. Both systems run this same code.
//!
//! Each put has a new key. After its acknowledgement, one reader repeats a local read until it
//! finds the key. The writers never wait for the readers, so a stall counts for every put in it.

use std::time::Duration;

use anyhow::{Result, ensure};
use bytes::Bytes;
use calamus_harness::{LIMIT, in_time};
use calamus_proto::v1::{Consistency, GetRequest};
use futures::future::try_join_all;
use tokio::sync::mpsc::{UnboundedReceiver, unbounded_channel};
use tokio::time::{Instant, sleep_until};
use tonic::transport::Channel;

use crate::calamus::{get_request, kv};
use crate::postgres::Backend;
use crate::workload::{PUTS, Target, WorkloadResult, key, values};

pub const WRITERS: usize = 16;
/// More would let the readers take much processor time from the replicas.
const SAMPLES_A_SECOND: u32 = 100;
/// Between two reads, a reader pauses for a tenth of its wait so far, but at least for this long.
const SHORTEST_PAUSE: Duration = Duration::from_micros(100);

/// A connection to one replica.
pub enum Reader {
    Calamus(Channel),
    Postgres(Backend),
}

/// An acknowledged put.
pub struct Put {
    number: u32,
    key: Bytes,
    sent_at: Instant,
    acknowledged_at: Instant,
}

/// The times until the puts of a round were visible.
pub struct Lag {
    pub puts_a_second: f64,
    pub from_commit: WorkloadResult,
    /// It includes the commit, so a late acknowledgement does not improve it.
    pub from_request: WorkloadResult,
}

impl Reader {
    async fn sees(&mut self, key: &Bytes) -> Result<bool> {
        match self {
            Reader::Calamus(channel) => {
                let request = GetRequest {
                    consistency: Consistency::Local.into(),
                    ..get_request(key.clone())
                };
                let answer = in_time(kv(channel.clone()).get(request)).await?;
                Ok(answer.into_inner().entry.is_some())
            }
            Reader::Postgres(backend) => {
                backend.execute("get", &[key]);
                Ok(backend.commit().await?.is_some())
            }
        }
    }

    /// Returns each put with the time at which this reader found it.
    async fn watch(&mut self, mut puts: UnboundedReceiver<Put>) -> Result<Vec<(Put, Instant)>> {
        let mut seen = Vec::new();
        while let Some(put) = puts.recv().await {
            while !self.sees(&put.key).await? {
                let waited = put.acknowledged_at.elapsed();
                ensure!(waited < LIMIT, "a put is not visible after {waited:.0?}");
                let pause = SHORTEST_PAUSE.max(waited / 10);
                // The runtime's timer would round this up to a millisecond.
                tokio::task::spawn_blocking(move || std::thread::sleep(pause)).await?;
            }
            seen.push((put, Instant::now()));
        }
        Ok(seen)
    }
}

#[derive(Clone, Copy)]
pub struct Load {
    pub puts_a_second: u32,
    pub length: Duration,
}

impl Load {
    /// Passes each put to `acknowledged`, and returns their number. A slow system gets fewer.
    pub async fn write(self, target: &impl Target, acknowledged: impl Fn(Put)) -> Result<u32> {
        let prefix = format!("{:08x}", rand::random::<u32>());
        let values = values(PUTS.value_bytes);
        let began = Instant::now();
        let writer = async |client: usize| {
            let mut count = 0;
            for number in (client as u32..).step_by(WRITERS) {
                let due = Duration::from_secs(number.into()) / self.puts_a_second;
                if due.max(began.elapsed()) >= self.length {
                    break;
                }
                sleep_until(began + due).await;
                let key = key(&prefix, number.into());
                let value = values[number as usize % values.len()].clone();
                let sent_at = Instant::now();
                target.put(client, key.clone(), value).await?;
                acknowledged(Put {
                    number,
                    key,
                    sent_at,
                    acknowledged_at: Instant::now(),
                });
                count += 1;
            }
            anyhow::Ok(count)
        };
        let counts = try_join_all((0..WRITERS).map(writer)).await?;
        Ok(counts.iter().sum())
    }

    /// Warms up for a second, and then measures one round.
    pub async fn lag(self, target: &impl Target, readers: &mut [Reader]) -> Result<Lag> {
        let warm_up = Load {
            length: Duration::from_secs(1),
            ..self
        };
        warm_up.measure(target, readers).await?;
        self.measure(target, readers).await
    }

    /// The readers take the sampled puts in turn.
    async fn measure(self, target: &impl Target, readers: &mut [Reader]) -> Result<Lag> {
        let mut queues = Vec::new();
        let mut watches = Vec::new();
        for reader in readers {
            let (queue, puts) = unbounded_channel();
            queues.push(queue);
            watches.push(reader.watch(puts));
        }
        let stride = self.puts_a_second.div_ceil(SAMPLES_A_SECOND);
        let sample = move |put: Put| {
            if put.number.is_multiple_of(stride) {
                let turn = (put.number / stride) as usize % queues.len();
                // A reader that has failed reports its own error.
                let _ = queues[turn].send(put);
            }
        };
        let (count, seen) = tokio::try_join!(self.write(target, sample), try_join_all(watches))?;
        let mut lag = Lag {
            puts_a_second: f64::from(count) / self.length.as_secs_f64(),
            from_commit: WorkloadResult::new(),
            from_request: WorkloadResult::new(),
        };
        for (put, seen_at) in seen.into_iter().flatten() {
            lag.from_commit.record(seen_at - put.acknowledged_at);
            lag.from_request.record(seen_at - put.sent_at);
        }
        Ok(lag)
    }
}
