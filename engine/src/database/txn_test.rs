//! Transactions as closures, tree views and iterators.

use std::collections::BTreeMap;
use std::error::Error;
use std::ops::{Bound, RangeBounds};
use std::panic::{AssertUnwindSafe, catch_unwind};

use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use super::{Database, WriteError};
use crate::tree::btree::{MAX_VALUE_BYTES, PageSource, ReadError};
use crate::txn::{BatchError, DropProgress, Tree};

/// A database with the empty tree "t".
fn open() -> (tempfile::TempDir, Database) {
    let directory = tempfile::tempdir().unwrap();
    let database = Database::open(directory.path()).unwrap();
    database.transact(|txn| txn.create_tree("t")).unwrap();
    (directory, database)
}

fn keys(database: &Database) -> Vec<String> {
    let snapshot = database.snapshot();
    let entries = snapshot.tree("t").unwrap().iter().unwrap();
    entries
        .map(|entry| String::from_utf8(entry.unwrap().key().to_vec()).unwrap())
        .collect()
}

/// Compares random ranges, consumed from the front, from the back and from both ends.
fn compare<S: PageSource>(tree: Tree<'_, S>, model: &BTreeMap<[u8; 2], Vec<u8>>) {
    let mut random = SmallRng::seed_from_u64(1);
    for round in 0..600 {
        let mut bound = || {
            // Small keys often produce equal and adjacent bounds.
            let key = random
                .random_range(0..[6, 620_u16][round % 2])
                .to_be_bytes();
            [Bound::Included(key), Bound::Excluded(key), Bound::Unbounded]
                [random.random_range(0..3)]
        };
        let range = (bound(), bound());
        let mut expected = model.iter().filter(|(key, _)| range.contains(*key));
        assert_eq!(
            tree.count_range(range).unwrap(),
            expected.clone().count() as u64,
            "{range:?}"
        );
        let mut entries = tree.range(range).unwrap();
        loop {
            let forward = random.random_bool([1.0, 0.0, 0.5][round % 3]);
            let (found, next) = if forward {
                (entries.next(), expected.next())
            } else {
                (entries.next_back(), expected.next_back())
            };
            let found = found
                .map(Result::unwrap)
                .map(|entry| (entry.key().to_vec(), entry.value().to_vec().unwrap()));
            assert_eq!(
                found,
                next.map(|(key, value)| (key.to_vec(), value.clone())),
                "{range:?}"
            );
            if next.is_none() {
                break;
            }
        }
        assert!(
            entries.next().is_none() && entries.next_back().is_none(),
            "{range:?}"
        );
    }
    assert_eq!(
        tree.prefix([1]).unwrap().count(),
        model.range([1, 0]..[2, 0]).count()
    );
}

#[test]
fn ranges_agree_with_a_map_in_transactions_and_snapshots() {
    let (_directory, database) = open();
    let before = database.snapshot();
    let entry = |key: u16| {
        (
            key.to_be_bytes(),
            vec![
                key as u8;
                if key.is_multiple_of(100) {
                    20_000
                } else {
                    key.into()
                }
            ],
        )
    };
    let model: BTreeMap<_, _> = (2..600).step_by(2).map(entry).collect();
    let committed = database.transact(|txn| {
        model
            .iter()
            .try_for_each(|(key, value)| txn.put("t", key, value).map(drop))?;
        txn.tree("t").map(|tree| compare(tree, &model))
    });
    let after = database.snapshot();
    let tree = after.tree("t").unwrap();
    compare(tree, &model);
    assert_eq!(
        tree.iter()
            .unwrap()
            .next()
            .map(|entry| entry.unwrap().version()),
        committed.unwrap().txn_id
    );
    compare(before.tree("t").unwrap(), &BTreeMap::new());
}

#[test]
fn an_application_error_rolls_back() {
    let (_directory, database) = open();
    let result = database.transact(|txn| -> Result<(), Box<dyn Error>> {
        txn.put("t", "lost", "")?;
        Err("out of stock".into())
    });
    assert_eq!(result.unwrap_err().to_string(), "out of stock");
    database.transact(|txn| txn.put("t", "kept", "")).unwrap();
    assert_eq!(keys(&database), ["kept"]);
}

#[test]
fn a_panic_rolls_back_and_propagates() {
    let (_directory, database) = open();
    let panics =
        || database.transact(|txn| txn.put("t", "lost", "").map(|_| panic!("in the closure")));
    assert_eq!(
        catch_unwind(AssertUnwindSafe(panics))
            .unwrap_err()
            .downcast_ref(),
        Some(&"in the closure")
    );
    database.transact(|txn| txn.put("t", "kept", "")).unwrap();
    assert_eq!(keys(&database), ["kept"]);
}

#[test]
fn a_half_done_write_fails_the_transaction_even_if_its_error_is_ignored() {
    let (_directory, database) = open();
    let value = vec![1; MAX_VALUE_BYTES];
    let result = database.transact(|txn| {
        assert!((0..20).any(|key| txn.put("t", [key], &value).is_err()));
        assert!(txn.tree("t").is_err() && txn.delete("t", [0]).is_err());
        Ok(())
    });
    assert!(
        matches!(result, Err(WriteError::Batch(BatchError::TooManyPages(_)))),
        "{result:?}"
    );
    database.transact(|txn| txn.put("t", "kept", "")).unwrap();
    assert_eq!(keys(&database), ["kept"]);
}

#[test]
fn a_transaction_continues_after_invalid_arguments() {
    let (_directory, database) = open();
    let result = database.transact(|txn| {
        assert!(txn.put("missing", "k", "").is_err() && txn.put("t", "", "").is_err());
        assert!(matches!(
            database.transact(|_| Ok(())),
            Err(WriteError::Nested)
        ));
        txn.put("t", "kept", "")
    });
    result.unwrap();
    assert_eq!(keys(&database), ["kept"]);
    assert!(matches!(
        database.snapshot().tree("missing"),
        Err(BatchError::NoSuchTree(_))
    ));
}

#[test]
fn every_write_operation_takes_effect() {
    let (_directory, database) = open();
    let result = database.transact(|txn| -> Result<(), WriteError> {
        txn.create_multi_tree("m")?;
        for name in ["a", "b", "c", "d"] {
            txn.put_reserved("t", name, 1)?.chunk()?.fill(7);
            txn.add("m", "k", name)?;
        }
        assert_eq!(
            (
                txn.delete_range("t", "b".."d")?,
                txn.remove_values("m", "k", ..="b")?
            ),
            (2, 2)
        );
        assert!(txn.delete("t", "a")?.is_some() && txn.remove_value("m", "k", "c")?);
        let savepoint = txn.savepoint();
        assert!(txn.rename_tree("t", "u")? && txn.drop_tree("u")?);
        assert_eq!(txn.drop_tree_part("m", 10)?, DropProgress::Dropped);
        txn.rollback_to(savepoint)?;
        let multi = txn.tree("m")?;
        assert!(multi.contains("k", "d")? && multi.count_values("k")? == 1);
        assert!(matches!(multi.iter(), Err(ReadError::OtherKind(_))));
        Ok(())
    });
    result.unwrap();
    assert_eq!(keys(&database), ["d"]);
}
