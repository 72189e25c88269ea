//! Helpers for tests that cut the power of an engine, or that need a log with every kind of frame.

use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use calamus_disk::ids::{DatabaseId, LogId, LogIndex};
use calamus_disk::sim::LARGE_SECTOR_BYTES;
use calamus_disk::{CrashChoice, Disk, Fault, OpenMode, SimDisk, Trouble};

use super::rig_test::{append, frame_of, identity, options};
use super::{Engine, EngineOptions, OpenError};
use crate::journal::{Frame, FrameKind, Payload};
use crate::txn::{Batch, Staged};

const DIRECTORY: &str = "/db";

/// The smallest segments, and neither a retention nor a reserve.
pub(crate) fn small_options() -> EngineOptions {
    let mut options = options();
    options.journal.segment_bytes = 64 << 10;
    options.retention_bytes = 0;
    options.space.reserve_bytes = 0;
    options
}

/// An engine on a simulated disk of its own.
pub(crate) struct SimNode {
    pub(crate) sim: SimDisk,
    pub(crate) engine: Engine,
}

impl SimNode {
    pub(crate) fn create(options: EngineOptions) -> Self {
        let sim = SimDisk::with_unit(1, LARGE_SECTOR_BYTES);
        let disk = Arc::new(sim.clone());
        let directory = Path::new(DIRECTORY);
        let engine = Engine::create(disk, directory, &identity(1), DatabaseId(9), options).unwrap();
        Self { sim, engine }
    }

    pub(crate) fn open(sim: SimDisk, options: EngineOptions) -> Result<Self, OpenError> {
        let (engine, _) = Engine::open(Arc::new(sim.clone()), Path::new(DIRECTORY), options)?;
        Ok(Self { sim, engine })
    }

    /// A copy of the disk without its unsynced changes.
    pub(crate) fn image(&self) -> SimDisk {
        self.sim.crash(CrashChoice::LoseAll)
    }

    /// The node that starts after a power cut now. This one keeps running.
    pub(crate) fn after_power_cut(&self) -> Self {
        Self::open(self.image(), self.engine.core.options).unwrap()
    }

    /// Starts a checkpoint whose first sync of the data file fails.
    pub(crate) fn interrupt_checkpoint(&self) {
        self.sim.plan(Trouble::new(Fault::FailSync).of("data"));
        self.engine.checkpoint().unwrap_err();
    }

    /// The bytes of the data file that survive a power cut.
    pub(crate) fn durable_data(&self) -> Vec<u8> {
        let path = self.engine.core.store().data.path();
        let file = self.image().open(&path, OpenMode::Read).unwrap();
        let mut bytes = vec![0; file.len().unwrap() as usize];
        file.read_exact_at(&mut bytes, 0).unwrap();
        bytes
    }
}

fn next_index(engine: &Engine) -> u64 {
    engine.log_state().last.map_or(0, |last| last.index.0 + 1)
}

/// Stages `work` as one transaction in the tree `t`. The wall time grows with the log.
pub(crate) fn stage(engine: &Engine, work: impl FnOnce(&mut Batch)) -> Staged {
    let mut batch = engine.begin_batch().unwrap();
    batch.begin_txn();
    batch.create_tree("t").unwrap();
    work(&mut batch);
    batch.commit_txn();
    let wall_micros = 1_000 + next_index(engine);
    batch.seal(wall_micros).unwrap().expect("a change")
}

/// Stages a value that differs from the values of all other frames.
pub(crate) fn stage_put(engine: &Engine, key: u8, length: usize) -> Staged {
    let value = vec![next_index(engine) as u8 | 0x80; length];
    stage(engine, |batch| _ = batch.put("t", &[key], &value).unwrap())
}

/// Appends frames, and applies them.
pub(crate) fn follow(engine: &Engine, frames: &[Frame]) {
    append(engine, frames.to_vec());
    for frame in frames {
        engine.apply(frame).unwrap();
    }
}

pub(crate) fn commit_staged(engine: &Engine, staged: &Staged) -> Frame {
    let frame = frame_of(engine, staged);
    follow(engine, std::slice::from_ref(&frame));
    frame
}

pub(crate) fn put(engine: &Engine, key: u8, length: usize) -> Frame {
    commit_staged(engine, &stage_put(engine, key, length))
}

pub(crate) fn delete(engine: &Engine, key: u8) -> Frame {
    let staged = stage(engine, |batch| _ = batch.delete("t", &[key]).unwrap());
    commit_staged(engine, &staged)
}

/// Commits a membership.
pub(crate) fn set_members(engine: &Engine, members: &'static str) -> Frame {
    let log_id = LogId::new(1, next_index(engine));
    let commit = engine.applied().log_id.map(|applied| applied.index);
    let payload = Payload::new(Bytes::from(members));
    let chain = engine.last_chain();
    let frame = Frame::encode(FrameKind::Membership, log_id, commit, chain, payload);
    follow(engine, std::slice::from_ref(&frame));
    frame
}

/// Commits `count` blank frames.
pub(crate) fn add_blanks(engine: &Engine, count: u64) {
    let first = next_index(engine);
    let mut chain = engine.last_chain();
    let mut frames = Vec::new();
    for index in first..first + count {
        let commit = index.checked_sub(1).map(LogIndex);
        let payload = Payload::new(Bytes::new());
        let log_id = LogId::new(1, index);
        let frame = Frame::encode(FrameKind::Blank, log_id, commit, chain, payload);
        chain = frame.chain();
        frames.push(frame);
    }
    follow(engine, &frames);
}

/// All frames of a journal that was never purged.
pub(crate) fn all_frames(engine: &Engine) -> Vec<Frame> {
    let frames = engine.read_frames(LogIndex(0), LogIndex(u64::MAX), usize::MAX);
    frames.unwrap()
}

/// Seeds `target` with the last checkpoint of `source`.
pub(crate) fn seed(source: &Engine, target: &Engine) {
    let mut stream = source.seed_source(u64::MAX).unwrap();
    let mut receiver = target.seed_receiver().unwrap();
    while let Some(chunk) = stream.next(1 << 20).unwrap() {
        receiver.feed(chunk).unwrap();
    }
    receiver.finish().unwrap();
}
