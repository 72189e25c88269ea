//! The work that is counted: a leader and a follower on one thread, with the same keys in every run.

use std::path::Path;
use std::sync::Arc;

use anyhow::{Context, Result, ensure};
use calamus_disk::ids::{ClusterId, DatabaseId, LogId, RaftId};
use calamus_engine::journal::{Frame, FrameKind, JournalMode};
use calamus_engine::replica::{Engine, NodeIdentity};
use calamus_engine::{EngineOptions, RealDisk};
use rand::rngs::SmallRng;
use rand::{Rng, RngExt, SeedableRng};

/// The name by which callgrind knows [`counted`].
pub const COUNTED_FUNCTION: &str = "calamus_engine_counts::steps::counted";

const TREE: &str = "bench";
const KEYS: u64 = 100_000;
const VALUE_BYTES: usize = 256;

type Put = ([u8; 8], [u8; VALUE_BYTES]);

/// Runs all steps, and prints the operations and the name of each.
pub fn run() -> Result<()> {
    let home = tempfile::tempdir()?;
    let nodes = [create(home.path(), 1)?, create(home.path(), 2)?];

    // The keys are even, so that odd ones fall between them.
    let in_order = puts(KEYS, |nth, _| 2 * nth);
    replicate(&nodes, "put in key order", &in_order, 1000)?;
    let existing = |_, random: &mut SmallRng| 2 * random.random_range(0..KEYS);
    let overwrites = puts(40_000, existing);
    replicate(&nodes, "overwrite", &overwrites, 100)?;
    replicate(&nodes, "overwrite", &puts(500, existing), 1)?;
    let new = puts(20_000, |nth, random| existing(nth, random) + 1);
    replicate(&nodes, "insert", &new, 100)?;

    let [leader, _] = &nodes;
    let mut get_all = || {
        for (key, _) in &overwrites {
            ensure!(leader.read().get(TREE, key)?.is_some(), "a key is missing");
        }
        Ok(())
    };
    counted("get from memory", overwrites.len(), &mut get_all)?;
    leader.checkpoint()?;
    // The first read of a page verifies it.
    get_all()?;
    counted("get from the data file", overwrites.len(), &mut get_all)
}

/// Callgrind counts from the entry of this function to its return.
#[inline(never)]
fn counted(name: &str, operations: usize, work: &mut dyn FnMut() -> Result<()>) -> Result<()> {
    work()?;
    println!("{operations} {name}");
    Ok(())
}

fn puts(count: u64, key: impl Fn(u64, &mut SmallRng) -> u64) -> Vec<Put> {
    let mut random = SmallRng::seed_from_u64(count);
    let put = |nth| {
        let mut value = [0; VALUE_BYTES];
        random.fill_bytes(&mut value);
        (key(nth, &mut random).to_be_bytes(), value)
    };
    (0..count).map(put).collect()
}

/// Counts `puts` on the leader, and then their frames on the follower.
fn replicate(nodes: &[Engine; 2], what: &str, puts: &[Put], batch_size: usize) -> Result<()> {
    let [leader, follower] = nodes;
    let name = |role| format!("{what}, {batch_size} a batch, {role}");
    let mut frames = Vec::new();
    counted(&name("leader"), puts.len(), &mut || {
        for batch in puts.chunks(batch_size) {
            let frame = stage(leader, batch)?;
            commit(leader, &frame)?;
            frames.push(frame);
        }
        Ok(())
    })?;
    counted(&name("follower"), puts.len(), &mut || {
        frames.iter().try_for_each(|frame| commit(follower, frame))
    })?;
    ensure!(leader.applied() == follower.applied(), "the nodes differ");
    Ok(())
}

/// Runs each put as a transaction of its own, as a server does.
fn stage(leader: &Engine, puts: &[Put]) -> Result<Frame> {
    let mut batch = leader.begin_batch()?;
    for (key, value) in puts {
        batch.begin_txn();
        batch.create_tree(TREE)?;
        batch.put(TREE, key, value)?;
        batch.commit_txn();
    }
    let staged = batch.seal(1)?.context("the batch changed nothing")?;

    let end = leader.applied().log_end();
    let log_id = LogId::new(1, end.next_index().0);
    Ok(Frame::encode(
        FrameKind::Record,
        log_id,
        None,
        end.chain,
        staged.payload,
    ))
}

fn commit(node: &Engine, frame: &Frame) -> Result<()> {
    node.append(
        vec![frame.clone()],
        Box::new(|synced| synced.expect("the journal is writable")),
    )?;
    node.apply(frame)?;
    Ok(())
}

/// An engine that does all its work on the calling thread.
fn create(home: &Path, id: u64) -> Result<Engine> {
    let mut options = EngineOptions::default();
    options.background = false;
    options.journal.mode = JournalMode::Inline;
    options.space.reserve_bytes = 0;
    // Valgrind has little address space.
    options.map_bytes = 1 << 30;
    let identity = NodeIdentity {
        cluster_id: ClusterId(1),
        raft_id: RaftId(id),
        name: format!("n{id}"),
        listen: "127.0.0.1:0".into(),
        advertise: "127.0.0.1:0".into(),
    };
    let directory = home.join(&identity.name);
    let disk = Arc::new(RealDisk::new());
    Ok(Engine::create(
        disk,
        &directory,
        &identity,
        DatabaseId(1),
        options,
    )?)
}
