//! Engines that get their entries without a consensus.

use std::path::Path;
use std::sync::Arc;

use calamus_disk::RealDisk;
use calamus_disk::ids::LogId;
use calamus_engine::journal::{CHAIN_START, Frame, FrameKind, Payload};
use calamus_engine::replica::Engine;

use super::cluster::TREE;
use super::support;

pub(crate) const VALUE: [u8; 3000] = [7; 3000];

pub(crate) fn engine(root: &Path, name: &str) -> Engine {
    support::create(
        Arc::new(RealDisk::new()),
        &root.join(name),
        &support::identity(1, name, "nowhere:1"),
    )
}

/// A log of blank entries with these terms.
pub(crate) fn blank_frames(terms: &[u64]) -> Vec<Frame> {
    let mut chain = CHAIN_START;
    let mut frames = Vec::new();
    for (index, term) in (0..).zip(terms) {
        let log_id = LogId::new(*term, index);
        let payload = Payload::new(bytes::Bytes::new());
        let frame = Frame::encode(FrameKind::Blank, log_id, None, chain, payload);
        chain = frame.chain();
        frames.push(frame);
    }
    frames
}

pub(crate) fn append(engine: &Engine, frames: Vec<Frame>) {
    let (done, durable) = std::sync::mpsc::channel();
    engine
        .append(frames, Box::new(move |result| drop(done.send(result))))
        .expect("the journal takes frames");
    durable.recv().expect("called").expect("durable");
}

/// Executes, appends and applies one put of [`VALUE`].
pub(crate) fn commit(engine: &Engine, number: u64) {
    commit_value(engine, number, &VALUE);
}

pub(crate) fn commit_value(engine: &Engine, number: u64, value: &[u8]) {
    let mut batch = engine.begin_batch().expect("a batch");
    batch.begin_txn();
    batch.create_tree(TREE).expect("works");
    batch.put(TREE, &number.to_be_bytes(), value).expect("fits");
    batch.commit_txn();
    let staged = batch.seal(number).expect("sealed").expect("changed");
    let index = engine.log_state().last.map_or(0, |last| last.index.0 + 1);
    let frame = Frame::encode(
        FrameKind::Record,
        LogId::new(1, index),
        None,
        engine.last_chain(),
        staged.payload,
    );
    append(engine, vec![frame.clone()]);
    engine.apply(&frame).expect("its own");
}

/// Whether the value that was put under `number` can be read.
pub(crate) fn can_read(engine: &Engine, number: u64) -> bool {
    let read = engine.read();
    let entry = read.get(TREE, &number.to_be_bytes());
    matches!(entry, Ok(Some(entry)) if entry.value.to_vec().is_ok())
}
