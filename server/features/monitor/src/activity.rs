//! What the node is doing now, for the console and `calamus top`.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use calamus_disk::histogram::Distribution;
use calamus_engine::journal::FrameKind;
use calamus_engine::replica::EngineStatus;
use calamus_engine::tree::page::PAGE_BYTES;
use calamus_host::access::calls::Traffic;
use calamus_host::database::{Database, Report};
use calamus_host::metrics::calls::CallResult;
use calamus_host::metrics::process;
use calamus_proto::v1::{
    Acknowledgement, DatabaseLoad, FollowerLag, FrameWay, HistoryPoint, HistorySpan, Latency,
    Member, NodeActivity, Position,
};
use calamus_replication::node::measures::PeerLag;
use calamus_replication::timings::FrameTrace;
use parking_lot::Mutex;

use crate::history::changes::{Changes, State};
use crate::history::figures::Figures;
use crate::sample::{LoadCounts, Sample};

/// Rates reach back to the oldest of this many samples.
const SAMPLES: usize = 3;
const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);
const FRAMES_SHOWN: usize = 12;

/// The last samples, and the history of the earlier ones.
#[derive(Clone, Default)]
pub struct Samples(Arc<Mutex<Kept>>);

#[derive(Default)]
struct Kept {
    /// The newest first.
    recent: VecDeque<Sample>,
    history: Figures,
}

fn sample(database: &Database, engine: &EngineStatus) -> Sample {
    let mut failures = 0;
    let merger = database.node.merger_stats();
    let mut load = LoadCounts {
        writes: merger.committed,
        written_bytes: merger.record_bytes,
        sent_bytes: database.calls.data_sent_bytes.load(Relaxed),
        ..LoadCounts::default()
    };
    for (call, figures) in database.calls.all().filter(|(call, _)| call.is_data()) {
        let results = figures.results();
        let limited = results[CallResult::Limited as usize];
        failures += results[CallResult::Failed as usize] + limited;
        load.refusals += results[CallResult::Denied as usize] + limited;
        if call.is_read {
            load.reads += results[CallResult::Ok as usize];
        }
    }
    Sample {
        at: Instant::now(),
        applied_txn: database.node.engine().applied().txn_id.0,
        generation: engine.generation.0,
        failures,
        load,
        txns: times_of(database, Traffic::Txns),
        gets: times_of(database, Traffic::Gets),
        syncs: engine.sync_times,
        data_bytes: engine.page_count * PAGE_BYTES as u64,
        free_disk_bytes: engine.space.free_bytes,
    }
}

/// The times of all calls that count for this rate.
fn times_of(database: &Database, traffic: Traffic) -> Distribution {
    let mut all = Distribution::default();
    for (call, figures) in database.calls.all() {
        if call.traffic != Some(traffic) {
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

impl Samples {
    /// The background task that takes the samples. Like the watchdog, it reads the engine's status on
    /// the node's own tick, so that an idle database wakes no thread.
    pub async fn keep_current(self, database: Arc<Database>, mut changes: Changes) -> ! {
        loop {
            self.take(&database, &mut changes);
            database.node.next_tick(SAMPLE_INTERVAL).await;
        }
    }

    fn take(&self, database: &Database, changes: &mut Changes) {
        let engine = database.node.engine().status();
        changes.note(State::of(database, &engine));
        let sample = sample(database, &engine);
        let mut kept = self.0.lock();
        kept.history.add(&sample);
        kept.recent.push_front(sample);
        kept.recent.truncate(SAMPLES);
    }

    /// The history's points, oldest first. It answers even while the disk hangs.
    pub fn points(&self, span: HistorySpan) -> Vec<HistoryPoint> {
        let kept = self.0.lock();
        let Some(newest) = kept.recent.front() else {
            return Vec::new();
        };
        kept.history.points(span, newest, Instant::now())
    }

    /// May wait for the disk: call it through [`Database::inspect`].
    pub fn activity(&self, database: &Database) -> NodeActivity {
        let now = sample(database, &database.node.engine().status());
        let oldest = self.0.lock().recent.back().cloned();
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

        let members = database.node.members();
        let frames = database.node.recent_frames();
        let shown_frames = &frames[frames.len().saturating_sub(FRAMES_SHOWN)..];
        let followers = if database.node.leads() {
            database.node.peer_lags()
        } else {
            Vec::new()
        };
        let mut activity = NodeActivity {
            name: database.node.engine().identity().name,
            not_ready: database.not_ready.lock().clone().unwrap_or_default(),
            uptime_seconds: database.uptime().as_secs(),
            commits_per_second: rate(now.applied_txn, then.applied_txn),
            txns: latency(&now.txns, &then.txns),
            gets: latency(&now.gets, &then.gets),
            syncs: latency(&now.syncs, &then.syncs),
            failures_per_second: rate(now.failures, then.failures),
            waiting_txns: database.node.merger_stats().queued,
            connections: (database.host.count_connections)() as u64,
            watchers: database.count_watchers() as u64,
            sessions: database.node.count_sessions().unwrap_or(0),
            memory_bytes: process::memory()[1],
            followers: followers.into_iter().map(follower).collect(),
            long_calls: database.calls.long(),
            frames: shown_frames.iter().map(|one| way(one, &members)).collect(),
            backup: None,
        };
        for report in database.reports() {
            report.add_to_activity(&mut activity);
        }
        activity
    }
}

impl Report for Samples {
    fn add_to_load(&self, load: &mut DatabaseLoad) {
        let kept = self.0.lock();
        let (Some(now), Some(then)) = (kept.recent.front(), kept.recent.back()) else {
            return;
        };
        let elapsed = (now.at - then.at).max(SAMPLE_INTERVAL);
        let rate = |count: fn(&LoadCounts) -> u64| {
            count(&now.load).saturating_sub(count(&then.load)) as f64 / elapsed.as_secs_f64()
        };
        load.reads_per_second += rate(|counts| counts.reads);
        load.writes_per_second += rate(|counts| counts.writes);
        load.written_bytes_per_second += rate(|counts| counts.written_bytes);
        load.sent_bytes_per_second += rate(|counts| counts.sent_bytes);
        load.refusals_per_second += rate(|counts| counts.refusals);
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
