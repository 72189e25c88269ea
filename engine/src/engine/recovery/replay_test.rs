use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use calamus_disk::ids::{LogId, LogIndex};
use calamus_disk::{CrashChoice, Disk, SimDisk};

use super::Decision;
use crate::engine::Engine;
use crate::engine::rig_test::{append, check, commit, contents, create, options};
use crate::journal::{Frame, FrameKind, Payload};
use crate::offline::OfflineState;
use crate::store::Applied;
use crate::txn::Batch;

/// Positions in a record: see [`crate::store::record`].
const TIMELINE: std::ops::Range<usize> = 32..40;
const BASE_DIGEST: usize = 64;

fn put(batch: &mut Batch, key: &[u8]) {
    batch.create_tree("t").unwrap();
    batch.put("t", key, &[key[0]; 20_000]).expect("fits");
}

/// Commits an otherwise valid record of another timeline.
fn stray(engine: &Engine) {
    let mut batch = engine.begin_batch().unwrap();
    batch.begin_txn();
    put(&mut batch, b"stray");
    batch.commit_txn();
    let staged = batch.seal(1).expect("fits").expect("changed something");
    engine.drop_staged();
    let mut bytes = staged.payload.bytes().to_vec();
    bytes[TIMELINE].copy_from_slice(&77_u64.to_le_bytes());
    // Its base has another page 0, and so another digest.
    bytes[BASE_DIGEST] ^= 1;
    let payload = Payload::new(Bytes::from(bytes));
    let index = engine.log_state().last.map_or(0, |last| last.index.0 + 1);
    let frame = Frame::encode(
        FrameKind::Record,
        LogId::new(1, index),
        None,
        engine.last_chain(),
        payload,
    );
    append(engine, vec![frame.clone()]);
    assert_eq!(engine.apply(&frame).unwrap(), Applied::Void);
}

#[test]
fn a_record_of_another_timeline_is_void_in_apply_recovery_seeding_and_check() {
    let sim = SimDisk::new(1);
    let disk: Arc<dyn Disk> = Arc::new(sim.clone());
    let place = Path::new("/db");
    let engine = create(&disk, place, 1);
    commit(&engine, |batch| put(batch, b"before"));
    engine.checkpoint().unwrap();
    stray(&engine);
    commit(&engine, |batch| put(batch, b"after"));
    let live = engine.applied();

    let copy = || -> Arc<dyn Disk> { Arc::new(sim.crash(CrashChoice::KeepAll)) };
    let checked = OfflineState::open(&copy(), place, Some(LogIndex(2))).expect("readable");
    assert_eq!(checked.applied(), &live);
    assert_eq!(checked.compute_digest().expect("readable"), live.digest);

    // Interrupt a checkpoint while it writes pages, so that recovery must replay blindly.
    sim.set_space_limit(Some(0));
    engine.checkpoint().expect_err("no space");
    let (recovered, report) = Engine::open(copy(), place, options()).expect("opens");
    assert!(
        matches!(report.decision, Decision::FinishCheckpoint { .. }),
        "{report:?}"
    );
    assert_eq!(recovered.applied(), live);
    assert_eq!(
        contents(&recovered, "t").into_keys().collect::<Vec<_>>(),
        [b"after".to_vec(), b"before".to_vec()]
    );
    check(&recovered);

    sim.set_space_limit(None);
    let mut source = recovered.seed_source(u64::MAX).expect("a source");
    let seeded = create(&disk, Path::new("/seeded"), 2);
    let mut receiver = seeded.seed_receiver().expect("no other seeding is running");
    while let Some(chunk) = source.next(1 << 20).expect("readable") {
        receiver.feed(chunk).expect("a good stream");
    }
    assert_eq!(receiver.finish().expect("a good stream"), live);
}
