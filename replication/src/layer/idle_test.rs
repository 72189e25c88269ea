use std::sync::Arc;

use calamus_disk::sim::ColdDisk;
use calamus_engine::misses::without_disk;

use super::IdleTimes;
use crate::leader::merger::test_consensus::TestConsensus;

const TREE: &str = "$test.idle";
/// They fill several leaves.
const MARKS: u64 = 1_000;

/// The lookup of a mark reads its leaf. The delete may also need the next one, to merge them.
#[test]
fn a_mark_whose_delete_misses_a_page_stays_for_the_next_attempt() {
    let consensus = TestConsensus::new();
    consensus.depose(0, false, |batch| {
        batch.create_tree(TREE).unwrap();
        for id in 0..MARKS {
            batch.put(TREE, &id.to_be_bytes(), &[0; 8]).unwrap();
        }
    });
    let consensus = consensus.restart(Arc::new(ColdDisk::default()), 64 << 20);
    let mut batch = consensus.engine.begin_batch().unwrap();
    let mut times = IdleTimes::new(TREE);

    let mut failures = 0;
    for id in 0..MARKS {
        let key = id.to_be_bytes();
        assert!(batch.get(TREE, &key).unwrap().is_some());
        let (cleared, _) = without_disk(|| times.clear_between_txns(&mut batch, id));
        if cleared.is_err() {
            failures += 1;
            assert!(batch.get(TREE, &key).unwrap().is_some());
            times.clear_between_txns(&mut batch, id).unwrap();
        }
        assert!(batch.get(TREE, &key).unwrap().is_none());
        assert_eq!(batch.txns(), id + 1);
    }
    assert!(failures > 0, "no delete has missed a page");
}
