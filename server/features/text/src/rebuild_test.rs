//! An index keeps its analysis until a rebuild has replaced it.

use calamus_client::Op;
use calamus_indexing::Request;
use calamus_replication::error::TxnError;

use crate::rig_test::{Leader, TextLayer, definition, layers, query};
use crate::store::KEYS;

/// A build takes several steps for so many.
const DOCUMENTS: u64 = 2000;
const TEXT: &str = "학교에서 wren";

fn with_old_index() -> Leader {
    let mut leader = Leader::before_upgrade();
    leader.create(&definition(&[], "")).unwrap();
    leader
        .run((0..DOCUMENTS).map(|key| Op::put("t", format!("{key:04}"), TEXT)))
        .unwrap();
    leader.settle(1);
    assert_eq!(rebuild(&mut leader).unwrap_err().reason, "upgrade_needed");
    leader.rig.upgrade();
    leader
}

fn rebuild(leader: &mut Leader) -> Result<(), TxnError> {
    leader
        .rig
        .call::<TextLayer>(&Request::rebuild("t", "i"))
        .map(drop)
}

fn total(leader: &Leader, text: &str) -> u64 {
    leader.search(&query(text)).unwrap().total
}

fn stored_indexes(leader: &Leader) -> usize {
    let trees = leader.rig.read().list_trees().unwrap();
    trees
        .iter()
        .filter(|tree| tree.name.starts_with("$text") && tree.name.ends_with(KEYS))
        .count()
}

#[test]
fn the_old_index_answers_through_writes_renames_and_new_leaders_until_the_new_one_is_ready() {
    let mut leader = with_old_index();
    leader.put("new", TEXT).unwrap();
    leader.settle(1);
    assert!(leader.warnings().contains("text rebuild"));
    assert_eq!(
        leader.search(&query("학교")).unwrap().warnings,
        [leader.warnings()]
    );

    rebuild(&mut leader).unwrap();
    let before = leader.rig.read().txn_id();
    rebuild(&mut leader).unwrap();
    assert_eq!(leader.rig.read().txn_id(), before);
    leader
        .run([
            Op::rename_tree("t", "u"),
            Op::delete("u", "0000"),
            Op::rename_tree("u", "t"),
        ])
        .unwrap();
    while leader.described().rebuild.is_some() {
        assert_eq!(total(&leader, "학교에서"), DOCUMENTS);
        assert_eq!(total(&leader, "학교"), 0);
        leader.rig.change_leader(layers());
        assert!(leader.rig.chores());
    }
    assert_eq!(total(&leader, "학교"), DOCUMENTS);
    leader.settle(1);
    assert_eq!(leader.warnings() + &leader.faults(), "");
    assert_eq!(stored_indexes(&leader), 1);
}

#[test]
fn a_rebuild_beyond_the_quota_leaves_the_old_index_and_can_be_repeated() {
    let mut leader = with_old_index();
    rebuild(&mut leader).unwrap();
    leader.rig.quota_bytes = 1;
    leader.settle(1);
    assert!(leader.warnings().contains("--max-mib"));
    assert_eq!(total(&leader, "wren"), DOCUMENTS);
    assert_eq!(stored_indexes(&leader), 1);

    leader.rig.quota_bytes = 0;
    rebuild(&mut leader).unwrap();
    leader.settle(1);
    assert_eq!(leader.described().analysis, 2);
}

#[test]
fn a_drop_of_the_index_or_of_its_tree_ends_a_rebuild() {
    for drops_tree in [false, true] {
        let mut leader = with_old_index();
        rebuild(&mut leader).unwrap();
        if drops_tree {
            leader.run([Op::drop_tree("t")]).unwrap();
        } else {
            leader
                .rig
                .call::<TextLayer>(&Request::drop("t", "i"))
                .unwrap();
        }
        leader.settle(1);
        assert_eq!(stored_indexes(&leader), 0);
        assert_eq!(rebuild(&mut leader).unwrap_err().reason, "no_such_index");
    }
}
