//! Watchers that resume from an old revision, all at once, as they do after an outage.
//!
//! There are as many keys as watchers, and each key was updated once since that revision. Half of
//! the watchers have a key each. The others have a range of ten keys, which five of them share.

use std::collections::{HashMap, VecDeque};
use std::path::Path;
use std::time::Instant;

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use calamus_proto::etcd::etcdserverpb::WatchCreateRequest;
use futures::future::try_join_all;
use rand::seq::SliceRandom;
use tokio::task::JoinSet;
use tonic::transport::Channel;

use super::{LONG_LIMIT, LargeArgs};
use crate::cases::Case;
use crate::etcd::Watch;
use crate::etcd_api::server::Server;
use crate::report::Figures;
use crate::workload::{key, values};

const WATCHERS: u64 = 10_000;
const KEYS_A_RANGE: u64 = 10;
const PREFIX: &str = "object-";
const VALUE_BYTES: usize = 500;
const MOST_CONNECTIONS: usize = 100;

pub async fn run(args: &LargeArgs, binary: &Path, dir: &Path) -> Result<()> {
    let count = args.scale.of(WATCHERS);
    let mut histories = Vec::new();
    for binary in args.systems(binary) {
        let server = Server::start_secure(binary, dir, args.nodes.into()).await?;
        histories.push(History::write(server, count).await?);
    }
    for &streams in &args.streams {
        let streams = streams.min(count) as usize;
        let title = format!("{count} watchers and revisions; streams: {streams}");
        let mut case = Case::new(title, args.rounds).rotating_from(0);
        for history in &histories {
            case.add(history.server.name(), history);
        }
        case.run(async |history, _| history.resume(streams).await)
            .await?;
    }
    Ok(())
}

struct History {
    server: Server,
    first_revision: i64,
    /// The revision that has updated each key.
    revisions: Vec<i64>,
}

/// The watchers of one stream.
#[derive(Default)]
struct Stream {
    requests: Vec<WatchCreateRequest>,
    /// The revisions and keys of the events that each watcher still needs, by its id.
    missing: HashMap<i64, VecDeque<(i64, Bytes)>>,
}

impl History {
    async fn write(server: Server, count: u64) -> Result<History> {
        let mut values = values(VALUE_BYTES).to_vec();
        server.fill(PREFIX, 0..count, &values, 0).await?;
        let first_revision = server.size().await?.revision + 1;

        values.reverse();
        let mut numbers: Vec<u64> = (0..count).collect();
        numbers.shuffle(&mut rand::rng());
        let written = server.put_singly(PREFIX, numbers.clone(), &values).await?;
        let mut revisions = vec![0; numbers.len()];
        for (number, revision) in numbers.into_iter().zip(written) {
            revisions[number as usize] = revision;
        }
        // This also waits until each member has the whole history.
        server.verify_count(PREFIX, count).await?;
        Ok(History {
            server,
            first_revision,
            revisions,
        })
    }

    /// Deals the watchers out to so many streams.
    fn streams(&self, count: usize) -> Vec<Stream> {
        let keys = self.revisions.len() as u64;
        let mut streams: Vec<_> = (0..count).map(|_| Stream::default()).collect();
        let mut watchers: Vec<u64> = (0..keys).collect();
        watchers.shuffle(&mut rand::rng());
        for (nth, watcher) in watchers.into_iter().enumerate() {
            let mut numbers = watcher..watcher + 1;
            let mut range_end = Bytes::new();
            if !watcher.is_multiple_of(2) {
                let first = watcher - watcher % KEYS_A_RANGE;
                numbers = first..keys.min(first + KEYS_A_RANGE);
                range_end = key(PREFIX, numbers.end);
            }
            let request = WatchCreateRequest {
                key: key(PREFIX, numbers.start),
                range_end,
                start_revision: self.first_revision,
                watch_id: watcher as i64 + 1,
                ..WatchCreateRequest::default()
            };
            let event = |number| (self.revisions[number as usize], key(PREFIX, number));
            let mut events: Vec<_> = numbers.map(event).collect();
            events.sort();

            let stream = &mut streams[nth % count];
            stream.missing.insert(request.watch_id, events.into());
            stream.requests.push(request);
        }
        streams
    }

    async fn resume(&self, streams: usize) -> Result<Figures> {
        let members = self.server.nodes().iter().cycle();
        let members = members.take(streams.min(MOST_CONNECTIONS));
        let channels = try_join_all(members.map(|member| self.server.connect_to(member))).await?;
        let streams = self.streams(streams);

        let processor_before = self.server.processor_seconds()?;
        let began = Instant::now();
        let mut catching_up = JoinSet::new();
        for (stream, channel) in streams.into_iter().zip(channels.iter().cycle()) {
            catching_up.spawn(stream.catch_up(channel.clone()));
        }
        let ended = tokio::time::timeout(LONG_LIMIT, catching_up.join_all()).await;
        let seconds = began.elapsed().as_secs_f64();
        let processor_seconds = self.server.processor_seconds()? - processor_before;
        for watch in ended.context("a watcher has not caught up")? {
            watch?;
        }
        Ok(Figures::from([
            ("seconds until all have caught up", seconds),
            ("the members' processor seconds", processor_seconds),
        ]))
    }
}

impl Stream {
    /// Fails unless each watcher gets its events once and in order. Returns the watch, which stays
    /// open while the others catch up.
    async fn catch_up(mut self, channel: Channel) -> Result<Watch> {
        let mut watch = Watch::open(channel, self.requests).await?;
        while !self.missing.is_empty() {
            let response = watch.next().await?;
            let id = response.watch_id;
            for event in response.events {
                let pair = event.kv.context("an event has no key")?;
                let missing = self.missing.get_mut(&id);
                let missing =
                    missing.with_context(|| format!("watcher {id} got a further event"))?;
                let received = (pair.mod_revision, pair.key);
                let expected = missing.pop_front();
                ensure!(
                    expected.as_ref() == Some(&received) && pair.value.len() == VALUE_BYTES,
                    "watcher {id} got {received:?} instead of {expected:?}, or a wrong value"
                );
                if missing.is_empty() {
                    self.missing.remove(&id);
                }
            }
        }
        Ok(watch)
    }
}
