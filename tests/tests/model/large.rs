//! The size limits of keys and values.

use calamus_disk::{CrashChoice, SimDisk};
use calamus_engine::{BatchError, MAX_KEY_BYTES, MAX_VALUE_BYTES};
use calamus_tests::engine_driver::node::Node;
use calamus_tests::engine_driver::pair::Pair;
use calamus_tests::engine_driver::{Failure, small_options};
use calamus_tests::oracle::generator::put_all;

fn stage(pair: &mut Pair, lengths: &[usize]) -> Result<(), Failure> {
    let entries = (0..)
        .zip(lengths)
        .map(|(number, length)| (number, vec![number as u8 + 1; *length]));
    pair.leader().stage_txn(&put_all("t", entries))
}

#[test]
fn the_largest_value_survives_a_power_cut_and_can_be_replaced() -> Result<(), Failure> {
    let mut options = small_options();
    options.journal.segment_bytes = 24 << 20;
    options.version_bytes_limit = 64 << 20;
    let mut pair = Pair::around(Node::new(&SimDisk::new(1), options), 0)?;
    stage(&mut pair, &[10, MAX_VALUE_BYTES, 3_000])?;
    pair.send(true)?;
    pair.commit(1);
    pair.replicate(1)?;
    for node in 0..2 {
        pair.apply(node, 1)?;
        pair.power_cut(node, CrashChoice::LoseAll, None)?;
    }
    pair.elect(1)?;
    pair.apply(1, 1)?;
    // A short value replaces it, which frees its pages.
    stage(&mut pair, &[10, 1, 3_000])?;
    pair.finish()
}

#[test]
fn oversized_input_is_rejected_and_changes_nothing() {
    let mut node = Node::new(&SimDisk::new(1), small_options())
        .create(1)
        .expect("a new database");
    let changed = node.stage(&mut |batch, _| {
        batch.begin_txn();
        assert!(matches!(
            batch.put("t", b"k", b"v"),
            Err(BatchError::NoSuchTree(_))
        ));
        let long = vec![1; MAX_KEY_BYTES + 1];
        assert!(matches!(
            batch.put("t", &long, b"v"),
            Err(BatchError::KeyLength(_))
        ));
        assert!(matches!(
            batch.put("t", b"", b"v"),
            Err(BatchError::KeyLength(0))
        ));
        let large = vec![1; MAX_VALUE_BYTES + 1];
        assert!(matches!(
            batch.put("t", b"k", &large),
            Err(BatchError::ValueLength(_))
        ));
        assert!(matches!(
            batch.create_tree(&"n".repeat(256)),
            Err(BatchError::NameLength(256))
        ));
        batch.commit_txn();
        Ok(())
    });
    assert!(!changed.expect("no failure"), "nothing changed");
    node.check().expect("the state is unchanged");
}
