//! The quota, and the work for which other writers wait.

use std::time::Duration;

use calamus_client::Op;

use crate::rig_test::{Leader, definition, query};
use crate::store::{PostingSegment, SEGMENTS, TAIL};

#[test]
fn folds_wait_for_space_in_the_quota_but_deleted_words_go() {
    let mut leader = Leader::with_index(&[], "");
    for key in ["a", "b"] {
        leader.put(key, "wren").unwrap();
    }
    leader.settle(1);
    leader
        .run([Op::delete("t", "a"), Op::put("t", "c", "wren")])
        .unwrap();
    leader.rig.quota_bytes = 1;
    leader.settle(1);
    let segments = PostingSegment::all(&leader.rig.read(), &leader.index()).unwrap();
    assert_eq!((segments[0].live, segments[0].dead), (1, 0));
    assert_eq!(leader.count(TAIL), 1);
    assert_eq!(leader.search(&query("wren")).unwrap().total, 2);

    leader.rig.quota_bytes = 0;
    leader.settle(1);
    assert_eq!((leader.count(SEGMENTS), leader.count(TAIL)), (2, 0));
}

#[test]
fn an_index_that_waits_for_space_leaves_its_turn_to_the_next() {
    let mut leader = Leader::with_index(&[], "");
    let mut waiting = definition(&[], "");
    waiting.tree = "other".to_owned();
    leader.create(&waiting).unwrap();
    leader.put("k", "wren").unwrap();
    leader.settle(1);
    leader
        .run([Op::delete("t", "k"), Op::put("other", "k", "owl")])
        .unwrap();

    leader.rig.quota_bytes = 1;
    leader.rig.now += Duration::from_secs(1);
    // After a round without a change, the leader would pause.
    assert!(leader.rig.chores());
    assert_eq!(leader.count(SEGMENTS), 0);
}

#[test]
fn a_round_folds_one_index_and_a_limited_number_of_different_words() {
    let mut leader = Leader::with_index(&[], "");
    let mut other = definition(&[], "");
    other.name = "other".to_owned();
    leader.create(&other).unwrap();
    for key in 0..4 {
        let text: String = (0..10_000)
            .map(|number| format!("{key}{number} "))
            .collect();
        leader.put(&key.to_string(), text).unwrap();
    }
    leader.rig.now += Duration::from_secs(1);
    for unfolded in [1, 1, 0] {
        let before = leader.rig.read().txn_id().0;
        leader.rig.chores();
        assert_eq!(leader.rig.read().txn_id().0, before + 1);
        assert_eq!(leader.count(TAIL), unfolded);
    }
    assert_eq!(leader.faults(), "");
}

#[test]
fn the_searches_of_a_transaction_share_their_limit_and_wait_for_a_long_tail() {
    let mut leader = Leader::with_index(&[], "");
    let put = || Op::put("t", "k", "a ".repeat(90_000));
    let searches = |text| (0..64).map(move |_| Op::search_text("t", "i", text));
    let own_tail = leader.run([put()].into_iter().chain(searches("owl")));
    assert_eq!(own_tail.unwrap_err().reason, "limit_reached");

    leader.run([put()]).unwrap();
    assert_eq!(
        leader.run(searches("owl")).unwrap_err().reason,
        "overloaded"
    );
    leader.rig.quota_bytes = 1;
    assert_eq!(
        leader.run(searches("owl")).unwrap_err().reason,
        "quota_exceeded"
    );
    leader.rig.quota_bytes = 0;
    leader.settle(1);
    leader.run(searches("owl")).unwrap();
    assert_eq!(
        leader.run(searches("a")).unwrap_err().reason,
        "limit_reached"
    );
    leader.run(searches("a").take(1)).unwrap();
}

#[test]
fn a_match_of_a_prefix_costs_more_among_many_words() {
    let mut leader = Leader::with_index(&[], "");
    let text: String = (0..512).map(|number| format!("w{number} ")).collect();
    let puts = (0..100).map(|key| Op::put("t", key.to_string(), &text));
    leader.run(puts).unwrap();
    leader.settle(1);
    let searches = |count| vec![Op::search_text("t", "i", "w*"); count];
    leader.run(searches(1)).unwrap();
    assert_eq!(leader.run(searches(3)).unwrap_err().reason, "limit_reached");
}
