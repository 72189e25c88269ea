//! Builds the directories to damage, with every kind of structure in them, and records their
//! expected contents.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::{Arc, mpsc};

use bytes::Bytes;
use calamus_disk::ids::{DatabaseId, LogId, LogIndex, RaftId, Term, TxnId};
use calamus_disk::{CrashChoice, Disk, OpenMode, SimDisk};
use calamus_engine::engine::Vote;
use calamus_engine::journal::{Frame, FrameKind, JournalMode, Payload};
use calamus_engine::replica::Engine;
use calamus_engine::tree::ValuesCursor;
use calamus_engine::{Batch, BatchError, EngineOptions, ReadError, ReadTxn, TreeKind};
use calamus_tests::engine_driver::identity;

/// The path of the node on its disk.
pub const DIRECTORY: &str = "/db";

/// For each tree and key, the version and the values. A key of a plain tree has one value.
pub type Contents = BTreeMap<String, BTreeMap<Vec<u8>, (TxnId, Vec<Vec<u8>>)>>;

/// A closed directory and its expected contents.
pub struct Base {
    /// How the directory was left.
    pub name: &'static str,
    /// The undamaged disk, which never changes.
    pub sound: SimDisk,
    /// The contents after the last log entry.
    pub contents: Contents,
    /// The last vote that was acknowledged.
    pub vote: Option<Vote>,
    /// Its files, with their bytes.
    pub files: BTreeMap<PathBuf, Vec<u8>>,
    /// The files at an earlier time, as a source of stale blocks.
    pub earlier: BTreeMap<PathBuf, Vec<u8>>,
}

pub fn directory() -> &'static Path {
    Path::new(DIRECTORY)
}

pub fn shared(disk: &SimDisk) -> Arc<dyn Disk> {
    Arc::new(disk.clone())
}

/// Small sizes and no threads, so that the result depends only on the damage.
pub fn options() -> EngineOptions {
    let mut options = EngineOptions::default();
    options.journal.segment_bytes = 128 << 10;
    options.journal.mode = JournalMode::Inline;
    options.background = false;
    options.retention_bytes = 256 << 10;
    options.map_bytes = 64 << 20;
    options
}

impl Base {
    /// A cleanly closed directory, and one with an interrupted checkpoint.
    pub fn all() -> Vec<Base> {
        let (closed, earlier) = build();
        let interrupted = interrupted(&closed);
        vec![
            Self::of("closed", closed, &earlier),
            Self::of("interrupted checkpoint", interrupted, &earlier),
        ]
    }

    fn of(name: &'static str, disk: SimDisk, earlier: &SimDisk) -> Self {
        let engine = open(&disk.crash(CrashChoice::KeepAll)).expect("undamaged");
        let contents = contents(&engine.read()).expect("undamaged");
        let vote = engine.vote();
        let (files, earlier) = (files(&disk), files(earlier));
        Self {
            name,
            sound: disk,
            contents,
            vote,
            files,
            earlier,
        }
    }

    /// A private copy of the disk.
    pub fn disk(&self) -> SimDisk {
        self.sound.crash(CrashChoice::KeepAll)
    }
}

/// Opens a directory, and applies all frames of its journal.
pub fn open(disk: &SimDisk) -> Result<Engine, String> {
    let (engine, _) =
        Engine::open(shared(disk), directory(), options()).map_err(|error| error.to_string())?;
    let end = engine.log_state().last.map_or(0, |last| last.index.0 + 1);
    let next = engine
        .applied()
        .log_id
        .map_or(0, |log_id| log_id.index.0 + 1);
    if next < end {
        let frames = engine
            .read_frames(LogIndex(next), LogIndex(end), 64 << 20)
            .map_err(|error| error.to_string())?;
        for frame in frames {
            engine.apply(&frame).map_err(|error| error.to_string())?;
        }
    }
    Ok(engine)
}

/// Reads a whole snapshot.
pub fn contents(snapshot: &ReadTxn) -> Result<Contents, ReadError> {
    let mut all = Contents::new();
    for (name, state) in snapshot.trees()? {
        let tree = all.entry(name.clone()).or_default();
        if state.kind == TreeKind::Multi {
            let Some(mut keys) = snapshot.keys(&name)? else {
                continue;
            };
            while keys.next()? {
                tree.insert(
                    keys.key().to_vec(),
                    (keys.version(), all_values(&mut keys.values()?)?),
                );
            }
            continue;
        }
        let Some(mut cursor) = snapshot.cursor(&name)? else {
            continue;
        };
        while cursor.next()? {
            tree.insert(
                cursor.key().to_vec(),
                (cursor.version(), vec![cursor.value().to_vec()?]),
            );
        }
    }
    Ok(all)
}

fn all_values(cursor: &mut ValuesCursor<'_, ReadTxn>) -> Result<Vec<Vec<u8>>, ReadError> {
    let mut values = Vec::new();
    while cursor.next()? {
        values.push(cursor.value().to_vec());
    }
    Ok(values)
}

fn files(disk: &SimDisk) -> BTreeMap<PathBuf, Vec<u8>> {
    let mut found = BTreeMap::new();
    let mut directories = vec![directory().to_path_buf()];
    while let Some(directory) = directories.pop() {
        for name in disk.list_dir(&directory).expect("a directory") {
            let path = directory.join(name);
            match disk.open(&path, OpenMode::Read) {
                Ok(file) => {
                    let mut bytes = vec![0; usize::try_from(file.len().unwrap()).unwrap()];
                    file.read_exact_at(&mut bytes, 0).unwrap();
                    found.insert(path, bytes);
                }
                Err(_) => directories.push(path),
            }
        }
    }
    found
}

struct Builder {
    disk: SimDisk,
    engine: Engine,
    term: u64,
}

impl Builder {
    fn append(&self, kind: FrameKind, payload: Bytes) -> Frame {
        let index = self
            .engine
            .log_state()
            .last
            .map_or(0, |last| last.index.0 + 1);
        let commit = self.engine.applied().log_id.map(|log_id| log_id.index);
        let log_id = LogId::new(self.term, index);
        let chain = self.engine.last_chain();
        let frame = Frame::encode(kind, log_id, commit, chain, Payload::new(payload));
        let (done, synced) = mpsc::channel();
        let acknowledged = move |result| done.send(result).expect("waited for");
        self.engine
            .append(vec![frame.clone()], Box::new(acknowledged))
            .expect("the disk works");
        synced.recv().expect("called").expect("the disk works");
        frame
    }

    fn commit(&self, work: impl FnOnce(&mut Batch) -> Result<(), BatchError>) {
        let mut batch = self.engine.begin_batch().unwrap();
        batch.begin_txn();
        work(&mut batch).expect("it fits");
        batch.commit_txn();
        let staged = batch.seal(1).expect("it fits").expect("something changed");
        let frame = self.append(FrameKind::Record, staged.payload.bytes().clone());
        self.engine.apply(&frame).expect("applies");
    }

    /// Adds data to all trees.
    fn grow(&self, part: u32) {
        self.commit(|batch| fill(batch, part));
        self.commit(|batch| fill_many(batch, part));
    }

    /// Starts a term as a leader does: a vote, the committed vote, and a blank entry.
    fn lead(&mut self) {
        self.term += 1;
        for committed in [false, true] {
            let vote = Vote {
                term: Term(self.term),
                node: Some(RaftId(1)),
                committed,
            };
            self.engine
                .save_vote(vote, Box::new(|saved| saved.expect("the disk works")))
                .expect("queued");
        }
        let blank = self.append(FrameKind::Blank, Bytes::new());
        self.engine.apply(&blank).expect("applies");
    }

    fn reopen(self) -> Self {
        let Self { disk, engine, term } = self;
        engine.close();
        drop(engine);
        let engine = open(&disk).expect("undamaged");
        Self { disk, engine, term }
    }

    /// Appends a frame and truncates it, as after a change of leader.
    fn append_and_truncate(&self) {
        let last = self.engine.log_state().last;
        let mut batch = self.engine.begin_batch().unwrap();
        batch.begin_txn();
        batch.put("small", b"never", &[1; 3000]).expect("fits");
        batch.commit_txn();
        let staged = batch.seal(1).expect("it fits").expect("something changed");
        self.append(FrameKind::Record, staged.payload.bytes().clone());
        self.engine.drop_staged();
        let (done, durable) = mpsc::channel();
        let acknowledged = move |result| done.send(result).expect("waited for");
        self.engine
            .cut_after(last, Box::new(acknowledged))
            .expect("the disk works");
        durable.recv().expect("called").expect("the disk works");
    }

    fn checkpoint(&self) {
        self.engine.checkpoint().expect("the disk works");
    }

    fn purge(&self) {
        self.engine
            .purge(self.engine.applied().log_id.expect("something is applied"))
            .expect("the disk works");
    }
}

fn number(number: u32) -> Vec<u8> {
    format!("key {:06}", number.wrapping_mul(7919) % 100_003).into_bytes()
}

/// Writes one part of the contents: trees of one to three levels, values of all sizes, and deletes
/// that free pages.
fn fill(batch: &mut Batch, part: u32) -> Result<(), BatchError> {
    for tree in ["small", "long", "large", "empty", "gone"] {
        if part == 0 || tree != "gone" {
            batch.create_tree(tree)?;
        }
    }
    let byte = (part % 251) as u8;
    for key in 0..40 {
        batch.put(
            "small",
            &number(part * 40 + key),
            &vec![byte; 20 + 9 * key as usize],
        )?;
        if key % 3 == 0 && part > 3 {
            batch.delete("small", &number((part - 3) * 40 + key))?;
        }
    }
    // Three such keys fill a branch, so a few pages make a tree of several levels.
    for key in 0..3 {
        let mut bytes = format!("{:03}", (part * 3 + key) * 37 % 101).into_bytes();
        bytes.resize(1_900 + key as usize, b'x');
        batch.put("long", &bytes, b"a value")?;
    }
    let length = [2_500, 9_000, 0, 17_000, 8_176, 8_177, 40_000][part as usize % 7];
    batch.put("large", &[(part % 11) as u8], &vec![byte; length])?;
    if part < 4 {
        batch.put("gone", &[byte], &[7; 3_000])?;
    }
    Ok(())
}

/// Writes one part of a two-level multi-value tree. It has lists and three trees of values: one
/// that grows, a tall one, and one that is repeatedly deleted.
fn fill_many(batch: &mut Batch, part: u32) -> Result<(), BatchError> {
    const TREE: &str = "many";
    batch.create_multi_tree(TREE)?;
    for key in 0..20 {
        for value in 0..4 {
            batch.add(TREE, &number(part * 20 + key), &number(part + value))?;
        }
        if part > 2 {
            batch.remove_value(TREE, &number((part - 2) * 20 + key), &number(part - 1))?;
        }
    }
    for value in 0..40 {
        batch.add(
            TREE,
            b"key of many",
            &[number(part * 40 + value), vec![b'v'; 40]].concat(),
        )?;
        if value % 5 == 0 && part > 3 {
            batch.remove_value(
                TREE,
                b"key of many",
                &[number((part - 3) * 40 + value), vec![b'v'; 40]].concat(),
            )?;
        }
    }
    // The values differ only at their ends, so four separators fill a branch.
    let tall = [
        vec![b'x'; 1_900],
        format!("{:03}", part * 37 % 101).into_bytes(),
    ]
    .concat();
    batch.add(TREE, b"key of long ones", &tall)?;
    match part % 6 {
        1 => {
            (0..60).try_for_each(|value| batch.add(TREE, b"key that goes", &[value; 60]).map(drop))
        }
        4 => batch.delete(TREE, b"key that goes").map(drop),
        _ => Ok(()),
    }
}

/// Returns the disk after a clean shutdown, and a copy from an earlier time.
fn build() -> (SimDisk, SimDisk) {
    let disk = SimDisk::new(5);
    let engine = Engine::create(
        shared(&disk),
        directory(),
        &identity(1),
        DatabaseId(9),
        options(),
    )
    .expect("a new one");
    let mut builder = Builder {
        disk,
        engine,
        term: 0,
    };
    builder.lead();
    (0..12).for_each(|part| builder.grow(part));
    builder.commit(|batch| batch.drop_tree("gone").map(drop));
    builder.checkpoint();
    builder = builder.reopen();
    builder.lead();
    builder.append_and_truncate();
    (12..20).for_each(|part| builder.grow(part));
    builder.checkpoint();
    builder.purge();
    (20..26).for_each(|part| builder.grow(part));
    builder.checkpoint();
    let earlier = builder.disk.crash(CrashChoice::KeepAll);
    builder.lead();
    (26..30).for_each(|part| builder.grow(part));
    builder.append_and_truncate();
    builder.checkpoint();
    (30..34).for_each(|part| builder.grow(part));
    let Builder { disk, engine, .. } = builder;
    engine.close();
    drop(engine);
    (disk.crash(CrashChoice::KeepAll), earlier)
}

/// Reopens the directory, and cuts the power in the middle of a checkpoint.
fn interrupted(closed: &SimDisk) -> SimDisk {
    let disk = closed.crash(CrashChoice::KeepAll);
    let engine = open(&disk).expect("undamaged");
    // Enough operations to save the target and write a few pages.
    disk.crash_after(8);
    engine.checkpoint().expect_err("the power fails");
    let cut = disk.crash(CrashChoice::Seeded(3));
    drop(engine);
    cut
}
