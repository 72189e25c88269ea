//! The limits of a batch.

use std::ops::Bound;
use std::path::Path;
use std::sync::Arc;

use calamus_disk::ids::{DatabaseId, PageNumber};
use calamus_disk::{Disk, SimDisk};

use super::MAX_NAMES;
use super::pages::MAX_FREED_PAGES;
use super::{Batch, BatchError, PAGES_PER_RECORD};
use crate::engine::rig_test::{commit, create, identity, options};
use crate::engine::{Engine, EngineOptions};
use crate::journal::FRAME_HEADER_BYTES;
use crate::journal::JournalOptions;
use crate::store::record::{OperationKind, OperationView, ValueAt};
use crate::tree::btree::{PageSource, TreeState};
use crate::tree::page::PAGE_BYTES;

/// An engine whose journal segments hold the largest possible record.
fn engine() -> Engine {
    let disk: Arc<dyn Disk> = Arc::new(SimDisk::new(1));
    let journal = JournalOptions {
        segment_bytes: 18 << 20,
        ..options().journal
    };
    let options = EngineOptions {
        journal,
        ..options()
    };
    Engine::create(
        disk,
        Path::new("/node"),
        &identity(1),
        DatabaseId(9),
        options,
    )
    .expect("a new directory")
}

fn create_trees(batch: &mut Batch, count: usize) -> Result<(), BatchError> {
    (0..count).try_for_each(|number| batch.create_tree(&number.to_string()).map(drop))
}

#[test]
fn tree_names_are_limited_per_batch() {
    let engine = engine();
    let mut batch = engine.begin_batch().expect("memory");
    batch.begin_txn();
    let error = create_trees(&mut batch, MAX_NAMES + 1).expect_err("one too many");
    assert!(matches!(error, BatchError::TooManyTrees), "{error}");
    batch.rollback_txn();
    // The rollback has released the names.
    batch.begin_txn();
    create_trees(&mut batch, MAX_NAMES).expect("exactly the limit");
    assert!(matches!(
        batch.put("one more", b"k", b"v"),
        Err(BatchError::NoSuchTree(_))
    ));
    batch
        .put("7", b"k", b"v")
        .expect("the name is already in the table");
    batch.commit_txn();
    let staged = batch.seal(1).expect("it fits").expect("changed something");
    let record = crate::store::record::Record::decode(staged.payload.bytes()).expect("a record");
    assert_eq!(
        (record.trees.len(), record.operations.len()),
        (MAX_NAMES, MAX_NAMES + 1)
    );
}

/// An engine with a staged tree of `count` [`small_key`]s, about one per leaf. Long values fill the
/// rest of each leaf.
fn engine_with_leaves(count: usize) -> Engine {
    let engine = engine();
    for first in (0..count).step_by(250) {
        let mut batch = engine.begin_batch().expect("memory");
        batch.begin_txn();
        batch.create_tree("t").expect("works");
        for number in first..count.min(first + 250) {
            batch.put("t", &small_key(number), &[0; 8]).expect("fits");
            for filler in b'a'..b'e' {
                batch
                    .put(
                        "t",
                        &[&small_key(number)[..], &[filler]].concat(),
                        &[filler; 1900],
                    )
                    .expect("fits");
            }
        }
        batch.commit_txn();
        batch.seal(1).expect("fits").expect("changed something");
    }
    engine
}

fn small_key(number: usize) -> Vec<u8> {
    format!("{number:06}").into_bytes()
}

#[test]
fn small_operations_stop_at_the_memory_limit() {
    let engine = engine_with_leaves(3_000);
    let mut batch = engine.begin_batch().expect("memory");
    let record_bytes = 256 << 10;
    batch.limit_record(record_bytes);
    for round in 0..2 {
        batch.begin_txn();
        let error =
            (0..3_000).try_for_each(|number| batch.delete("t", &small_key(number)).map(drop));
        let error = error.expect_err("3,000 pages are 24 MiB");
        assert!(matches!(error, BatchError::TooManyPages(_)), "{error}");
        // The bitmap changes in addition to the tree.
        let limit = PAGES_PER_RECORD * record_bytes + 4 * PAGE_BYTES;
        assert!(
            (limit / 2..=limit).contains(&batch.memory_bytes()),
            "{} of {limit}",
            batch.memory_bytes()
        );
        batch.rollback_txn();
        assert!(
            batch.memory_bytes() <= 100 * PAGE_BYTES,
            "round {round}: {}",
            batch.memory_bytes()
        );
        batch.begin_txn();
        batch
            .put("t", &small_key(7), &[round; 8])
            .expect("the rollback released the memory");
        batch.commit_txn();
    }
}

#[test]
fn the_undo_log_counts_towards_memory() {
    let engine = engine_with_leaves(200);
    let mut batch = engine.begin_batch().expect("memory");
    batch.limit_record(512 << 10);
    let touch = |batch: &mut Batch, value: &[u8]| {
        batch.begin_txn();
        (0..200).try_for_each(|number| batch.put("t", &small_key(number), value).map(drop))
    };
    touch(&mut batch, &[1; 8]).expect("200 pages are 1.6 MiB of 2 MiB");
    batch.commit_txn();
    let before = batch.memory_bytes();
    touch(&mut batch, &[2; 8]).expect("for values of the same length, only the cells are kept");
    assert!((200 * 8..200 * 100).contains(&(batch.memory_bytes() - before)));
    batch.rollback_txn();
    let error =
        touch(&mut batch, &[3; 9]).expect_err("each page is kept as it was, and copied again");
    assert!(matches!(error, BatchError::TooManyPages(_)), "{error}");
    batch.rollback_txn();
    assert_eq!(
        batch
            .get("t", &small_key(0))
            .expect("readable")
            .expect("exists")
            .value
            .to_vec()
            .expect("8 bytes"),
        [1; 8]
    );
}

/// Runs `test` in the second transaction of a batch. The first has set key `k` of tree `t` to 100
/// ones.
fn with_a_changed_leaf(test: impl FnOnce(&mut Batch)) {
    let disk: Arc<dyn Disk> = Arc::new(SimDisk::new(1));
    let engine = create(&disk, Path::new("/node"), 1);
    let mut batch = engine.begin_batch().expect("memory");
    batch.begin_txn();
    batch.create_tree("t").expect("works");
    batch.put("t", b"k", &[1; 100]).expect("fits");
    batch.commit_txn();
    batch.begin_txn();
    test(&mut batch);
}

#[test]
fn rewriting_a_cell_keeps_the_undo_log_bounded() {
    with_a_changed_leaf(|batch| {
        let before = batch.memory_bytes();
        for byte in 2..=u8::MAX {
            batch.put("t", b"k", &[byte; 100]).expect("fits");
        }
        assert!(
            batch.memory_bytes() < before + 2 * PAGE_BYTES,
            "from {before} to {}",
            batch.memory_bytes()
        );
        batch.rollback_txn();
        assert_eq!(batch.memory_bytes(), before);
        let entry = batch.get("t", b"k").expect("readable").expect("exists");
        assert_eq!(entry.value.to_vec().expect("inline"), [1; 100]);
    });
}

#[test]
fn inserts_into_one_leaf_save_their_parts_once_and_then_the_page() {
    let engine = engine_with_leaves(200);
    let mut batch = engine.begin_batch().expect("memory");
    batch.begin_txn();
    for number in 0..200 {
        batch.put("t", &small_key(number), &[1; 8]).expect("fits");
    }
    batch.create_tree("short").expect("works");
    batch.put("short", b"k", b"").expect("fits");
    batch.commit_txn();
    let before = batch.memory_bytes();
    let root = batch.tree("short").expect("exists").state.root;
    let leaf = |batch: &Batch| *batch.page(root.expect("a leaf")).expect("dirty").bytes();
    let leaf_before = leaf(&batch);

    for inserts in [1, 200] {
        batch.begin_txn();
        for byte in 0..inserts {
            batch.put("short", &[b'a', byte], b"new").expect("fits");
        }
        let pages_saved = (batch.memory_bytes() - before) / PAGE_BYTES;
        assert_eq!(pages_saved, usize::from(inserts > 1));
        batch.rollback_txn();
        assert!(leaf(&batch) == leaf_before, "{inserts} inserts");
    }
}

#[test]
fn filling_a_reserved_value_needs_no_memory() {
    with_a_changed_leaf(|batch| {
        let mut value = batch.put_reserved("t", b"k", 100).expect("fits");
        value.pages.limit_memory(0);
        assert_eq!(value.chunk().expect("the leaf is already saved").len(), 100);
    });
}

#[test]
fn many_pages_that_change_a_little_fit_a_record() {
    let engine = engine_with_leaves(2_500);
    let mut batch = engine.begin_batch().expect("memory");
    batch.begin_txn();
    for number in 0..2_500 {
        batch.put("t", &small_key(number), &[7; 8]).expect("fits");
    }
    batch.commit_txn();
    assert!(
        batch.memory_bytes() > 2_000 * PAGE_BYTES,
        "{}",
        batch.memory_bytes()
    );
    assert!(
        batch.check_record_bound().is_err(),
        "the bound exceeds the frame"
    );
    let staged = batch
        .seal(1)
        .expect("and yet it fits")
        .expect("changed something");
    assert!(
        staged.payload.bytes().len() < 1 << 20,
        "{}",
        staged.payload.bytes().len()
    );
}

#[test]
fn a_freed_run_counts_once() {
    let engine = engine();
    let mut batch = engine.begin_batch().expect("memory");
    batch.begin_txn();
    batch.create_tree("t").expect("new");
    batch.put("t", b"k", &vec![1; 8 << 20]).expect("fits");
    batch.commit_txn();
    batch.seal(1).expect("fits").expect("changed something");
    let mut batch = engine.begin_batch().expect("memory");
    batch.begin_txn();
    let before = batch.record_bytes_bound();
    batch.drop_tree("t").expect("works");
    batch.commit_txn();
    let grown = batch.record_bytes_bound() - before;
    assert!(
        grown < 4 * PAGE_BYTES,
        "1,027 pages in a run, and the bitmap: {grown}"
    );
    let staged = batch.seal(1).expect("fits").expect("changed something");
    let record = crate::store::record::Record::decode(staged.payload.bytes()).expect("a record");
    assert!(
        record.freed.iter().map(|(_, count)| count).sum::<u32>() > 1_024 && record.freed.len() <= 2,
        "{:?}",
        record.freed
    );
}

/// 60,000 pairs of a put and a range deletion. A linear search of the batch's operations would take
/// minutes.
#[test]
fn range_cost_does_not_grow_with_the_batch() {
    let engine = engine();
    let mut batch = engine.begin_batch().expect("memory");
    batch.begin_txn();
    batch.create_tree("t").expect("new");
    let pairs = 60_000;
    for number in 0..pairs {
        let key = small_key(number);
        batch.put("t", &key, &key).expect("fits");
        if number % 1_000 != 0 {
            let deleted = batch
                .delete_range("t", Bound::Included(&key), Bound::Included(&key))
                .expect("works");
            assert_eq!(deleted, 1);
        }
    }
    batch.commit_txn();
    let staged = batch.seal(1).expect("fits").expect("changed something");
    let record = crate::store::record::Record::decode(staged.payload.bytes()).expect("a record");
    let in_place = |operation: &&OperationView| matches!(operation.value, ValueAt::Span(..));
    assert_eq!(
        record.operations.iter().filter(in_place).count(),
        60,
        "puts that are still in the tree"
    );
    for operation in &record.operations {
        if operation.kind == OperationKind::Put && !in_place(&operation) {
            assert_eq!(operation.value, ValueAt::Inline(operation.key.clone()));
        }
    }
}

/// A rollback discards the values that earlier puts saved, and removes them from the size bound.
#[test]
fn the_bound_holds_after_a_rollback() {
    let engine = engine();
    let mut batch = engine.begin_batch().expect("memory");
    batch.begin_txn();
    batch.create_tree("t").expect("new");
    for number in 0..100 {
        batch
            .put("t", &small_key(number), &vec![1; 20_000])
            .expect("fits");
    }
    batch.commit_txn();
    batch.begin_txn();
    batch.put("t", b"other", &[3; 5_000]).expect("fits");
    batch
        .delete_range("t", Bound::Unbounded, Bound::Unbounded)
        .expect("works");
    batch.rollback_txn();
    // The values are only in the pages again.
    let bound = batch.record_bytes_bound();
    let bytes = batch
        .seal(1)
        .expect("fits")
        .expect("changed something")
        .payload
        .bytes()
        .len();
    assert!(
        (2_000_000..3_000_000).contains(&bytes) && bytes <= bound,
        "{bytes}, at most {bound}"
    );
    assert!(
        bound < bytes + bytes / 2,
        "{bound} for {bytes}: undone changes are not counted"
    );
}

/// The bound includes the changes that sealing makes to the tree of trees.
#[test]
fn the_bound_includes_the_tree_of_trees() {
    let engine = engine();
    for round in 0..3 {
        let mut batch = engine.begin_batch().expect("memory");
        batch.begin_txn();
        for number in 0..1_000 {
            let name = format!("{number:0200}");
            match round {
                0 => assert!(batch.create_tree(&name).expect("works")),
                1 => drop(batch.put(&name, b"k", b"v").expect("works")),
                _ => assert!(
                    batch
                        .rename_tree(&name, &format!("{number:0150}"))
                        .expect("works")
                ),
            }
        }
        batch.commit_txn();
        let bound = batch.record_bytes_bound();
        // The bound for a thousand leaves and renamed trees exceeds a frame.
        let bytes = batch
            .seal(1)
            .expect("fits")
            .expect("changed something")
            .payload
            .bytes()
            .len();
        assert!(bytes <= bound, "round {round}: {bytes}, at most {bound}");
    }
}

#[test]
fn a_bound_longer_than_a_key_is_rejected() {
    let engine = engine();
    let mut batch = engine.begin_batch().expect("memory");
    batch.begin_txn();
    batch.create_tree("t").expect("new");
    batch.put("t", b"k", b"v").expect("fits");
    let long = vec![b'x'; 70_000];
    for (start, end) in [
        (Bound::Unbounded, Bound::Excluded(&long[..])),
        (Bound::Included(&long[..]), Bound::Unbounded),
    ] {
        let refused = batch.delete_range("t", start, end);
        assert!(
            matches!(refused, Err(BatchError::KeyLength(70_000))),
            "{refused:?}"
        );
    }
    assert_eq!(
        batch
            .delete_range("t", Bound::Included(&[]), Bound::Unbounded)
            .expect("an empty bound is valid"),
        1
    );
}

/// A leader that only reads must not read all bitmaps again for each batch.
#[test]
fn an_empty_batch_keeps_the_cached_allocator() {
    let engine = engine();
    assert_eq!(
        engine.status().free_pages,
        None,
        "nothing was executed here yet"
    );
    drop(engine.begin_batch().expect("memory"));
    assert!(
        engine.status().free_pages.is_some(),
        "it is kept for the next batch"
    );
    let mut batch = engine.begin_batch().expect("memory");
    batch.begin_txn();
    batch.create_tree("t").expect("new");
    batch.put("t", b"k", b"v").expect("fits");
    batch.commit_txn();
    batch.seal(1).expect("fits").expect("changed something");
    engine.drop_staged();
    assert_eq!(
        engine.status().free_pages,
        None,
        "the allocator is dropped with the staged state"
    );
}

/// A tree that would free more pages than a batch may is refused before its pages are read.
#[test]
fn dropping_too_large_a_tree_fails_before_any_read() {
    let engine = engine();
    let mut batch = engine.begin_batch().expect("memory");
    batch.begin_txn();
    batch.create_tree("t").expect("new");
    // The root page does not exist.
    let root = Some(PageNumber(u32::MAX));
    let height = 4;
    let huge = TreeState {
        root,
        height,
        entries: 1,
        pages: MAX_FREED_PAGES + 1,
        ..TreeState::default()
    };
    *batch.trees.open(&batch.pages, "t").expect("a name") = Some(huge);
    let error = batch.drop_tree("t").expect_err("too large");
    assert!(matches!(&error, BatchError::TooManyPages(_)), "{error}");
    assert!(batch.pages.may_free(MAX_FREED_PAGES).is_ok());
}

/// A frame cannot span segments, so a larger record is rejected before anything is written.
#[test]
fn seal_rejects_a_record_larger_than_a_segment() {
    let disk: Arc<dyn Disk> = Arc::new(SimDisk::new(1));
    let engine = create(&disk, Path::new("/node"), 1);
    let mut batch = engine.begin_batch().expect("memory");
    batch.begin_txn();
    batch.create_tree("t").expect("new");
    for key in 0..4_u8 {
        batch
            .put("t", &[key], &[key; 300_000])
            .expect("fits the batch");
    }
    batch.commit_txn();
    let limit = (1 << 20) - 4096 - 64 - 64 - FRAME_HEADER_BYTES;
    let refused = batch.seal(1).map(drop);
    assert!(
        matches!(refused, Err(BatchError::TooLarge { bytes, limit: found }) if bytes > limit && found == limit)
    );
    assert!(
        commit(&engine, |batch| drop(batch.create_tree("t"))).is_some(),
        "the next batch works"
    );
}
