//! Lists in pages, and watchers that keep a cache.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use anyhow::{Context, bail, ensure};
use calamus_harness::{Wait, in_time};
use tonic::Status;

use super::cache::Cache;
use super::{PREFIX, World};
use crate::api::*;
use crate::watch::Stream;

const PAGE: i64 = 500;
const ASK_EVERY: Duration = Duration::from_millis(100);
const LIST_EVERY: Duration = Duration::from_millis(500);
/// One watcher in this many stays away until compaction has overtaken it.
const SLOW_ONE_IN: usize = 10;

fn all_objects() -> RangeRequest {
    Span::prefix(PREFIX.as_bytes()).range()
}

/// `None` if the revision has been compacted.
async fn range(
    world: &World,
    node: usize,
    request: RangeRequest,
) -> anyhow::Result<Option<RangeResponse>> {
    let revision = request.revision;
    match world.ask(node, &Request::Range(request)).await? {
        Answer::Range(range) => Ok(Some(range)),
        Answer::Refused(refusal)
            if refusal == Refusal::compacted() && world.may_be_compacted(revision) =>
        {
            Ok(None)
        }
        other => bail!("a list at revision {revision} gave {other:?}"),
    }
}

/// Lists all objects at one revision, each page on another node. Starts again if that revision is
/// compacted.
pub async fn list(world: &World, mut node: usize) -> anyhow::Result<Cache> {
    'list: loop {
        let mut cache = Cache::default();
        let mut request = RangeRequest {
            limit: PAGE,
            ..all_objects()
        };
        let mut total = 0;
        loop {
            node += 1;
            let Some(page) = range(world, node, request.clone()).await? else {
                world.count("lists overtaken by compaction", 1);
                continue 'list;
            };
            if request.revision == 0 {
                (request.revision, total) = (revision_of(page.header), page.count);
                cache.revision = request.revision;
            }
            cache
                .add_page(&page, total, PAGE)
                .with_context(|| format!("a list at revision {}", request.revision))?;
            let Some(last) = page.kvs.last().filter(|_| page.more) else {
                cache
                    .reach(&world.digests, request.revision)
                    .context("a list")?;
                world.count("lists in pages", 1);
                return Ok(cache);
            };
            request.key = [&last.key[..], &[0]].concat().into();
        }
    }
}

/// The parts of a streamed range, merged.
async fn stream(
    world: &World,
    node: usize,
    request: RangeRequest,
) -> Result<RangeResponse, Status> {
    let mut parts = in_time(kv(&world.channels[node % world.channels.len()]).range_stream(request))
        .await?
        .into_inner();
    let mut whole = RangeResponse::default();
    while let Some(part) = in_time(parts.message()).await? {
        let part = part.range_response.unwrap_or_default();
        whole.kvs.extend(part.kvs);
        whole.header = part.header.or(whole.header);
        whole.more |= part.more;
        whole.count = if part.count == 0 {
            whole.count
        } else {
            part.count
        };
    }
    Ok(whole)
}

/// Lists and counts until the writers are done.
pub async fn keep_listing(world: &World) -> anyhow::Result<()> {
    let mut pace = tokio::time::interval(LIST_EVERY);
    pace.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    for turn in 0.. {
        let last_turn = *world.written.borrow();
        let listed = list(world, turn).await?;
        let revision = listed.revision;
        let total = listed.objects.len() as i64;
        if let Some(counted) = range(
            world,
            turn,
            RangeRequest {
                revision,
                count_only: true,
                ..all_objects()
            },
        )
        .await?
        {
            ensure!(
                counted.count == total,
                "revision {revision} lists {total} objects and counts {}",
                counted.count
            );
        }
        if world.streams_ranges {
            check_stream(world, turn, if turn % 2 == 0 { revision } else { 0 })
                .await
                .context("a streamed list")?;
        }
        if last_turn {
            break;
        }
        pace.tick().await;
    }
    ensure!(
        !world.streams_ranges || world.counts.lock().get("lists by RangeStream") > 0,
        "no streamed list succeeded"
    );
    Ok(())
}

async fn check_stream(world: &World, node: usize, revision: i64) -> anyhow::Result<()> {
    match stream(
        world,
        node,
        RangeRequest {
            revision,
            ..all_objects()
        },
    )
    .await
    {
        Ok(whole) => {
            let mut cache = Cache::default();
            cache.revision = if revision == 0 {
                revision_of(whole.header)
            } else {
                revision
            };
            cache.add_page(&whole, whole.kvs.len() as i64, i64::MAX)?;
            cache.reach(&world.digests, cache.revision)?;
            world.count("lists by RangeStream", 1);
        }
        Err(status) if is_unknown(&status) => {}
        // A stream at the newest revision can be overtaken too.
        Err(status)
            if status.message() == Refusal::compacted().text
                && world.may_be_compacted(revision.max(1)) => {}
        Err(status) => bail!("{status}"),
    }
    Ok(())
}

/// Why a watch stream was left.
enum End {
    Broken,
    Compacted,
    Done,
}

/// Keeps a cache up to date until it has reached the last revision.
pub async fn watch(world: Arc<World>, number: usize) -> anyhow::Result<Cache> {
    let mut cache = list(&world, number).await?;
    let mut wait = Wait::until("a watch gets on").every_ms(50);
    for turn in 0.. {
        if number.is_multiple_of(SLOW_ONE_IN) && turn % 2 == 0 {
            let mut compacted = world.compacted.subscribe();
            let mut written = world.written.subscribe();
            tokio::select! {
                _ = compacted.wait_for(|compacted| *compacted > cache.revision + 1) => {}
                _ = written.wait_for(|written| *written) => {}
            }
        }
        let node = (number + turn) % world.channels.len();
        let before = cache.revision;
        let end = follow(&world, node, &mut cache)
            .await
            .with_context(|| format!("watcher {number} on node {node}"))?;
        match end {
            End::Done => break,
            End::Broken => world.count("watches resumed", 1),
            End::Compacted => {
                world.count("watchers that listed again", 1);
                cache = list(&world, node).await?;
            }
        }
        if cache.revision == before {
            wait.pause().await?;
        } else {
            wait = Wait::until("a watch gets on").every_ms(50);
        }
    }
    Ok(cache)
}

async fn follow(world: &World, node: usize, cache: &mut Cache) -> anyhow::Result<End> {
    let mut stream = Stream::open(world.channels[node].clone(), true);
    let RangeRequest { key, range_end, .. } = all_objects();
    let request = WatchCreateRequest {
        key,
        range_end,
        prev_kv: true,
        progress_notify: true,
        ..Default::default()
    };
    stream.create(WatchCreateRequest {
        start_revision: cache.revision + 1,
        ..request
    });
    let mut asked = Instant::now();
    while world.last.borrow().is_none_or(|last| cache.revision < last) {
        if asked.elapsed() >= ASK_EVERY {
            stream.ask_for_progress();
            asked = Instant::now();
        }
        let response = match stream.next(ASK_EVERY).await {
            None => continue,
            Some(Ok(response)) => response,
            Some(Err(status)) if is_unknown(&status) => return Ok(End::Broken),
            Some(Err(status)) => bail!("the stream ended with {status}"),
        };
        let compactable = world.compactable.load(Ordering::SeqCst);
        if response.canceled {
            let due = (cache.revision + 2..=compactable).contains(&response.compact_revision);
            ensure!(
                due,
                "cancelled at revision {} without cause: {response:?}",
                cache.revision
            );
            return Ok(End::Compacted);
        } else if !response.events.is_empty() {
            world.count("events", response.events.len());
            if !cache.apply(&world.digests, &response.events, compactable)? {
                return Ok(End::Compacted);
            }
        } else if !response.created {
            world.count("progress answers", 1);
            cache
                .reach(&world.digests, revision_of(response.header))
                .context("progress")?;
        }
    }
    Ok(End::Done)
}
