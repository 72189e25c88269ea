//! What the node is doing now, for the console and `calamus top`.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use calamus_disk::histogram::Distribution;
use calamus_engine::journal::FrameKind;
use calamus_proto::v1::{
    Acknowledgement, FollowerLag, FrameWay, Latency, Member, NodeActivity, Position,
};
use calamus_replication::node::measures::PeerLag;
use calamus_replication::timings::FrameTrace;

use super::calls::CallResult;
use super::{Monitor, process};

/// Rates reach back to the oldest of this many samples.
const SAMPLES: usize = 3;
const FRAMES_SHOWN: usize = 12;
/// The calls of both APIs that are shown as transactions, and as gets.
const TXN_CALLS: &[&str] = &[
    "/calamus.v1.Kv/Txn",
    "/etcdserverpb.KV/Txn",
    "/etcdserverpb.KV/Put",
    "/etcdserverpb.KV/DeleteRange",
];
const GET_CALLS: &[&str] = &["/calamus.v1.Kv/Get", "/etcdserverpb.KV/Range"];

pub(super) type Samples = VecDeque<Sample>;

/// The counters behind the rates, at one moment.
#[derive(Clone)]
pub(super) struct Sample {
    at: Instant,
    applied_txn: u64,
    failures: u64,
    txns: Distribution,
    gets: Distribution,
    syncs: Distribution,
}

impl Monitor {
    fn sample(&self) -> Sample {
        let mut failures = 0;
        for (_, figures) in self.calls.all().filter(|(call, _)| call.is_data()) {
            let results = figures.results();
            failures +=
                results[CallResult::Failed as usize] + results[CallResult::Limited as usize];
        }
        Sample {
            at: Instant::now(),
            applied_txn: self.node.engine().applied().txn_id.0,
            failures,
            txns: self.times_of(TXN_CALLS),
            gets: self.times_of(GET_CALLS),
            syncs: self.node.engine().status().sync_times,
        }
    }

    /// The times of all calls with these paths.
    fn times_of(&self, paths: &[&str]) -> Distribution {
        let mut all = Distribution::default();
        for (call, figures) in self.calls.all() {
            if !paths.contains(&call.path) {
                continue;
            }
            let times = figures.times.read();
            all.sum += times.sum;
            for (total, count) in all.buckets.iter_mut().zip(times.buckets) {
                *total += count;
            }
        }
        all
    }

    pub(super) fn take_sample(&self) {
        let sample = self.sample();
        let mut samples = self.samples.lock();
        samples.push_front(sample);
        samples.truncate(SAMPLES);
    }

    /// May wait for the disk: call it through [`Self::read`].
    pub fn activity(&self) -> NodeActivity {
        let now = self.sample();
        let oldest = self.samples.lock().back().cloned();
        let then = oldest.unwrap_or_else(|| now.clone());
        let elapsed = (now.at - then.at).max(Duration::from_millis(1));
        let rate = |now_count: u64, then_count| {
            now_count.saturating_sub(then_count) as f64 / elapsed.as_secs_f64()
        };
        let latency = |now: &Distribution, then: &Distribution| {
            let seconds_at = |share| now.since(then).quantile(share).unwrap_or(0.0) / 1e6;
            Some(Latency {
                per_second: rate(now.count(), then.count()),
                p50_seconds: seconds_at(0.5),
                p99_seconds: seconds_at(0.99),
            })
        };

        let members = self.node.members();
        let frames = self.node.recent_frames();
        let shown_frames = &frames[frames.len().saturating_sub(FRAMES_SHOWN)..];
        let followers = if self.node.leads() {
            self.node.peer_lags()
        } else {
            Vec::new()
        };
        NodeActivity {
            name: self.node.engine().identity().name,
            not_ready: self.not_ready.lock().clone().unwrap_or_default(),
            uptime_seconds: self.began.elapsed().as_secs(),
            commits_per_second: rate(now.applied_txn, then.applied_txn),
            txns: latency(&now.txns, &then.txns),
            gets: latency(&now.gets, &then.gets),
            syncs: latency(&now.syncs, &then.syncs),
            failures_per_second: rate(now.failures, then.failures),
            waiting_txns: self.node.merger_stats().queued,
            connections: (self.count_connections)() as u64,
            watchers: self.count_watchers() as u64,
            sessions: self.node.count_sessions().unwrap_or(0),
            memory_bytes: process::memory()[1],
            followers: followers.into_iter().map(follower).collect(),
            long_calls: self.calls.long(),
            frames: shown_frames.iter().map(|one| way(one, &members)).collect(),
            backup: self.runs.now(),
        }
    }
}

fn follower(lag: PeerLag) -> FollowerLag {
    FollowerLag {
        name: lag.name,
        entries: lag.entries,
        bytes: lag.bytes,
        seconds: lag.age.as_secs_f64(),
    }
}

fn way(frame: &FrameTrace, members: &[Member]) -> FrameWay {
    let acknowledged = frame.acknowledged.iter().filter_map(|(peer, after)| {
        let member = members.iter().find(|member| member.raft_id == peer.0)?;
        Some(Acknowledgement {
            name: member.name.clone(),
            seconds: after.as_secs_f64(),
        })
    });
    let kind = match frame.kind {
        FrameKind::Blank => "blank",
        FrameKind::Membership => "membership",
        FrameKind::Record => "record",
    };
    FrameWay {
        position: Some(Position {
            term: frame.log_id.term.0,
            index: frame.log_id.index.0,
        }),
        kind: kind.to_owned(),
        bytes: frame.bytes as u64,
        age_seconds: frame.appended.elapsed().as_secs_f64(),
        synced: frame.synced.map(|after| after.as_secs_f64()),
        acknowledged: acknowledged.collect(),
        applied: frame.applied.map(|after| after.as_secs_f64()),
    }
}
