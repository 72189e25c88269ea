//! The load on etcd.
//!
//! A writer begins its writes at a fixed rate, on all members in turn, and does not wait for the
//! earlier ones. So a gap is only the time in which etcd cannot commit, and no client's timeout or
//! backoff adds to it. That favours etcd: the gap of Calamus includes the time that its client
//! needs to find the new leader.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use calamus_harness::Node;
use calamus_harness::etcd::wire;
use tokio::task::JoinSet;
use tokio::time::{Instant, MissedTickBehavior, interval_at, timeout};
use tonic::transport::Channel;

use crate::timeline::{CallKind, Ending, Timeline};

/// Limits the writes that pile up during a fault. It is much longer than a slow write takes.
const WRITE_TIMEOUT: Duration = Duration::from_secs(3);
/// Each writer cycles through this many keys.
const KEYS: usize = 1_000;

/// Running writers. Dropping them ends their writes.
pub(super) struct Writers {
    _running: JoinSet<()>,
}

impl Writers {
    /// Starts `count` writers, which begin `rate` writes per second in total.
    pub(super) fn start(
        members: &[Node],
        count: usize,
        rate: u32,
        timeline: &Arc<Timeline>,
    ) -> Writers {
        let count = u32::try_from(count).expect("there are few writers");
        let step = Duration::from_secs(1) / rate.max(1);
        let mut running = JoinSet::new();
        for number in 0..count {
            let writer = Writer {
                number: number as usize,
                channels: members.iter().map(Node::channel).collect(),
                timeline: Arc::clone(timeline),
            };
            running.spawn(writer.run(Instant::now() + step * number, step * count));
        }
        Writers { _running: running }
    }
}

struct Writer {
    number: usize,
    channels: Vec<Channel>,
    timeline: Arc<Timeline>,
}

impl Writer {
    async fn run(self, first: Instant, pace: Duration) {
        let mut turns = interval_at(first, pace);
        turns.set_missed_tick_behavior(MissedTickBehavior::Skip);
        let mut writes = JoinSet::new();
        for turn in self.number..=usize::MAX {
            turns.tick().await;
            while writes.try_join_next().is_some() {}
            let channel = self.channels[turn % self.channels.len()].clone();
            let key = Bytes::from(format!("{:06}{:06}", self.number, turn % KEYS));
            writes.spawn(write(channel, key, Arc::clone(&self.timeline)));
        }
    }
}

async fn write(channel: Channel, key: Bytes, timeline: Arc<Timeline>) {
    let began_us = timeline.now_us();
    let put = wire::put(channel, key.clone(), key);
    let ending = match timeout(WRITE_TIMEOUT, put).await {
        Ok(Ok(())) => Ending::Done,
        _ => Ending::Unknown,
    };
    timeline.answered(CallKind::Write, ending, began_us);
}
