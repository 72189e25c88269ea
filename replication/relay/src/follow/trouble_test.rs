//! What a replica does about a parent, a backup or a disk that fails it.

use std::ops::ControlFlow;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use calamus_disk::{Disk, DiskInFront, SimDisk};
use calamus_engine::StorageError;
use calamus_engine::backup::{BackupOptions, Backups, DirectoryStore};
use calamus_engine::replica::{Frame, FrameKind, Payload};
use calamus_proto::relay::v1::{Welcome, Wish as FeedRequest, down};
use calamus_proto::v1::hold_request::Action;
use calamus_replication::Leadership;
use calamus_replication::node::Upstream;
use calamus_tls::Dialer;
use tokio::time::sleep;
use tonic::{Code, Status};

use super::Settings;
use super::driver::Driver;
use super::intake::Trouble;
use super::seeding::{self, Plan};
use super::stream::{self, Answer};
use crate::links::Links;
use crate::rig_test::{ScriptedParent, Site, settings};
use crate::role::Memory;

/// The test takes the place of the replica's task.
fn driver(site: &Site, backups: Option<Arc<Backups>>) -> Driver {
    let settings = Settings {
        backups,
        ..settings()
    };
    let follower = site.follow(Memory::default(), settings);
    follower.abort();
    Driver::new(follower)
}

/// They have a chunk for each frame.
fn empty_backups() -> Arc<Backups> {
    let mut options = BackupOptions::default();
    options.chunk_bytes = 1;
    let store = DirectoryStore::new(Arc::new(SimDisk::new(1)), "/backups".as_ref());
    Arc::new(Backups::new(Arc::new(store), options))
}

pub(super) fn full_backup(source: &Site) -> Arc<Backups> {
    let backups = empty_backups();
    let taken = backups.full(&source.engine, &mut |_| ControlFlow::Continue(()));
    taken.unwrap();
    backups
}

#[tokio::test]
async fn a_stream_that_ends_without_an_error_is_a_fault_of_the_parent() {
    let (parent, address) = ScriptedParent::start().await;
    let welcome = down::Kind::Welcome(Welcome::default());
    parent.feeds.lock().extend([vec![], vec![welcome]]);
    let links = Links::to_nodes(Dialer::default());
    let ask = || stream::ask(&links, &address, FeedRequest::default());

    let status = ask().await.map(drop).unwrap_err();
    assert_eq!(status.code(), Code::Unavailable);
    assert_eq!(status.message(), "it has ended the stream");

    let Ok(Answer::Welcome(_, stream)) = ask().await else {
        panic!("the second stream begins with a welcome");
    };
    let ended = stream::next(&mut Some(*stream)).await;
    assert!(
        matches!(&ended, Err(Trouble::Parent(why)) if why == "it has ended the stream"),
        "{ended:?}"
    );
}

#[tokio::test]
async fn no_frame_is_stored_after_a_gap_or_on_a_full_disk() {
    let source = Site::new(3);
    let site = Site::new(0);
    let mut intake = driver(&site, None).intake;
    let taken = intake.take(vec![source.frame(0), source.frame(2)]).await;
    assert!(
        matches!(&taken, Err(Trouble::Parent(why)) if why.contains("does not continue")),
        "{taken:?}"
    );

    site.disk.set_space_limit(Some(0));
    let taken = intake.take(vec![source.frame(0)]).await;
    assert!(
        matches!(&taken, Err(Trouble::Waiting(why)) if why.contains("free some space")),
        "{taken:?}"
    );
    assert_eq!(site.stored_entries(), 0);

    site.disk.set_space_limit(None);
    intake.take(vec![source.frame(0)]).await.unwrap();
    assert_eq!(site.applied_entries(), 1);
}

#[tokio::test]
async fn a_broken_copy_is_resumed_unless_its_source_cannot_do_that() {
    let source = Site::new(3);
    let site = Site::behind(&source, 1);
    let mut driver = driver(&site, None);
    let (parent, address) = ScriptedParent::start().await;
    let nodes = [address.as_str().into()];
    let whole = source.chunks().await;
    let attempts = [
        (vec![whole[0].clone()], "its stream has stalled"),
        (vec![Err(Status::internal("it stops"))], "it stops"),
        (vec![Err(Status::out_of_range("too old"))], "too old"),
    ];
    for (chunks, why) in attempts {
        parent.seeds.lock().push_back(chunks);
        driver.seed(&nodes).await.unwrap();
        let progress = driver.follower.progress();
        let expected = format!("waiting for a copy; {address}: {why}");
        assert_eq!(progress.state, expected);
        assert!(!progress.is_seeding);
        assert_eq!(site.applied_entries(), 1);
    }

    parent.seeds.lock().push_back(whole);
    driver.seed(&nodes).await.unwrap();
    assert_eq!(site.applied_entries(), 3);
    assert_eq!(*parent.resumptions.lock(), [false, true, true, false]);
}

#[tokio::test]
async fn a_node_gives_the_copy_if_the_backups_are_missing_or_of_another_timeline() {
    let source = Site::new(2);
    let (parent, address) = ScriptedParent::start().await;
    let cases = [
        (empty_backups(), "there is no backup"),
        (
            full_backup(&Site::promoted(3)),
            "they belong to another timeline",
        ),
    ];
    for (backups, why) in cases {
        let site = Site::behind(&source, 1);
        let mut driver = driver(&site, Some(backups.clone()));
        let plan = seeding::plan(&driver.follower, &backups).await;
        assert_eq!(plan.map(drop).unwrap_err(), why);

        let whole = source.chunks().await;
        parent.seeds.lock().push_back(whole);
        driver.seed(&[address.as_str().into()]).await.unwrap();
        assert_eq!(site.engine.applied().log_id, source.engine.applied().log_id);
    }
}

#[tokio::test]
async fn increments_end_at_a_full_disk_or_at_a_frame_that_does_not_continue_the_log() {
    let source = Site::new(1);
    let backups = full_backup(&source);
    // These are more than the reader can hand over before the first one is refused.
    for _ in 0..4 {
        source.write("t");
    }
    let taken = backups.incremental(&source.engine, &mut |_| ControlFlow::Continue(()));
    taken.unwrap();
    let site = Site::behind(&source, 1);
    let mut driver = driver(&site, Some(backups.clone()));
    let Ok(Some(Plan::Increments(after))) = seeding::plan(&driver.follower, &backups).await else {
        panic!("the replica has all of the full backup");
    };

    site.disk.set_space_limit(Some(0));
    let seeded = driver.seed(&[]).await;
    assert!(matches!(seeded, Err(Trouble::Waiting(_))), "{seeded:?}");
    assert_eq!(site.stored_entries(), 1);
    site.disk.set_space_limit(None);

    driver.intake.take(vec![source.frame(1)]).await.unwrap();
    let replay = seeding::replay_increments(&driver.follower, backups, *after, &mut driver.intake);
    let why = replay.await.unwrap().unwrap_err();
    assert!(why.contains("does not continue"), "{why}");
    assert_eq!(site.stored_entries(), 2);

    driver.seed(&[]).await.unwrap();
    assert_eq!(site.applied_entries(), 5);
}

#[tokio::test]
async fn a_copy_replaces_a_replica_that_cannot_apply_its_stored_promotion() {
    let source = Site::promoted(3);
    let site = Site::behind(&source, 3);
    // The record of the promotion lacks its end, but its header still names the timeline.
    let sound = source.frame(3);
    let bytes = sound.payload().bytes();
    let record = Payload::new(bytes.slice(..bytes.len() - 1));
    let id = sound.log_id();
    let chain = site.engine.last_chain();
    let frame = Frame::encode(FrameKind::Record, id, None, chain, record);
    let mut driver = driver(&site, None);
    let taken = driver.intake.take(vec![frame]).await;
    assert!(matches!(taken, Err(Trouble::Damage(_))), "{taken:?}");

    let (parent, address) = ScriptedParent::start().await;
    let whole = source.chunks().await;
    parent.seeds.lock().push_back(whole);
    let is_replaced = driver.replace_damaged(Some(address.into())).await;
    assert!(is_replaced, "{}", driver.follower.progress().state);
    assert_eq!(site.engine.timeline(), source.engine.timeline());
}

#[tokio::test]
async fn only_a_delayed_replica_can_be_paused() {
    let site = Site::new(1);
    let follower = site.follow(Memory::default(), settings());
    let why = follower.hold(Action::Paused(true)).await.unwrap_err();
    assert!(why.contains("started with --delay"), "{why}");
    assert_eq!(follower.memory.borrow().paused_at, None);
}

/// Panics when a replica replaces its file `role`.
struct PanickingDisk(SimDisk);

impl DiskInFront for PanickingDisk {
    fn behind(&self) -> &dyn Disk {
        &self.0
    }

    fn rename(&self, _: &Path, _: &Path) -> Result<(), StorageError> {
        panic!("a planted bug");
    }
}

#[tokio::test]
async fn a_panic_of_its_task_stops_the_replica_and_ends_its_commands() {
    let mut site = Site::new(1);
    site.directory.disk = Arc::new(PanickingDisk(site.disk.clone()));
    let delayed = Memory {
        delay_seconds: 60,
        ..Memory::default()
    };
    let follower = site.follow(delayed, settings());
    let why = follower.hold(Action::Paused(true)).await.unwrap_err();
    assert_eq!(why, "this replica has stopped");
    let state = follower.progress().state;
    assert_eq!(state, "stopped: its task has panicked, which is a bug");
    let leadership = follower.leadership();
    assert!(matches!(*leadership.borrow(), Leadership::Stopped { .. }));
}

#[tokio::test(start_paused = true)]
async fn a_replica_without_a_parent_warns_twice_a_minute() {
    let log = tempfile::NamedTempFile::new().unwrap();
    let logger = tracing_subscriber::fmt().with_writer(Arc::new(log.reopen().unwrap()));
    let _logging = tracing::subscriber::set_default(logger.finish());
    let site = Site::new(1);
    let _follower = site.follow(Memory::default(), settings());
    for (seconds, warnings) in [(25, 0), (10, 1), (20, 1), (10, 2)] {
        sleep(Duration::from_secs(seconds)).await;
        let logged = std::fs::read_to_string(log.path()).unwrap();
        assert_eq!(logged.matches("has no parent").count(), warnings);
    }
}
