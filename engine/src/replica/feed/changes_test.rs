//! Every kind of operation is decoded correctly, however its value is stored in the frame.

use std::ops::Bound;
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use calamus_disk::ids::TxnId;
use calamus_disk::{Disk, SimDisk};

use super::{Change, ChangeKind, FrameChanges, KeyBounds};
use crate::engine::rig_test::{commit, create};
use crate::journal::{Frame, FrameKind, Payload};
use crate::txn::Batch;

/// The changes of `work`, run as one transaction after `before`.
fn changes_of(before: impl FnOnce(&mut Batch), work: impl FnOnce(&mut Batch)) -> FrameChanges {
    let disk: Arc<dyn Disk> = Arc::new(SimDisk::new(1));
    let engine = create(&disk, Path::new("/node"), 1);
    commit(&engine, before);
    FrameChanges::decode(commit(&engine, work).expect("it changes something")).unwrap()
}

fn create_trees(batch: &mut Batch) {
    assert!(batch.create_tree("t").unwrap() && batch.create_multi_tree("m").unwrap());
    for key in [b"a", b"b", b"c", b"d"] {
        batch.put("t", key, b"old").unwrap();
        assert!(batch.add("m", key, b"1").unwrap() && batch.add("m", key, b"2").unwrap());
    }
}

fn kinds(changes: &FrameChanges) -> Vec<(&str, &ChangeKind)> {
    changes
        .all()
        .iter()
        .map(|Change { tree, kind, .. }| (&*changes.trees()[usize::from(*tree)], kind))
        .collect()
}

fn bounds(start: Bound<&'static [u8]>, end: Bound<&'static [u8]>) -> KeyBounds {
    KeyBounds {
        start: start.map(Bytes::from_static),
        end: end.map(Bytes::from_static),
    }
}

#[test]
fn inline_span_and_run_values_are_decoded() {
    let large = |seed: u8, length: usize| {
        (0..length)
            .map(|at| (at as u8).wrapping_mul(31) ^ seed)
            .collect::<Vec<_>>()
    };
    // A value overwritten in the same batch is stored inline, a value in a leaf as a span, and a
    // large value as a run. One page of a run holds 8,176 bytes.
    let puts: Vec<(&'static [u8], Vec<u8>)> = vec![
        (b"again", large(1, 20_000)),
        (b"again", b"short".to_vec()),
        (b"empty", Vec::new()),
        (b"leaf", large(2, 300)),
        (b"run", large(3, 40_000)),
        (b"one page", large(4, 8_176)),
        (b"one page and a byte", large(5, 8_177)),
        (b"large", large(6, 300 << 10)),
    ];
    let changes = changes_of(create_trees, |batch| {
        for (key, value) in &puts {
            batch.put("t", key, value).unwrap();
        }
    });
    let found: Vec<(Bytes, Bytes)> = kinds(&changes)
        .into_iter()
        .map(|(tree, kind)| match kind {
            ChangeKind::Put { key, value } if tree == "t" => {
                assert_eq!(value.len(), value.to_bytes().len());
                (key.clone(), value.to_bytes())
            }
            other => panic!("{other:?} in {tree}"),
        })
        .collect();
    let expected: Vec<(Bytes, Bytes)> = puts
        .into_iter()
        .map(|(key, value)| (key.into(), value.into()))
        .collect();
    assert!(
        found == expected,
        "{:?}",
        found
            .iter()
            .map(|(key, value)| (key, value.len()))
            .collect::<Vec<_>>()
    );
    assert!(changes.all().iter().all(|change| change.txn == TxnId(2)));
}

#[test]
fn every_kind_of_bound_of_a_range_is_reported() {
    use Bound::{Excluded, Included, Unbounded};
    let low: &'static [u8] = b"0";
    let high: &'static [u8] = b"xyz";
    for start in [Included(low), Excluded(low), Unbounded] {
        for end in [Included(high), Excluded(high), Unbounded] {
            let changes = changes_of(create_trees, |batch| {
                batch.delete_range("t", start, end).unwrap();
                batch.remove_values("m", b"a", start, end).unwrap();
            });
            let range = match start {
                Unbounded => bounds(Included(b""), end),
                start => bounds(start, end),
            };
            let of_keys = ChangeKind::DeleteRange {
                range: range.clone(),
            };
            let key = Bytes::from_static(b"a");
            let of_values = ChangeKind::RemoveValues { key, range };
            assert_eq!(kinds(&changes), [("t", &of_keys), ("m", &of_values)]);
        }
    }
}

#[test]
fn deletions_report_their_keys_and_bounds() {
    use Bound::{Excluded, Included, Unbounded};
    let changes = changes_of(create_trees, |batch| {
        assert!(batch.delete("t", b"a").unwrap().is_some());
        assert!(batch.delete("t", b"nothing").unwrap().is_none());
        assert_eq!(
            batch
                .delete_range("t", Excluded(b"a"), Included(b"b"))
                .unwrap(),
            1
        );
        assert_eq!(
            batch
                .delete_range("t", Included(b"c"), Excluded(b"d"))
                .unwrap(),
            1
        );
        assert_eq!(batch.delete_range("t", Unbounded, Unbounded).unwrap(), 1);
        assert!(batch.remove_value("m", b"a", b"1").unwrap());
        assert!(batch.add("m", b"a", b"3").unwrap());
        assert_eq!(
            batch
                .remove_values("m", b"b", Excluded(b"1"), Unbounded)
                .unwrap(),
            1
        );
        assert!(batch.delete("m", b"c").unwrap().is_some());
    });
    let found = kinds(&changes);
    let range = |start, end| ChangeKind::DeleteRange {
        range: bounds(start, end),
    };
    assert_eq!(
        found[0],
        (
            "t",
            &ChangeKind::Delete {
                key: Bytes::from_static(b"a")
            }
        )
    );
    assert_eq!(found[1], ("t", &range(Excluded(b"a"), Included(b"b"))));
    assert_eq!(found[2], ("t", &range(Included(b"c"), Excluded(b"d"))));
    assert_eq!(found[3], ("t", &range(Included(b""), Unbounded)));
    let value = |kind: &ChangeKind| match kind {
        ChangeKind::RemoveValue { key, value } => (true, key.clone(), value.to_bytes()),
        ChangeKind::AddValue { key, value } => (false, key.clone(), value.to_bytes()),
        other => panic!("{other:?}"),
    };
    assert_eq!(value(found[4].1), (true, "a".into(), "1".into()));
    assert_eq!(value(found[5].1), (false, "a".into(), "3".into()));
    let values = bounds(Excluded(b"1"), Unbounded);
    assert_eq!(
        found[6],
        (
            "m",
            &ChangeKind::RemoveValues {
                key: "b".into(),
                range: values
            }
        )
    );
    assert_eq!(found[7], ("m", &ChangeKind::Delete { key: "c".into() }));
    assert_eq!(found.len(), 8);
}

#[test]
fn tree_operations_report_the_tree_name() {
    let changes = changes_of(create_trees, |batch| {
        assert!(batch.rename_tree("t", "u").unwrap());
        assert!(batch.create_tree("t").unwrap());
        assert!(batch.drop_tree("m").unwrap());
        assert!(batch.create_multi_tree("n").unwrap());
    });
    let renamed = ChangeKind::RenameTree {
        new_name: "u".into(),
    };
    let plain = ChangeKind::CreateTree { multi: false };
    let multi = ChangeKind::CreateTree { multi: true };
    let expected = [
        ("t", &renamed),
        ("t", &plain),
        ("m", &ChangeKind::DropTree),
        ("n", &multi),
    ];
    assert_eq!(kinds(&changes), expected);
}

#[test]
fn malformed_records_are_rejected_without_a_panic() {
    let good = changes_of(create_trees, |batch| {
        batch.put("t", b"run", &[7; 20_000]).unwrap();
        batch
            .delete_range("t", Bound::Unbounded, Bound::Excluded(b"c"))
            .unwrap();
        batch
            .remove_values("m", b"a", Bound::Unbounded, Bound::Included(b"1"))
            .unwrap();
        batch.rename_tree("t", "u").unwrap();
    });
    let bytes = good.frame().payload().bytes().to_vec();
    let decode = |bytes: Vec<u8>| {
        let payload = Payload::new(bytes.into());
        FrameChanges::decode(Frame::encode(
            FrameKind::Record,
            good.frame().log_id(),
            None,
            0,
            payload,
        ))
    };
    // Set each byte of the header and of the operations, which are at the end, to extreme values.
    let mut rejected = 0;
    let from = bytes.len() - 400;
    for at in (0..104).chain(from..bytes.len()) {
        for to in [0, 1, 0x7f, 0xff] {
            let mut bad = bytes.clone();
            bad[at] = to;
            if let Ok(changes) = decode(bad) {
                for change in changes.all() {
                    if let ChangeKind::Put { value, .. } = &change.kind {
                        assert_eq!(value.to_bytes().len(), value.len());
                    }
                }
            } else {
                rejected += 1;
            }
        }
    }
    assert!(rejected > 100, "{rejected}");
}
