//! Repairs with scripted donors, on an engine without a consensus.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use calamus_disk::LosingDisk;
use calamus_engine::journal::{CHAIN_START, Frame, FrameKind, Payload};
use calamus_engine::tree::page::PAGE_BYTES;
use calamus_kernel::simulated;

use super::*;
use crate::options::Reach;
use crate::test_log::Warnings;
use crate::tests::engines::{self, VALUE, can_read, commit};
use crate::tests::scripted::ScriptedPeer;
use crate::tests::support;
use crate::types::{Membership, NodeInfo};

const KEYS: u64 = 10;

/// A closed directory with a checkpoint, and two donors that have its data file.
struct Rig {
    directory: PathBuf,
    sound_data: Bytes,
    scripted: [ScriptedPeer; 2],
    peers: Peers,
    _root: tempfile::TempDir,
}

impl Rig {
    async fn new() -> Self {
        let root = tempfile::tempdir().expect("a temporary directory");
        let engine = engines::engine(root.path(), "n1");
        (0..KEYS).for_each(|number| commit(&engine, number));
        engine.checkpoint().expect("the disk works");
        drop(engine);
        let directory = root.path().join("n1");
        let sound_data = std::fs::read(directory.join("g1/data")).expect("a data file");
        let sound_data = Bytes::from(sound_data);

        let scripted = [ScriptedPeer::start().await, ScriptedPeer::start().await];
        let mut nodes = BTreeMap::new();
        for (id, peer) in (2..).zip(&scripted) {
            peer.supplies.lock().data_file = Some(sound_data.clone());
            let info = NodeInfo {
                name: format!("n{id}"),
                address: peer.address.clone(),
                ..NodeInfo::default()
            };
            nodes.insert(id, info);
        }
        let membership = Membership::new(vec![BTreeSet::from([2, 3])], nodes);
        let peers = Peers::new(support::CLUSTER, RaftId(1), FETCH_TIMEOUT, Reach::default());
        peers.learn(&membership.expect("all are nodes"));
        Self {
            directory,
            sound_data,
            scripted,
            peers,
            _root: root,
        }
    }

    /// Opens the engine without a background scrub.
    fn open(&self, disk: &LosingDisk) -> Engine {
        let mut options = support::options();
        options.scrub_bytes_per_second = 0;
        let opened = Engine::open(Arc::new(disk.clone()), &self.directory, options);
        opened.expect("the directory opens").0
    }

    fn donors<'a>(&'a self, engine: &'a Engine) -> Donors<'a> {
        Donors {
            engine,
            peers: &self.peers,
            members: vec![RaftId(2), RaftId(3)],
            round: 1,
        }
    }

    fn data_path(&self) -> PathBuf {
        self.directory.join("g1/data")
    }

    /// Damages pages that hold values.
    fn damage_pages<const COUNT: usize>(&self) -> [PageNumber; COUNT] {
        let pages = (0..).zip(self.sound_data.chunks(PAGE_BYTES));
        let mut with_value = pages.filter(|(_, page)| place_of_value(page).is_some());
        std::array::from_fn(|_| {
            let (number, _) = with_value.next().expect("the values fill enough pages");
            flip_bit(&self.data_path(), number as usize * PAGE_BYTES + 5000);
            PageNumber(number)
        })
    }

    #[track_caller]
    fn assert_whole(&self, engine: &Engine) {
        assert_eq!(engine.damaged(), []);
        assert!((0..KEYS).all(|number| can_read(engine, number)));
        let data = std::fs::read(self.data_path()).expect("a data file");
        assert!(data == self.sound_data, "the data file differs");
    }
}

fn place_of_value(bytes: &[u8]) -> Option<usize> {
    let part = &VALUE[..64];
    bytes.windows(part.len()).position(|bytes| bytes == part)
}

fn flip_bit(path: &Path, offset: usize) {
    use std::os::unix::fs::FileExt;
    let file = std::fs::File::options().read(true).write(true).open(path);
    let file = file.expect("the file exists");
    let mut byte = [0];
    file.read_exact_at(&mut byte, offset as u64).expect("read");
    byte[0] ^= 1;
    file.write_all_at(&byte, offset as u64).expect("written");
}

/// Reads all keys, so that the engine meets the damage.
fn unreadable_keys(engine: &Engine) -> usize {
    (0..KEYS).filter(|key| !can_read(engine, *key)).count()
}

/// A page that counted as gone would make the node stop and lose its directory.
#[simulated]
async fn a_page_whose_copy_waits_for_another_page_is_not_gone() {
    let rig = Rig::new().await;
    let [first, second] = rig.damage_pages();
    let engine = rig.open(&LosingDisk::new());
    engine.scrub_now().expect("the disk works");
    let donors = rig.donors(&engine);

    assert_eq!(donors.page(first).await, Fetched::NotYet);
    assert_eq!(engine.damage_counts().open, 2);
    assert_eq!(donors.page(second).await, Fetched::Repaired);
    rig.assert_whole(&engine);
    // The attempt may still have this page on its list.
    assert_eq!(donors.page(first).await, Fetched::Repaired);
}

#[simulated]
async fn a_donor_that_hangs_is_left_for_the_next() {
    let rig = Rig::new().await;
    let [page] = rig.damage_pages();
    let engine = rig.open(&LosingDisk::new());
    engine.scrub_now().expect("the disk works");
    let donors = rig.donors(&engine);

    for peer in &rig.scripted {
        peer.supplies.lock().hangs = true;
    }
    let began = Instant::now();
    assert_eq!(donors.page(page).await, Fetched::NotYet);
    assert_eq!(began.elapsed().as_secs(), 2 * FETCH_TIMEOUT.as_secs());

    rig.scripted[1].supplies.lock().hangs = false;
    assert_eq!(donors.page(page).await, Fetched::Repaired);
    rig.assert_whole(&engine);
}

#[simulated]
async fn a_copy_is_not_written_if_the_scrub_that_must_prove_it_fails() {
    let rig = Rig::new().await;
    let [page] = rig.damage_pages();
    let disk = LosingDisk::new();
    let engine = rig.open(&disk);
    let first_damaged = (0..KEYS).find(|key| !can_read(&engine, *key));
    assert!(first_damaged.is_some());
    // The scrub fails when it rewrites this slot.
    flip_bit(&rig.directory.join("node.meta"), 100);
    disk.fail_syncs(true);
    let warnings = Warnings::collect();
    assert_eq!(rig.donors(&engine).page(page).await, Fetched::NotYet);
    warnings.assert_once("a scrub failed");
    assert_eq!(engine.scrub_status().passes, 0);
    assert!(unreadable_keys(&engine) > 0);
    drop(engine);

    let engine = rig.open(&LosingDisk::new());
    engine.scrub_now().expect("the disk works");
    assert_eq!(rig.donors(&engine).page(page).await, Fetched::Repaired);
    rig.assert_whole(&engine);
}

#[simulated]
async fn a_wrong_copy_of_a_frame_is_rejected_and_the_next_donor_is_asked() {
    let rig = Rig::new().await;
    let engine = rig.open(&LosingDisk::new());
    let read_first = || engine.read_frames(LogIndex(0), LogIndex(1), 1);
    let right = read_first().expect("it is kept").remove(0);
    let log_id = right.log_id();
    let payload = Payload::new(Bytes::from_static(b"from another history"));
    let wrong = Frame::encode(FrameKind::Record, log_id, None, CHAIN_START, payload);
    for file in std::fs::read_dir(rig.directory.join("g1/journal")).expect("a journal") {
        let path = file.expect("listed").path();
        let bytes = std::fs::read(&path).unwrap_or_default();
        if let Some(place) = place_of_value(&bytes) {
            flip_bit(&path, place);
        }
    }
    engine.scrub_now().expect("the disk works");
    assert_eq!(engine.damaged()[0].part, DamagedPart::Frame(log_id));

    let donors = rig.donors(&engine);
    rig.scripted[0].supplies.lock().frame = Some(types::frame_to_wire(&wrong));
    let warnings = Warnings::collect();
    // Neither donor has said that it lacks the frame.
    assert_eq!(donors.frame(log_id).await, Err(Vec::new()));
    warnings.assert_once("a copy of a frame was rejected");
    assert_eq!(engine.damage_counts().open, 1);

    rig.scripted[1].supplies.lock().frame = Some(types::frame_to_wire(&right));
    assert_eq!(donors.frame(log_id).await, Ok(()));
    engine.scrub_now().expect("the disk works");
    rig.assert_whole(&engine);
    assert_eq!(read_first().expect("it is whole")[0].chain(), right.chain());
    // The attempt may still have this frame on its list.
    assert_eq!(donors.frame(log_id).await, Ok(()));
}

#[simulated]
async fn a_failed_checkpoint_for_a_repair_loses_nothing() {
    let rig = Rig::new().await;
    let disk = LosingDisk::new();
    let engine = rig.open(&disk);
    commit(&engine, KEYS);
    let before = engine.checkpointed();
    let last = engine.log_state().last;
    disk.fail_data_syncs(true);
    let warnings = Warnings::collect();
    overwrite_damage(&engine).await;
    warnings.assert_once("cannot overwrite a damaged page");
    assert_eq!(engine.checkpointed(), before);
    assert!(engine.failure().is_some());
    drop(engine);

    let engine = rig.open(&LosingDisk::new());
    overwrite_damage(&engine).await;
    assert_eq!(engine.checkpointed().log_id, last);
    assert!(can_read(&engine, KEYS));
    assert_eq!(unreadable_keys(&engine), 0);
}

#[tokio::test]
async fn a_step_that_panics_does_not_end_the_repairs() {
    let root = tempfile::tempdir().expect("a temporary directory");
    let engine = engines::engine(root.path(), "n1");
    let warnings = Warnings::collect();
    let panicked: Option<()> = run_step(&engine, |_| panic!("a planted bug")).await;
    assert_eq!(panicked, None);
    warnings.assert_once("a repair panicked");
    let next = run_step(&engine, Engine::scrub_now).await;
    assert!(matches!(next, Some(Ok(_))));
}
