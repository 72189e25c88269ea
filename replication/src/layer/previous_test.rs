use super::previous::Keepers;
use crate::leader::merger::test_consensus::TestConsensus;

#[test]
fn a_key_with_multiple_values_is_deleted_without_a_previous_value() {
    let consensus = TestConsensus::new();
    let mut batch = consensus.engine.begin_batch().unwrap();
    let mut keepers = Keepers::default();
    batch.begin_txn();
    batch.create_multi_tree("t").unwrap();
    batch.add("t", b"k", b"v").unwrap();
    keepers.set(&mut batch, "t", true).unwrap();

    assert!(keepers.kept_entry(&batch, "t", b"k").unwrap().is_none());
    assert!(keepers.delete(&mut batch, "t", b"k").unwrap().is_some());
    assert_eq!(batch.tree_info("t").unwrap().unwrap().entries, 0);
    batch.commit_txn();
}
