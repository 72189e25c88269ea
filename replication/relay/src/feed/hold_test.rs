//! When the source of a copy releases its journal.

use std::sync::Arc;
use std::time::Duration;

use calamus_disk::SimDisk;
use calamus_engine::EngineOptions;
use calamus_engine::replica::{
    ClusterId, DatabaseId, Engine, Frame, FrameKind, JournalMode, LogId, LogIndex,
};
use calamus_proto::relay::v1::{Report, Wish as FeedRequest};
use futures::FutureExt;
use tokio::sync::{mpsc, watch};
use tokio::time::sleep;

use super::hold::PATIENCE;
use super::{Child, Confirm, Feeder, hold_journal};
use crate::links::Ids;
use crate::role::{Directory, Memory};
use crate::tree::BEAT;

const COPY_TIME: Duration = Duration::from_secs(10);
const ENTRIES: u64 = 3;

/// An engine whose checkpoint has [`ENTRIES`] entries.
fn engine() -> Engine {
    let mut options = EngineOptions::default();
    options.background = false;
    options.journal.mode = JournalMode::Inline;
    options.journal.segment_bytes = 128 << 10;
    options.space.reserve_bytes = 0;
    let directory = Directory {
        disk: Arc::new(SimDisk::new(1)),
        path: "/node".into(),
    };
    let ids = Ids {
        cluster: ClusterId(1),
        database: DatabaseId(2),
        in_catalog: None,
    };
    let created = directory.create_replica(ids, ["a", "a:1", "a:1"], Memory::default(), options);
    let engine = created.unwrap();
    for index in 0..ENTRIES {
        let mut batch = engine.begin_batch().unwrap();
        batch.begin_txn();
        batch.create_tree("t").unwrap();
        batch
            .put("t", format!("key {index}").as_bytes(), b"v")
            .unwrap();
        batch.commit_txn();
        let record = batch.seal(1).unwrap().unwrap().payload;
        let id = LogId::new(1, index);
        let frame = Frame::encode(FrameKind::Record, id, None, engine.last_chain(), record);
        engine.append(vec![frame.clone()], Box::new(drop)).unwrap();
        engine.apply(&frame).unwrap();
    }
    engine.checkpoint().unwrap();
    engine
}

/// A source that has just given the replica `seeded` a copy with one entry.
fn source() -> Arc<Feeder> {
    let engine = engine();
    let pin = engine.pin("seeding", LogIndex(1), u64::MAX).unwrap();
    let (_, applied) = watch::channel(None);
    let confirm: Confirm = Box::new(|| std::future::ready(None).boxed());
    let feeder = Feeder::new(engine, applied, confirm);
    let hold = hold_journal(Arc::downgrade(&feeder), "seeded", pin, COPY_TIME);
    tokio::spawn(hold);
    feeder
}

/// Makes `name` the only child, with that many entries.
fn report(feeder: &Feeder, name: &str, entries: u64) {
    let request = FeedRequest {
        name: name.to_owned(),
        ..FeedRequest::default()
    };
    let (outlet, _) = mpsc::channel(1);
    let child = Child::new(request, outlet);
    child.note_report(Report {
        entries,
        ..Report::default()
    });
    feeder.children.lock().insert(0, Arc::new(child));
}

/// The first pinned frame, once `time` and the next check have passed.
async fn pinned_after(engine: &Engine, time: Duration) -> Option<u64> {
    sleep(time + 2 * BEAT).await;
    engine.pins().first().map(|pin| pin.from.0)
}

#[tokio::test(start_paused = true)]
async fn the_pin_follows_its_replica_until_the_checkpoint() {
    let feeder = source();
    report(&feeder, "other", ENTRIES);
    assert_eq!(pinned_after(&feeder.engine, BEAT).await, Some(1));
    report(&feeder, "seeded", 2);
    assert_eq!(pinned_after(&feeder.engine, BEAT).await, Some(2));
    report(&feeder, "seeded", ENTRIES);
    assert_eq!(pinned_after(&feeder.engine, BEAT).await, None);
}

#[tokio::test(start_paused = true)]
async fn the_pin_ends_if_the_replica_never_comes() {
    let feeder = source();
    assert_eq!(pinned_after(&feeder.engine, PATIENCE).await, Some(1));
    assert_eq!(pinned_after(&feeder.engine, COPY_TIME).await, None);
}

#[tokio::test(start_paused = true)]
async fn only_progress_prolongs_the_pin() {
    let feeder = source();
    sleep(PATIENCE).await;
    report(&feeder, "seeded", 2);
    assert_eq!(pinned_after(&feeder.engine, PATIENCE).await, Some(2));
    assert_eq!(pinned_after(&feeder.engine, COPY_TIME).await, None);
}

#[tokio::test(start_paused = true)]
async fn the_pin_ends_when_the_database_closes() {
    let feeder = source();
    let engine = feeder.engine.clone();
    assert_eq!(pinned_after(&engine, BEAT).await, Some(1));
    drop(feeder);
    assert_eq!(pinned_after(&engine, BEAT).await, None);
}
