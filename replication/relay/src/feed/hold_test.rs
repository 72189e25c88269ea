//! When the source of a copy releases its journal.

use std::sync::Arc;
use std::time::Duration;

use calamus_engine::replica::{Engine, LogIndex};
use calamus_proto::relay::v1::{Report, Wish as FeedRequest};
use futures::FutureExt;
use tokio::sync::{mpsc, watch};
use tokio::time::sleep;

use super::hold::PATIENCE;
use super::{Child, Confirm, Feeder, hold_journal};
use crate::rig_test::Site;
use crate::tree::BEAT;

const COPY_TIME: Duration = Duration::from_secs(10);
const ENTRIES: u64 = 3;

/// A source that has just given the replica `seeded` a copy with one entry.
fn source() -> Arc<Feeder> {
    let engine = Site::new(ENTRIES).engine;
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
