//! Compares a write cursor with a map, with writes through the cursor and through the batch.

use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::Arc;

use calamus_disk::{Disk, RealDisk};
use proptest::prelude::*;

use super::{Batch, BatchError, WriteCursor};
use crate::engine::rig_test::{commit, contents, create};

type CursorModel = BTreeMap<Vec<u8>, Vec<u8>>;

#[derive(Clone, Debug)]
enum CursorStep {
    First,
    Last,
    Seek(u16),
    SeekBack(u16),
    Next,
    Previous,
    Put(u8, usize),
    Delete,
    PutBeside(u16, usize),
    DeleteBeside(u16),
    DeleteRangeBeside(u16, u16),
}

fn step() -> impl Strategy<Value = CursorStep> {
    prop_oneof![
        1 => Just(CursorStep::First),
        1 => Just(CursorStep::Last),
        3 => (0..400_u16).prop_map(CursorStep::Seek),
        3 => (0..400_u16).prop_map(CursorStep::SeekBack),
        12 => Just(CursorStep::Next),
        12 => Just(CursorStep::Previous),
        6 => (any::<u8>(), 0..3_000_usize).prop_map(|(byte, bytes)| CursorStep::Put(byte, bytes)),
        8 => Just(CursorStep::Delete),
        6 => (0..400_u16, 0..600_usize).prop_map(|(key, bytes)| CursorStep::PutBeside(key, bytes)),
        4 => (0..400_u16).prop_map(CursorStep::DeleteBeside),
        1 => (0..400_u16, 0..60_u16).prop_map(|(key, count)| CursorStep::DeleteRangeBeside(key, count)),
    ]
}

/// The expected position of the cursor.
#[derive(Clone, Debug, PartialEq)]
enum ExpectedPosition {
    Unpositioned,
    At(Vec<u8>),
    BeforeFirst,
    AfterLast,
}

fn key_of(key: u16) -> Vec<u8> {
    key.to_be_bytes().to_vec()
}

fn above<'m>(map: &'m CursorModel, key: Bound<&[u8]>) -> Option<&'m Vec<u8>> {
    map.range::<[u8], _>((key, Bound::Unbounded))
        .next()
        .map(|(key, _)| key)
}

fn below<'m>(map: &'m CursorModel, key: Bound<&[u8]>) -> Option<&'m Vec<u8>> {
    map.range::<[u8], _>((Bound::Unbounded, key))
        .next_back()
        .map(|(key, _)| key)
}

/// The position of the model after a step.
fn moved(map: &CursorModel, position: &ExpectedPosition, step: &CursorStep) -> ExpectedPosition {
    let ahead = |key: Option<&Vec<u8>>| {
        key.cloned()
            .map_or(ExpectedPosition::AfterLast, ExpectedPosition::At)
    };
    let back = |key: Option<&Vec<u8>>| {
        key.cloned()
            .map_or(ExpectedPosition::BeforeFirst, ExpectedPosition::At)
    };
    match (step, position) {
        (CursorStep::First, _)
        | (CursorStep::Next, ExpectedPosition::Unpositioned | ExpectedPosition::BeforeFirst) => {
            ahead(map.keys().next())
        }
        (CursorStep::Last, _)
        | (CursorStep::Previous, ExpectedPosition::Unpositioned | ExpectedPosition::AfterLast) => {
            back(map.keys().next_back())
        }
        (CursorStep::Seek(key), _) => ahead(above(map, Bound::Included(&key_of(*key)))),
        (CursorStep::SeekBack(key), _) => back(below(map, Bound::Included(&key_of(*key)))),
        (CursorStep::Next, ExpectedPosition::At(key)) => ahead(above(map, Bound::Excluded(key))),
        (CursorStep::Previous, ExpectedPosition::At(key)) => back(below(map, Bound::Excluded(key))),
        (_, position) => position.clone(),
    }
}

fn take(
    cursor: &mut WriteCursor<'_>,
    map: &mut CursorModel,
    position: &mut ExpectedPosition,
    step: &CursorStep,
) -> Result<(), BatchError> {
    *position = moved(map, position, step);
    let there = match step {
        CursorStep::First => Some(cursor.first()?),
        CursorStep::Last => Some(cursor.last()?),
        CursorStep::Seek(key) => Some(cursor.seek(&key_of(*key))?),
        CursorStep::SeekBack(key) => Some(cursor.seek_back(&key_of(*key))?),
        CursorStep::Next => Some(cursor.next()?),
        CursorStep::Previous => Some(cursor.previous()?),
        CursorStep::Put(byte, bytes) => {
            if let ExpectedPosition::At(key) = &*position {
                let value = vec![*byte; *bytes];
                let replaced = cursor.put(&value)?.is_some();
                assert_eq!(replaced, map.insert(key.clone(), value).is_some());
            }
            None
        }
        CursorStep::Delete => {
            let deleted = cursor.delete()?.is_some();
            let there = if let ExpectedPosition::At(key) = &*position {
                map.remove(key).is_some()
            } else {
                false
            };
            assert_eq!(deleted, there);
            None
        }
        CursorStep::PutBeside(key, bytes) => {
            cursor.batch().put("t", &key_of(*key), &vec![9; *bytes])?;
            map.insert(key_of(*key), vec![9; *bytes]);
            None
        }
        CursorStep::DeleteBeside(key) => {
            let deleted = cursor.batch().delete("t", &key_of(*key))?.is_some();
            assert_eq!(deleted, map.remove(&key_of(*key)).is_some());
            None
        }
        CursorStep::DeleteRangeBeside(key, count) => {
            let start = key_of(*key);
            let end = key_of(key + count);
            let counted =
                cursor
                    .batch()
                    .count_range("t", Bound::Included(&start), Bound::Excluded(&end))?;
            let gone =
                cursor
                    .batch()
                    .delete_range("t", Bound::Included(&start), Bound::Excluded(&end))?;
            let before = map.len();
            map.retain(|key, _| *key < start || *key >= end);
            assert_eq!((counted, gone), (gone, (before - map.len()) as u64));
            None
        }
    };
    let at = if let ExpectedPosition::At(key) = &*position {
        Some(key.as_slice())
    } else {
        None
    };
    assert_eq!(cursor.key(), at);
    assert!(there.is_none_or(|there| there == at.is_some()));
    let found = cursor
        .entry()?
        .map(|entry| entry.value.to_vec())
        .transpose()?;
    assert_eq!(found.as_ref(), at.and_then(|key| map.get(key)));
    Ok(())
}

fn filled(batch: &mut Batch, map: &mut CursorModel) {
    batch.create_tree("t").unwrap();
    for key in (0..400_u16).step_by(2) {
        batch.put("t", &key_of(key), &[7; 150]).unwrap();
        map.insert(key_of(key), vec![7; 150]);
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 48, ..ProptestConfig::default() })]

    #[test]
    fn a_write_cursor_agrees_with_a_map(steps in prop::collection::vec(step(), 1..120)) {
        let home = tempfile::tempdir().unwrap();
        let disk: Arc<dyn Disk> = Arc::new(RealDisk::new());
        let engine = create(&disk, home.path(), 1);
        let mut map = CursorModel::new();
        commit(&engine, |batch| {
            filled(batch, &mut map);
            let mut cursor = batch.cursor_mut("t").unwrap();
            let mut position = ExpectedPosition::Unpositioned;
            for step in &steps {
                take(&mut cursor, &mut map, &mut position, step).unwrap();
            }
        });
        assert_eq!(contents(&engine, "t"), map);
    }
}

#[test]
fn deleting_during_a_scan_visits_each_entry_once() {
    for back in [false, true] {
        let home = tempfile::tempdir().unwrap();
        let disk: Arc<dyn Disk> = Arc::new(RealDisk::new());
        let engine = create(&disk, home.path(), 1);
        let mut map = CursorModel::new();
        commit(&engine, |batch| {
            filled(batch, &mut map);
            let mut cursor = batch.cursor_mut("t").unwrap();
            let mut met = Vec::new();
            let step = |cursor: &mut WriteCursor<'_>| {
                if back {
                    cursor.previous()
                } else {
                    cursor.next()
                }
            };
            while step(&mut cursor).unwrap() {
                met.push(cursor.key().unwrap().to_vec());
                assert!(cursor.delete().unwrap().is_some());
                assert!(cursor.delete().unwrap().is_none() && cursor.entry().unwrap().is_none());
            }
            let mut expected: Vec<_> = map.keys().cloned().collect();
            if back {
                expected.reverse();
            }
            assert_eq!(met, expected);
        });
        assert!(contents(&engine, "t").is_empty());
    }
}

#[test]
fn a_write_cursor_needs_an_existing_tree() {
    let home = tempfile::tempdir().unwrap();
    let disk: Arc<dyn Disk> = Arc::new(RealDisk::new());
    let engine = create(&disk, home.path(), 1);
    commit(&engine, |batch| {
        assert!(matches!(
            batch.cursor_mut("t").err(),
            Some(BatchError::NoSuchTree(_))
        ));
    });
}
