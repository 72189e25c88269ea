//! Copies the database into a new generation, from a node or from backups. The engine verifies
//! every page before it switches.

use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::Duration;

use calamus_engine::backup::Backups;
use calamus_engine::replica::seed::{SeedChunk, SeedError, SeedManifest, SeedReceiver, SeedResume};
use calamus_engine::replica::{Engine, LogEnd, PageNumber};
use calamus_proto::relay::v1::{History, SeedRequest};
use calamus_replication::cluster::seeding::wire::{from_wire, resume_to_wire};
use tokio::sync::mpsc;
use tokio::time::timeout;
use tonic::{Code, Request};

use super::Follower;
use super::intake::{Intake, Trouble};
use crate::disk_work::blocking;
use crate::history;
use crate::links::{Links, SAVED_FOR_METADATA, in_time};

/// A source may run a checkpoint before its first chunk.
const STALL_LIMIT: Duration = Duration::from_secs(30);

fn text(error: impl ToString) -> String {
    error.to_string()
}

/// The history with its timeline, even if damage keeps the replica from applying a promotion.
async fn history_for_copy(engine: Arc<Engine>) -> Result<History, String> {
    let mut own = history::of(&engine);
    if history::has_stored_promotion(&engine) {
        let unknown = "damage hides which promotion this replica has followed; keep this \
                       directory, and start the node in a new one";
        let timeline = blocking(move || history::stored_timeline(&engine)).await;
        own.timeline = timeline.ok_or(unknown)?;
    }
    Ok(own)
}

/// Copies from one node. After a broken stream, `partial` holds what has arrived.
pub(super) async fn copy_from_node(
    follower: &Follower,
    links: &Links,
    node: &str,
    partial: &mut Option<SeedReceiver>,
) -> Result<(), String> {
    let engine = &follower.engine;
    let own = history_for_copy(engine.clone()).await?;
    let resume = partial.as_mut().and_then(SeedReceiver::resume);
    let fork = follower.memory.borrow().fork;
    let mut request = Request::new(SeedRequest {
        history: Some(own),
        name: engine.identity().name,
        resume: resume.map(|resume| resume_to_wire(engine, &resume)),
        era: fork.last_era,
    });
    request
        .metadata_mut()
        .insert(SAVED_FOR_METADATA, fork.timeline.into());
    let opened = in_time(async { links.connect(node).await?.seed(request).await }).await;
    let mut chunks = opened
        .map_err(|status| text(status.message()))?
        .into_inner();
    tracing::info!(from = node, "this replica is being seeded");
    loop {
        let chunk = match timeout(STALL_LIMIT, chunks.message()).await {
            Ok(Ok(Some(chunk))) => from_wire(chunk).map_err(text)?,
            Ok(Err(status)) => {
                let cannot_resume = status.code() == Code::OutOfRange;
                if cannot_resume {
                    let useless = partial.take();
                    blocking(move || drop(useless)).await;
                }
                return Err(text(status.message()));
            }
            Ok(Ok(None)) | Err(_) => return Err(text("its stream has stalled")),
        };
        let receiver = partial.take();
        let engine = engine.clone();
        *partial = blocking(move || feed(&engine, receiver, chunk))
            .await
            .map_err(text)?;
        let Some(receiver) = partial else {
            follower.progress.lock().seedings += 1;
            return Ok(());
        };
        follower.show_seeding(&format!("{node}, {} MiB received", receiver.bytes() >> 20));
    }
}

/// Returns the receiver, or `None` after the last chunk has switched the engine.
fn feed(
    engine: &Engine,
    receiver: Option<SeedReceiver>,
    chunk: SeedChunk,
) -> Result<Option<SeedReceiver>, SeedError> {
    let mut receiver = match receiver {
        Some(receiver) => receiver,
        None => engine.seed_receiver()?,
    };
    let is_last = matches!(chunk, SeedChunk::Done { .. });
    receiver.feed(chunk)?;
    if !is_last {
        return Ok(Some(receiver));
    }
    receiver.finish()?;
    Ok(None)
}

/// What the newest chain of backups can give a replica.
pub(super) enum Plan {
    /// The frames after this position.
    Increments(Box<SeedResume>),
    Whole,
}

/// Returns `None` if the backups have nothing newer than the replica.
pub(super) async fn plan(
    follower: &Follower,
    backups: &Arc<Backups>,
) -> Result<Option<Plan>, String> {
    let backups = backups.clone();
    let catalog = blocking(move || backups.list()).await.map_err(text)?;
    let chain = catalog.chains.last().ok_or("there is no backup")?;
    let full = chain.full();
    let newest = chain.newest().manifest.end.log_id();
    let own = history::end_of(&follower.engine);
    let fork = follower.memory.borrow().fork;
    if newest <= own.previous || history::era(newest) < fork.last_era {
        return Ok(None);
    }
    // The replica saves only what the known promotion has lost. A rival may have lost more.
    let is_of_missed_promotion =
        history::era(own.previous) < fork.era && full.timeline().0 == fork.timeline;
    if own.previous.is_some()
        && full.timeline() != follower.engine.timeline()
        && !is_of_missed_promotion
    {
        return Err(text("they belong to another timeline"));
    }
    if own.previous < full.end.log_id() {
        return Ok(Some(Plan::Whole));
    }
    Ok(Some(Plan::Increments(Box::new(SeedResume {
        checkpoint: full.start_state(),
        page_count: full.page_count,
        next_page: PageNumber(full.page_count),
        pages_sent: 0,
        target: None,
        last: own.previous,
        chain: own.chain,
    }))))
}

/// The inner error says why the backups are of no use.
pub(super) async fn replay_increments(
    follower: &Follower,
    backups: Arc<Backups>,
    after: SeedResume,
    intake: &mut Intake,
) -> Result<Result<(), String>, Trouble> {
    tracing::info!("this replica catches up from incremental backups");
    follower.show("catching up from backups");
    let database_id = follower.engine.database_id();
    let cluster_id = follower.engine.identity().cluster_id;
    let (sender, mut chunks) = mpsc::channel(1);
    let reading = blocking(move || {
        backups.seed(
            database_id,
            cluster_id,
            Some(&after),
            &mut |chunk| match sender.blocking_send(chunk) {
                Ok(()) => ControlFlow::Continue(()),
                Err(_) => ControlFlow::Break(()),
            },
        )
    });
    let taking = async move {
        while let Some(chunk) = chunks.recv().await {
            if let SeedChunk::Frames(frames) = chunk
                && !frames.is_empty()
            {
                intake.take(frames).await?;
            }
        }
        Ok(())
    };
    match tokio::join!(reading, taking) {
        (read, Ok(())) => Ok(read.map_err(text)),
        (_, Err(Trouble::Parent(why))) => Ok(Err(why)),
        (_, Err(trouble)) => Err(trouble),
    }
}

pub(super) async fn copy_from_backups(
    follower: &Follower,
    backups: Arc<Backups>,
) -> Result<(), String> {
    tracing::info!("this replica is being seeded from backups");
    follower.show_seeding("backups");
    let engine = follower.engine.clone();
    blocking(move || restore(&engine, &backups)).await?;
    follower.progress.lock().seedings += 1;
    Ok(())
}

fn restore(engine: &Engine, backups: &Backups) -> Result<(), String> {
    let mut receiver = engine.seed_receiver().map_err(text)?;
    let mut end = LogEnd::EMPTY;
    let mut fed = Ok(());
    let mut take = |chunk: SeedChunk| {
        end = end_after(&chunk).unwrap_or(end);
        fed = receiver.feed(chunk);
        if fed.is_ok() {
            ControlFlow::Continue(())
        } else {
            ControlFlow::Break(())
        }
    };
    backups
        .seed(
            engine.database_id(),
            engine.identity().cluster_id,
            None,
            &mut take,
        )
        .map_err(text)?;
    fed.map_err(text)?;
    let done = SeedChunk::Done {
        last: end.previous,
        chain: end.chain,
    };
    feed(engine, Some(receiver), done).map(drop).map_err(text)
}

/// The end of the log after a chunk that moves it.
fn end_after(chunk: &SeedChunk) -> Option<LogEnd> {
    match chunk {
        SeedChunk::Manifest(bytes) => Some(SeedManifest::decode(bytes).ok()?.checkpoint.log_end()),
        SeedChunk::Frames(frames) => frames.last().map(LogEnd::after),
        _ => None,
    }
}
