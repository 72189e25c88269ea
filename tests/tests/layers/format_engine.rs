//! The engine's part in indexes: the format versions, the embedded database, and closed directories.

use std::ops::Bound::Unbounded;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::Arc;

use calamus_disk::ids::{LogId, LogIndex, PageNumber, Term};
use calamus_engine::backup::Promotion;
use calamus_engine::offline::{PageContent, inspect_page, read_directory, salvage};
use calamus_engine::replica::{Frame, FrameKind};
use calamus_engine::tree::btree::PageSource;
use calamus_engine::txn::INDEXED_TREES;
use calamus_engine::{Batch, BatchError, Database, Disk, RealDisk, WriteError};
use tempfile::TempDir;

const DERIVED: &str = "$index.derived.1";

fn disk() -> Arc<dyn Disk> {
    Arc::new(RealDisk::new())
}

/// The format version in page 0 of a state.
fn format_of(state: &impl PageSource) -> u8 {
    state.page(PageNumber(0)).unwrap().bytes()[24]
}

/// The format version of a closed directory, as of its last checkpoint.
pub fn stored_format(directory: &Path) -> u8 {
    format_of(&read_directory(&disk(), directory, None).unwrap())
}

/// Damages the leaf that begins with `key`.
pub fn damage_leaf(directory: &Path, key: &str) {
    let data = std::fs::File::options()
        .write(true)
        .open(directory.join("g1/data"))
        .unwrap();
    let inspect = |number| inspect_page(&disk(), directory, PageNumber(number)).unwrap();
    let mut damaged = 0;
    for page in (0..).map_while(inspect) {
        if let PageContent::Leaf(entries) = page.content
            && entries[0].key == key.as_bytes()
        {
            data.write_all_at(b"rot", page.offset + 4000).unwrap();
            damaged += 1;
        }
    }
    assert_eq!(damaged, 1, "leaves that begin with {key}");
}

fn last_index(database: &Database) -> LogIndex {
    database.engine().applied().log_id.unwrap().index
}

/// The format versions of page 0 and of the last record.
fn versions(database: &Database) -> (u8, u8) {
    let last = last_index(database);
    let frames = database.engine().read_frames(last, last.next(), 1).unwrap();
    (format_of(&database.read()), frames[0].payload().bytes()[4])
}

/// A closed database in which the trees `birds` and the missing `gone` count as indexed.
fn indexed_directory() -> TempDir {
    let directory = tempfile::tempdir().unwrap();
    let database = Database::open(directory.path()).unwrap();
    let entries = [
        ("birds", "heron"),
        ("fish", "perch"),
        (DERIVED, "grey"),
        (INDEXED_TREES, "birds"),
        (INDEXED_TREES, "gone"),
    ];
    let mut txn = database.begin_write().unwrap();
    for (tree, key) in entries {
        txn.create_tree(tree).unwrap();
        txn.put(tree, key.as_bytes(), b"index").unwrap();
    }
    txn.commit().unwrap();
    directory
}

#[test]
fn only_a_committed_first_index_raises_the_versions() {
    let directory = tempfile::tempdir().unwrap();
    let database = Database::open(directory.path()).unwrap();
    let mut txn = database.begin_write().unwrap();
    txn.create_tree("birds").unwrap();
    let savepoint = txn.savepoint();
    txn.create_tree(INDEXED_TREES).unwrap();
    txn.rollback_to(savepoint).unwrap();
    txn.commit().unwrap();
    assert_eq!(versions(&database), (3, 2), "after a rollback");

    let mut batch = database.engine().begin_batch().unwrap();
    batch.begin_txn();
    batch.create_tree(INDEXED_TREES).unwrap();
    batch.commit_txn();
    batch.seal(1).unwrap();
    database.engine().drop_staged();
    database.write(|txn| txn.create_tree("fish")).unwrap();
    assert_eq!(versions(&database), (3, 2), "after a lost batch");

    database
        .write(|txn| txn.create_tree(INDEXED_TREES))
        .unwrap();
    assert_eq!(versions(&database), (4, 4));
    database
        .write(|txn| txn.put(INDEXED_TREES, b"birds", b"index"))
        .unwrap();
    assert_eq!(versions(&database), (4, 2));

    drop(database);
    let database = Database::open(directory.path()).unwrap();
    database.write(|txn| txn.drop_tree("fish")).unwrap();
    assert_eq!(versions(&database), (4, 2), "after a restart");
}

#[test]
fn the_record_of_a_promotion_keeps_the_format() {
    let directory = indexed_directory();
    let database = Database::open(directory.path()).unwrap();
    let engine = database.engine();
    let promotion = Promotion::of(engine, Term(2), 1);
    let record = engine
        .promotion_record(promotion, u64::MAX, 1, |_| Ok(()))
        .unwrap();
    let log_id = LogId::new(2, last_index(&database).next().0);
    let frame = Frame::encode(FrameKind::Record, log_id, None, engine.last_chain(), record);
    engine.append(vec![frame.clone()], Box::new(drop)).unwrap();
    engine.apply(&frame).unwrap();
    assert_eq!(engine.forks().unwrap().len(), 1);
    assert_eq!(versions(&database), (4, 3));
}

#[test]
fn the_embedded_database_changes_no_indexed_tree() {
    type Change = fn(&mut Batch) -> Result<(), BatchError>;
    let changes: [(&str, Change); 11] = [
        ("birds", |txn| txn.put("birds", b"robin", b"").map(drop)),
        ("birds", |txn| {
            txn.put_reserved("birds", b"robin", 3).map(drop)
        }),
        ("birds", |txn| txn.delete("birds", b"heron").map(drop)),
        ("birds", |txn| {
            txn.delete_range("birds", Unbounded, Unbounded).map(drop)
        }),
        ("birds", |txn| txn.drop_tree("birds").map(drop)),
        ("birds", |txn| txn.drop_tree_part("birds", 1).map(drop)),
        ("birds", |txn| txn.rename_tree("birds", "fowl").map(drop)),
        ("gone", |txn| txn.rename_tree("fish", "gone").map(drop)),
        ("birds", |txn| {
            let mut cursor = txn.cursor_mut("birds")?;
            cursor.first()?;
            cursor.put(b"white").map(drop)
        }),
        (DERIVED, |txn| txn.delete(DERIVED, b"grey").map(drop)),
        (INDEXED_TREES, |txn| {
            txn.delete("birds", b"heron")?;
            txn.drop_tree(INDEXED_TREES).map(drop)
        }),
    ];
    let directory = indexed_directory();
    let database = Database::open(directory.path()).unwrap();
    let before = database.engine().applied();
    for (tree, change) in changes {
        let mut held = database.begin_write().unwrap();
        held.put("fish", b"pike", b"").unwrap();
        change(&mut held).unwrap();
        for error in [
            held.commit().unwrap_err(),
            database.write(change).unwrap_err(),
        ] {
            let WriteError::Batch(BatchError::Indexed(named)) = error else {
                panic!("{error}");
            };
            assert_eq!(named, tree);
        }
    }
    assert_eq!(database.engine().applied(), before);
    database.write(|txn| txn.put("fish", b"pike", b"")).unwrap();
}

#[test]
fn a_salvage_keeps_the_format_and_only_a_complete_one_keeps_indexes() {
    // The last case loses the names of all trees.
    for damaged_key in [None, Some("perch"), Some("birds"), Some(DERIVED)] {
        let directory = indexed_directory();
        let database = Database::open(directory.path()).unwrap();
        database.engine().checkpoint().unwrap();
        drop(database);
        if let Some(key) = damaged_key {
            damage_leaf(directory.path(), key);
        }

        let to = tempfile::tempdir().unwrap();
        let report = salvage(&disk(), directory.path(), to.path(), &mut |_| {}).unwrap();
        let state = read_directory(&disk(), to.path(), None).unwrap();
        assert_eq!(format_of(&state), 4, "{report:?}");
        let has_index = state.tree_info(DERIVED).unwrap().is_some();
        assert_eq!(has_index, damaged_key.is_none(), "{report:?}");
        assert_eq!(report.trees.contains_key(DERIVED), has_index);
    }
}

#[test]
fn a_closed_directory_is_read_with_the_changes_in_its_journal() {
    let directory = indexed_directory();
    let database = Database::open(directory.path()).unwrap();
    database.engine().checkpoint().unwrap();
    let values = [
        b"green".to_vec(),
        b"gold".to_vec(),
        vec![7; 20_000],
        Vec::new(),
    ];
    let mut states = Vec::new();
    for value in values {
        database
            .write(|txn| txn.put("fish", b"perch", &value))
            .unwrap();
        states.push((last_index(&database), value));
    }
    drop(database);

    for (index, value) in states {
        let state = read_directory(&disk(), directory.path(), Some(index)).unwrap();
        let entry = state.get("fish", b"perch").unwrap().unwrap();
        assert_eq!(entry.value.to_vec().unwrap(), value);
    }
}
