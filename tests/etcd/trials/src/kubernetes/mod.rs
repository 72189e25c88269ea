//! Uses three nodes as the API server of Kubernetes does, while leaders are killed.
//!
//! ```text
//! cache     a copy of all objects, and the checks of lists and events
//! readers   lists in pages, and watchers that keep a cache
//! writers   creations, updates, deletions and compaction
//! ```

mod cache;
mod readers;
mod writers;

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};

use anyhow::{Context, bail};
use bytes::Bytes;
use calamus_harness::{LIMIT, Wait};
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tonic::transport::Channel;

use crate::api::{Answer, Request, put, revision_of};
use crate::servers::{Servers, insist};
use crate::show::Counts;
use cache::Digests;

const PREFIX: &str = "/registry/pods/";
const WRITERS: u64 = 16;

/// Options of `kubernetes`.
#[derive(Clone, Copy, Debug, clap::Args)]
pub struct Size {
    /// The number of objects.
    #[arg(long, default_value_t = 5000, value_parser = clap::value_parser!(u64).range(WRITERS..))]
    objects: u64,
    /// How often each object is changed after its creation, on average.
    #[arg(long, default_value_t = 3)]
    changes: u64,
    /// The number of watchers.
    #[arg(long, default_value_t = 50)]
    watchers: usize,
    /// The number of leaders to kill.
    #[arg(long, default_value_t = 5)]
    kills: u64,
    /// The worker threads of each Calamus node. Many of them let tasks race that a small machine
    /// runs in turn.
    #[arg(long)]
    workers: Option<u16>,
}

/// What all tasks share.
struct World {
    channels: Vec<Channel>,
    /// No etcd before 3.7 has `RangeStream`.
    streams_ranges: bool,
    digests: Digests,
    counts: Mutex<Counts>,
    writes: AtomicU64,
    /// The newest revision whose compaction was asked for.
    compactable: AtomicI64,
    /// The newest revision that is known to be compacted.
    compacted: watch::Sender<i64>,
    /// Set when the writers are done.
    written: watch::Sender<bool>,
    /// The revision that every watcher must reach, once nothing changes any more.
    last: watch::Sender<Option<i64>>,
}

impl World {
    /// Sends a request until it is answered, beginning at some node.
    async fn ask(&self, first: usize, request: &Request) -> anyhow::Result<Answer> {
        let mut channels = self.channels.clone();
        channels.rotate_left(first % self.channels.len());
        insist(&channels, request).await
    }

    fn may_be_compacted(&self, revision: i64) -> bool {
        (1..self.compactable.load(Ordering::SeqCst)).contains(&revision)
    }

    fn count(&self, name: &'static str, count: usize) {
        self.counts.lock().add(name, count);
    }
}

pub async fn run(binary: Option<&Path>, seed: u64, size: Size) -> anyhow::Result<()> {
    let mut servers = Servers::start_with(binary, 3, size.workers).await?;
    let name = servers.identify().await?;
    let world = Arc::new(World {
        channels: servers.channels(),
        streams_ranges: binary.is_some(),
        digests: Digests::default(),
        counts: Mutex::default(),
        writes: AtomicU64::new(0),
        compactable: AtomicI64::new(0),
        compacted: watch::Sender::new(0),
        written: watch::Sender::new(false),
        last: watch::Sender::new(None),
    });
    let result = trial(&mut servers, &world, seed, size).await;
    let (objects, revision) = servers.explain(result)?;
    println!(
        "{name}: {} caches equal the list of {objects} objects at revision {revision}",
        size.watchers
    );
    print!("{}", world.counts.lock());
    Ok(())
}

async fn all<T: 'static>(mut tasks: JoinSet<anyhow::Result<T>>) -> anyhow::Result<Vec<T>> {
    let mut results = Vec::new();
    while let Some(result) = tasks.join_next().await {
        results.push(result??);
    }
    Ok(results)
}

/// Returns the number of objects at the end, and the revision.
async fn trial(
    servers: &mut Servers,
    world: &Arc<World>,
    seed: u64,
    size: Size,
) -> anyhow::Result<(usize, i64)> {
    let watchers = all((0..size.watchers)
        .map(|number| readers::watch(world.clone(), number))
        .collect());
    let work = async {
        let writing = async {
            let writers =
                (0..WRITERS).map(|number| writers::write(world.clone(), number, seed, size));
            let mut objects: BTreeMap<_, _> = all(writers.collect())
                .await?
                .into_iter()
                .flatten()
                .collect();
            // The last change is a creation, so that the last list shows its revision.
            let key = Bytes::from(format!("{PREFIX}last"));
            objects.extend(
                writers::change(world, 0, &key, None, Some(put(key.clone(), "last")))
                    .await?
                    .map(|last| (key, last)),
            );
            world.written.send_replace(true);
            Ok(objects)
        };
        let (objects, ..) = tokio::try_join!(
            writing,
            writers::compact(world),
            readers::keep_listing(world),
            kill(servers, world, size)
        )?;
        // Only progress can bring a watcher to a revision that changes no object.
        let answer = world
            .ask(0, &Request::Put(put("/registry/health", "")))
            .await?;
        let Answer::Put(last) = answer else {
            bail!("a put gave {answer:?}")
        };
        let list = readers::list(world, 0).await?;
        list.check_holds(&objects)
            .context("the last list differs from what the writers were told")?;
        world.last.send_replace(Some(revision_of(last.header)));
        anyhow::Ok(list)
    };
    let late = async {
        world.last.subscribe().wait_for(Option::is_some).await?;
        tokio::time::sleep(2 * LIMIT).await;
        bail!(
            "the watchers have not reached revision {:?}",
            *world.last.borrow()
        )
    };
    let (list, caches) = tokio::select! {
        done = async { tokio::try_join!(work, watchers) } => done?,
        late = late => return late,
    };
    for cache in caches {
        cache
            .check_holds(&list.objects)
            .context("a watcher's cache differs from the last list")?;
    }
    servers.compare_replicas(list.revision).await?;
    Ok((list.objects.len(), list.revision))
}

/// Kills leaders at even steps of the writers' work. Each restarts after a third of a step.
async fn kill(servers: &mut Servers, world: &World, size: Size) -> anyhow::Result<()> {
    let step = size.objects * (1 + size.changes) / (size.kills + 1);
    let reach = async |writes: u64| {
        // The writers fail by themselves if the cluster stalls.
        let wait = Wait::until("the writers get on").at_most(60 * LIMIT);
        while world.writes.load(Ordering::Relaxed) < writes && !*world.written.borrow() {
            wait.pause().await?;
        }
        anyhow::Ok(())
    };
    for number in 1..=size.kills {
        reach(number * step).await?;
        let leader = servers.leader_of_all().await?;
        servers.kill(leader);
        world.count("leaders killed", 1);
        reach(world.writes.load(Ordering::Relaxed) + step / 3).await?;
        servers.restart(leader)?;
    }
    Ok(())
}
