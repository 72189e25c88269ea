//! A rollback leaves no trace: the batch seals to the same bytes as one that never ran the undone
//! operations.

use std::io::Write;
use std::ops::Bound;
use std::path::Path;
use std::sync::Arc;

use calamus_disk::{CrashChoice, Disk, SimDisk};
use proptest::prelude::*;

use super::{Batch, BatchError, Savepoint, Staged};
use crate::engine::Engine;
use crate::engine::rig_test::{append, catch_up, check, contents, create, frame_of, options};
use crate::tree::btree::MAX_VALUE_BYTES;

const TREES: [&str; 3] = ["a", "b", "c"];
const MULTI: &str = "multi";

#[derive(Clone, Debug)]
enum BatchOperation {
    Put(usize, u8, usize),
    /// Fills the short values from a key on with a byte, and keeps their lengths.
    Refill(usize, u8, u8),
    Reserve(usize, u8, usize),
    Delete(usize, u8),
    DeleteRange(usize, u8, u8),
    Create(usize),
    Drop(usize),
    DropPart(usize, u64),
    Rename(usize, usize),
    /// Visits entries from a key with a write cursor, and alternately deletes and replaces them.
    Walk(usize, u8, usize),
    List,
    /// Adds a number of values of one length to a key of a multi-value tree.
    Add(u8, u8, usize, usize),
    RemoveValue(u8, u8),
    RemoveValues(u8, u8, u8),
    DeleteMulti(u8),
    DropMulti,
}

#[derive(Clone, Debug)]
enum SavepointStep {
    Do(BatchOperation),
    /// A change followed by a failure.
    Fail(usize, u8),
    Savepoint,
    /// Rolls back to one of the valid savepoints.
    RollbackTo(prop::sample::Index),
    EndTxn {
        commits: bool,
    },
    EndBatch,
    Checkpoint,
}

fn length() -> impl Strategy<Value = usize> {
    prop_oneof![6 => 0..300_usize, 3 => 300..2_500_usize, 2 => 2_500..60_000_usize]
}

fn operation() -> impl Strategy<Value = BatchOperation> {
    let tree = || 0..TREES.len();
    prop_oneof![
        16 => (tree(), any::<u8>(), length()).prop_map(|(tree, key, length)| BatchOperation::Put(tree, key, length)),
        3 => (tree(), any::<u8>(), length()).prop_map(|(tree, key, length)| BatchOperation::Reserve(tree, key, length)),
        8 => (tree(), any::<u8>(), any::<u8>()).prop_map(|(tree, key, byte)| BatchOperation::Refill(tree, key, byte)),
        5 => (tree(), any::<u8>()).prop_map(|(tree, key)| BatchOperation::Delete(tree, key)),
        2 => (tree(), any::<u8>(), any::<u8>()).prop_map(|(tree, a, b)| BatchOperation::DeleteRange(tree, a.min(b), a.max(b))),
        3 => tree().prop_map(BatchOperation::Create),
        1 => tree().prop_map(BatchOperation::Drop),
        1 => (tree(), 1..4_u64).prop_map(|(tree, pages)| BatchOperation::DropPart(tree, pages)),
        1 => (tree(), tree()).prop_map(|(from, to)| BatchOperation::Rename(from, to)),
        2 => (tree(), any::<u8>(), 1..8_usize).prop_map(|(tree, key, count)| BatchOperation::Walk(tree, key, count)),
        1 => Just(BatchOperation::List),
        6 => (0..4_u8, any::<u8>(), 1..60_usize, 1..120_usize)
            .prop_map(|(key, first, count, length)| BatchOperation::Add(key, first, count, length)),
        3 => (0..4_u8, any::<u8>()).prop_map(|(key, value)| BatchOperation::RemoveValue(key, value)),
        2 => (0..4_u8, any::<u8>(), any::<u8>()).prop_map(|(key, a, b)| BatchOperation::RemoveValues(key, a.min(b), a.max(b))),
        1 => (0..4_u8).prop_map(BatchOperation::DeleteMulti),
        1 => Just(BatchOperation::DropMulti),
    ]
}

fn step() -> impl Strategy<Value = SavepointStep> {
    prop_oneof![
        20 => operation().prop_map(SavepointStep::Do),
        1 => (0..TREES.len(), any::<u8>()).prop_map(|(tree, key)| SavepointStep::Fail(tree, key)),
        5 => Just(SavepointStep::Savepoint),
        4 => any::<prop::sample::Index>().prop_map(SavepointStep::RollbackTo),
        3 => prop::bool::weighted(0.75).prop_map(|commits| SavepointStep::EndTxn { commits }),
        1 => Just(SavepointStep::EndBatch),
        1 => Just(SavepointStep::Checkpoint),
    ]
}

/// Runs the operation if its trees exist.
fn operate(batch: &mut Batch, operation: &BatchOperation) -> Result<(), BatchError> {
    let mut there = [false; TREES.len()];
    for (there, name) in there.iter_mut().zip(TREES) {
        *there = batch.tree_exists(name)?;
    }
    match *operation {
        BatchOperation::Put(tree, key, length) if there[tree] => batch
            .put(TREES[tree], &[key], &vec![key ^ length as u8; length])
            .map(drop),
        BatchOperation::Refill(tree, first, byte) if there[tree] => {
            (first..=u8::MAX).try_for_each(|key| {
                match batch
                    .get(TREES[tree], &[key])?
                    .map(|entry| entry.value.len())
                {
                    Some(length @ ..2_500) => batch
                        .put(TREES[tree], &[key], &vec![byte; length])
                        .map(drop),
                    _ => Ok(()),
                }
            })
        }
        BatchOperation::Reserve(tree, key, length) if there[tree] => {
            let mut value = batch.put_reserved(TREES[tree], &[key], length)?;
            value.write_all(&vec![!key; length / 2]).expect("it fits");
            Ok(())
        }
        BatchOperation::Delete(tree, key) if there[tree] => {
            batch.delete(TREES[tree], &[key]).map(drop)
        }
        BatchOperation::DeleteRange(tree, from, to) if there[tree] => batch
            .delete_range(
                TREES[tree],
                Bound::Included(&[from]),
                Bound::Excluded(&[to]),
            )
            .map(drop),
        BatchOperation::Create(tree) => batch.create_tree(TREES[tree]).map(drop),
        BatchOperation::Drop(tree) => batch.drop_tree(TREES[tree]).map(drop),
        BatchOperation::DropPart(tree, pages) => batch.drop_tree_part(TREES[tree], pages).map(drop),
        BatchOperation::Rename(from, to) if !there[to] => {
            batch.rename_tree(TREES[from], TREES[to]).map(drop)
        }
        BatchOperation::Walk(tree, key, count) if there[tree] => {
            let mut cursor = batch.cursor_mut(TREES[tree])?;
            let mut found = cursor.seek(&[key])?;
            for number in 0..count {
                if found && number % 2 == 0 {
                    cursor.delete()?;
                } else if found {
                    cursor.put(&[number as u8; 40])?;
                }
                found = cursor.next()?;
            }
            Ok(())
        }
        BatchOperation::List => batch.list_trees().map(drop),
        BatchOperation::Add(..)
        | BatchOperation::RemoveValue(..)
        | BatchOperation::RemoveValues(..)
        | BatchOperation::DeleteMulti(_)
        | BatchOperation::DropMulti => operate_on_values(batch, operation),
        _ => Ok(()),
    }
}

fn operate_on_values(batch: &mut Batch, operation: &BatchOperation) -> Result<(), BatchError> {
    batch.create_multi_tree(MULTI)?;
    match *operation {
        BatchOperation::Add(key, first, count, length) => (0..count).try_for_each(|number| {
            let value = vec![first.wrapping_add(number as u8); length];
            batch.add(MULTI, &[key], &value).map(drop)
        }),
        BatchOperation::RemoveValue(key, value) => {
            batch.remove_value(MULTI, &[key], &[value; 40]).map(drop)
        }
        BatchOperation::RemoveValues(key, from, to) => batch
            .remove_values(
                MULTI,
                &[key],
                Bound::Included(&[from]),
                Bound::Excluded(&[to]),
            )
            .map(drop),
        BatchOperation::DeleteMulti(key) => batch.delete(MULTI, &[key]).map(drop),
        _ => batch.drop_tree(MULTI).map(drop),
    }
}

/// An open batch, and the operations that have survived its rollbacks.
struct TrackedBatch {
    batch: Batch,
    /// The surviving operations of committed transactions.
    left: Vec<Vec<BatchOperation>>,
    open: Vec<BatchOperation>,
    /// Each savepoint, with the number of operations and the sizes of the batch at that point.
    savepoints: Vec<(Savepoint, usize, (usize, usize))>,
}

impl TrackedBatch {
    fn begin(engine: &Engine) -> Self {
        let mut batch = engine.begin_batch().expect("memory");
        batch.begin_txn();
        Self {
            batch,
            left: Vec::new(),
            open: Vec::new(),
            savepoints: Vec::new(),
        }
    }

    fn sizes(&self) -> (usize, usize) {
        (self.batch.memory_bytes(), self.batch.record_bytes_bound())
    }

    fn end_txn(&mut self, commits: bool) {
        let open = std::mem::take(&mut self.open);
        if commits {
            self.batch.commit_txn();
            self.left.push(open);
        } else {
            self.batch.rollback_txn();
        }
        self.batch.begin_txn();
        for (savepoint, ..) in self.savepoints.drain(..) {
            assert!(matches!(
                self.batch.rollback_to(savepoint),
                Err(BatchError::NoSuchSavepoint)
            ));
        }
    }

    fn step(&mut self, step: &SavepointStep) {
        match step {
            SavepointStep::Do(operation) => {
                operate(&mut self.batch, operation).expect("works");
                self.open.push(operation.clone());
            }
            SavepointStep::Fail(tree, key) => {
                let savepoint = self.batch.savepoint();
                operate(&mut self.batch, &BatchOperation::Create(*tree)).expect("works");
                operate(&mut self.batch, &BatchOperation::Put(*tree, *key, 5_000)).expect("works");
                let too_long = vec![0; MAX_VALUE_BYTES + 1];
                self.batch
                    .put(TREES[*tree], &[*key], &too_long)
                    .expect_err("too long");
                self.batch.rollback_to(savepoint).expect("just created");
            }
            SavepointStep::Savepoint => {
                let savepoint = self.batch.savepoint();
                self.savepoints
                    .push((savepoint, self.open.len(), self.sizes()));
            }
            SavepointStep::RollbackTo(place) if !self.savepoints.is_empty() => {
                let place = place.index(self.savepoints.len());
                let (savepoint, left, sizes) = self.savepoints[place];
                let gone = self.savepoints.split_off(place + 1);
                self.batch.rollback_to(savepoint).expect("exists");
                self.open.truncate(left);
                assert_eq!(self.sizes(), sizes);
                for (savepoint, ..) in gone {
                    assert!(matches!(
                        self.batch.rollback_to(savepoint),
                        Err(BatchError::NoSuchSavepoint)
                    ));
                }
            }
            SavepointStep::EndTxn { commits } => self.end_txn(*commits),
            SavepointStep::RollbackTo(_) | SavepointStep::EndBatch | SavepointStep::Checkpoint => {}
        }
    }

    fn seal(mut self) -> (Option<Staged>, Vec<Vec<BatchOperation>>) {
        self.end_txn(true);
        self.batch.rollback_txn();
        (self.batch.seal(1).expect("it fits"), self.left)
    }
}

fn short(engine: &Engine, txns: &[Vec<BatchOperation>]) -> Option<Staged> {
    let mut batch = engine.begin_batch().expect("memory");
    for operations in txns {
        batch.begin_txn();
        operations
            .iter()
            .for_each(|operation| operate(&mut batch, operation).expect("works"));
        batch.commit_txn();
    }
    batch.seal(1).expect("it fits")
}

fn apply(engine: &Engine, staged: &Staged) {
    let frame = frame_of(engine, staged);
    append(engine, vec![frame.clone()]);
    engine.apply(&frame).expect("applies");
}

fn agree(steps: &[SavepointStep], seed: u64) {
    let disk = SimDisk::new(seed);
    let long_engine = create(
        &(Arc::new(disk.clone()) as Arc<dyn Disk>),
        Path::new("/long"),
        1,
    );
    let short_engine = create(
        &(Arc::new(SimDisk::new(seed)) as Arc<dyn Disk>),
        Path::new("/short"),
        1,
    );
    let mut long = TrackedBatch::begin(&long_engine);
    for step in steps.iter().chain([&SavepointStep::EndBatch]) {
        long.step(step);
        if !matches!(step, SavepointStep::EndBatch | SavepointStep::Checkpoint) {
            continue;
        }
        let (staged, left) = long.seal();
        let expected = short(&short_engine, &left);
        let bytes =
            |staged: &Option<Staged>| staged.as_ref().map(|staged| staged.payload.bytes().clone());
        assert!(bytes(&staged) == bytes(&expected), "the records differ");
        if let Some((staged, expected)) = staged.zip(expected) {
            apply(&long_engine, &staged);
            apply(&short_engine, &expected);
        }
        if matches!(step, SavepointStep::Checkpoint) {
            long_engine.checkpoint().expect("works");
            short_engine.checkpoint().expect("works");
        }
        long = TrackedBatch::begin(&long_engine);
    }
    drop(long);
    check(&long_engine);
    let expected = (
        short_engine.applied(),
        TREES.map(|tree| contents(&short_engine, tree)),
    );
    for after in [
        disk.crash(CrashChoice::LoseAll),
        disk.crash(CrashChoice::Seeded(seed)),
        disk.kill(),
    ] {
        let (engine, _) =
            Engine::open(Arc::new(after), Path::new("/long"), options()).expect("opens");
        catch_up(&engine);
        assert!((engine.applied(), TREES.map(|tree| contents(&engine, tree))) == expected);
        check(&engine);
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 60, ..ProptestConfig::default() })]
    #[test]
    #[ignore = "long"]
    fn a_rollback_leaves_no_trace(steps in prop::collection::vec(step(), 1..120), seed in any::<u64>()) {
        agree(&steps, seed);
    }
}

/// Listing the trees must not change any page.
#[test]
fn listing_trees_writes_nothing() {
    let disk: Arc<dyn Disk> = Arc::new(SimDisk::new(1));
    let engine = create(&disk, Path::new("/node"), 1);
    let mut batch = engine.begin_batch().expect("memory");
    batch.begin_txn();
    batch.create_tree("t").expect("works");
    batch.commit_txn();
    batch.begin_txn();
    let names: Vec<String> = batch
        .list_trees()
        .expect("readable")
        .into_iter()
        .map(|tree| tree.name)
        .collect();
    assert_eq!((names, batch.commit_txn()), (vec!["t".to_owned()], None));
    let staged = batch.seal(1).expect("it fits").expect("a tree was created");
    apply(&engine, &staged);
    check(&engine);
}

#[test]
fn an_invalid_savepoint_is_rejected_and_changes_nothing() {
    let disk: Arc<dyn Disk> = Arc::new(SimDisk::new(1));
    let engine = create(&disk, Path::new("/node"), 1);
    let mut batch = engine.begin_batch().expect("memory");
    batch.begin_txn();
    batch.create_tree("t").expect("works");
    let outer = batch.savepoint();
    batch.put("t", b"1", b"1").expect("works");
    let inner = batch.savepoint();
    batch.put("t", b"2", b"2").expect("works");
    batch.rollback_to(outer).expect("exists");
    batch.put("t", b"3", b"3").expect("works");
    let error = batch
        .rollback_to(inner)
        .expect_err("the savepoint was discarded");
    assert!(matches!(error, BatchError::NoSuchSavepoint), "{error}");
    assert!(
        batch.get("t", b"3").expect("readable").is_some()
            && batch.get("t", b"1").expect("readable").is_none()
    );
    batch.rollback_to(outer).expect("it stays");
    batch.commit_txn();
    batch.begin_txn();
    assert!(
        matches!(batch.rollback_to(outer), Err(BatchError::NoSuchSavepoint)),
        "of another transaction"
    );
    batch.commit_txn();
    let first = batch.seal(1).expect("it fits").expect("a tree was created");
    apply(&engine, &first);

    let mut batch = engine.begin_batch().expect("memory");
    batch.begin_txn();
    assert!(
        matches!(batch.rollback_to(outer), Err(BatchError::NoSuchSavepoint)),
        "of another batch"
    );
    let empty = batch.savepoint();
    batch.put("t", b"4", b"4").expect("works");
    batch.rollback_to(empty).expect("exists");
    assert_eq!(batch.commit_txn(), None, "all changes were undone");
    assert!(batch.seal(1).expect("nothing").is_none());
}

#[test]
fn a_write_cursor_survives_a_rollback() {
    let disk: Arc<dyn Disk> = Arc::new(SimDisk::new(1));
    let engine = create(&disk, Path::new("/node"), 1);
    let mut batch = engine.begin_batch().expect("memory");
    batch.begin_txn();
    batch.create_tree("t").expect("works");
    batch.put("t", b"a", b"").expect("works");
    batch.put("t", b"z", b"").expect("works");
    let mut cursor = batch.cursor_mut("t").expect("exists");
    let savepoint = cursor.batch().savepoint();
    cursor.batch().put("t", b"m", b"").expect("works");
    assert!(cursor.seek(b"b").expect("readable") && cursor.key() == Some(&b"m"[..]));
    cursor.batch().rollback_to(savepoint).expect("exists");
    assert!(cursor.entry().expect("readable").is_none());
    assert!(cursor.next().expect("readable") && cursor.key() == Some(&b"z"[..]));
    assert!(cursor.previous().expect("readable") && cursor.key() == Some(&b"a"[..]));
    batch.rollback_to(savepoint).expect("exists");
    batch.create_tree("u").expect("works");
    let mut cursor = batch.cursor_mut("u").expect("exists");
    cursor.batch().rollback_to(savepoint).expect("exists");
    assert!(
        matches!(cursor.first(), Err(BatchError::NoSuchTree(_))),
        "the tree was created after the savepoint"
    );
}
