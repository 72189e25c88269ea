//! Runs the `kill-leader` scenario against etcd, for comparison.
//!
//! The writers match the clients of a drill in number, rate, attempt timeout and backoff. After a
//! failed attempt a writer switches to the next member. Every write has its own key, so a retry is
//! harmless. The result is the same too: the longest time without an acknowledged write after each
//! kill.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use calamus_harness::etcd::{Etcd, wire};
use calamus_harness::{LIMIT, Node, Result};
use tokio::task::JoinSet;
use tonic::transport::Channel;

use crate::scenario::{QUIET, STEADY};
use crate::timeline::{CallKind, Ending, Gap, MarkKind, Timeline, gaps};

// The same values as for the clients of a drill.
const ATTEMPT_TIMEOUT: Duration = Duration::from_millis(500);
const FIRST_BACKOFF: Duration = Duration::from_millis(10);
const MAX_BACKOFF: Duration = Duration::from_millis(500);

/// Kills the leader of a temporary etcd cluster `rounds` times, while `writers` clients send a
/// total of `rate` writes per second. Returns the write gaps.
///
/// # Errors
/// If etcd is not installed or does not recover.
pub async fn kill_leaders(
    rounds: u32,
    writers: usize,
    rate: u32,
    within: Option<&Path>,
) -> Result<Gap> {
    let mut etcd = Etcd::start(within, 3, Vec::new()).await?;
    let timeline = Arc::new(Timeline::default());
    let stop = Arc::new(AtomicBool::new(false));
    let next = Arc::new(AtomicU64::new(0));
    let pace = Duration::from_secs(1) * u32::try_from(writers).expect("there are few writers")
        / rate.max(1);
    let mut running = JoinSet::new();
    for writer in 0..writers {
        let writer = Writer {
            channels: etcd.members.iter().map(Node::channel).collect(),
            at: writer,
            timeline: Arc::clone(&timeline),
            stop: Arc::clone(&stop),
            next: Arc::clone(&next),
        };
        running.spawn(writer.run(pace));
    }
    tokio::time::sleep(QUIET).await;
    for _ in 0..rounds {
        let leader = etcd.leader().await?;
        let since = timeline.mark(
            MarkKind::Fault,
            format!("kill -9 {}, the leader", etcd.members[leader].name()),
        );
        etcd.members[leader].kill();
        timeline.wait_for_write(since, LIMIT).await?;
        etcd.restart(leader)?;
        etcd.redundant().await?;
        timeline.wait_for_write(timeline.now_us(), LIMIT).await?;
        timeline.mark(MarkKind::Whole, "all members have caught up");
        tokio::time::sleep(STEADY).await;
    }
    stop.store(true, Ordering::Relaxed);
    running.join_all().await;
    Ok(gaps(&timeline.recorded(), CallKind::Write))
}

struct Writer {
    channels: Vec<Channel>,
    /// Selects the member to send to.
    at: usize,
    timeline: Arc<Timeline>,
    stop: Arc<AtomicBool>,
    next: Arc<AtomicU64>,
}

impl Writer {
    async fn run(mut self, pace: Duration) {
        while !self.stop.load(Ordering::Relaxed) {
            let began = tokio::time::Instant::now();
            let key = Bytes::from(format!("{:012}", self.next.fetch_add(1, Ordering::Relaxed)));
            self.write(key).await;
            tokio::time::sleep_until(began + pace).await;
        }
    }

    async fn write(&mut self, key: Bytes) {
        let began_us = self.timeline.now_us();
        let mut pause = FIRST_BACKOFF;
        loop {
            let channel = self.channels[self.at % self.channels.len()].clone();
            let put = wire::put(channel, key.clone(), key.clone());
            if let Ok(Ok(())) = tokio::time::timeout(ATTEMPT_TIMEOUT, put).await {
                self.timeline
                    .answered(CallKind::Write, Ending::Done, began_us);
                return;
            }
            if self.stop.load(Ordering::Relaxed) {
                self.timeline
                    .answered(CallKind::Write, Ending::Unknown, began_us);
                return;
            }
            self.at += 1;
            tokio::time::sleep(pause).await;
            pause = (2 * pause).min(MAX_BACKOFF);
        }
    }
}
