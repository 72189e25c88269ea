//! Refusals, limits, and when the upkeep runs.

use std::time::Duration;

use calamus_client::Op;

use crate::rig_test::{Leader, definition, keys, query};
use crate::store::{KEYS, SEGMENTS, TAIL};
use crate::write::MAX_TAIL_BYTES;

#[test]
fn a_bad_definition_or_document_names_its_field_and_changes_nothing() {
    let mut leader = Leader::with_index(&["a", "b"], "");
    let before = leader.rig.read().txn_id();
    for (bad, part) in [
        (definition(&[], "elvish"), "`language`"),
        (definition(&["a..b"], ""), "a..b"),
    ] {
        let error = leader.create(&bad).unwrap_err();
        assert!(
            error.reason == "bad_definition" && error.message.contains(part),
            "{error}"
        );
    }
    let many_words = format!("{:?}", "a ".repeat(100_001));
    let many_bytes = format!("{:?}", "a".repeat(1 << 20));
    for bad in ["{}", "[[1]]", r#""\ud800""#, &many_words, &many_bytes] {
        let error = leader
            .put("k", format!(r#"{{"a": "x", "b": {bad}}}"#))
            .unwrap_err();
        assert!(
            error.reason == "bad_document" && error.message.contains("field \"b\""),
            "{error}"
        );
    }
    assert_eq!(leader.rig.read().txn_id(), before);

    let longest_key = "k".repeat(2048);
    leader
        .put(&longest_key, r#"{"a": [null, 1.5, true]}"#)
        .unwrap();
    assert_eq!(
        keys(&leader.search(&query("1.5 true -null")).unwrap()),
        [longest_key]
    );
}

#[test]
fn a_skipped_value_replaces_a_document() {
    let mut leader = Leader::new();
    let mut skipping = definition(&[], "");
    skipping.skip_other_values = true;
    leader.create(&skipping).unwrap();
    for (value, total) in [(&b"wren"[..], 1), (b"wren \xff", 0), (b"a wren", 1)] {
        leader.put("k", value).unwrap();
        assert_eq!(leader.search(&query("wren")).unwrap().total, total);
        assert_eq!(leader.faults(), "");
    }
}

#[test]
fn a_change_of_another_field_leaves_the_index_alone() {
    let mut leader = Leader::with_index(&["a"], "");
    leader.put("k", r#"{"a": "wren", "seen": 1}"#).unwrap();
    leader.settle(1);
    leader.put("k", r#"{"a": "wren", "seen": 2}"#).unwrap();
    assert_eq!(leader.count(TAIL), 0);
    leader.put("k", r#"{"a": "owl", "seen": 2}"#).unwrap();
    assert_eq!(leader.count(TAIL), 1);
}

#[test]
fn a_long_tail_refuses_later_puts_but_no_delete() {
    let mut leader = Leader::with_index(&[], "");
    let text = format!("{} ", "w".repeat(127)).repeat(1024);
    let count = MAX_TAIL_BYTES / text.len() as u64 + 3;
    leader
        .run((0..count).map(|key| Op::put("t", key.to_string(), &text)))
        .unwrap();

    let error = leader.put("k", "wren").unwrap_err();
    assert!(error.reason == "overloaded" && error.retryable, "{error}");
    leader.run([Op::delete("t", "0")]).unwrap();
    leader.put("k", "wren").unwrap_err();
    assert!(leader.rig.chores());
    leader.put("k", "wren").unwrap();
    assert_eq!(leader.count(KEYS), count);

    let page = leader.search(&query("ww*")).unwrap();
    assert_eq!(
        (page.matches.len(), page.total),
        (7, count - 1),
        "a page has 1 MiB"
    );
}

#[test]
fn a_trickle_is_folded_within_a_second_into_few_segments() {
    let mut leader = Leader::with_index(&[], "");
    for key in 0..30 {
        leader.put(&key.to_string(), "wren").unwrap();
        assert!(!leader.rig.chores(), "a fold waits for more documents");
        leader.settle(1);
        assert_eq!(leader.count(TAIL), 0);
        assert!(leader.count(SEGMENTS) < 5);
    }

    // The next leader has started later.
    leader.put("k", "wren").unwrap();
    leader.rig.now = Duration::ZERO;
    leader.as_layer(|_, _| Ok(())).unwrap();
    leader.settle(1);
    assert_eq!(leader.count(TAIL), 0);
}

#[test]
fn the_work_of_a_search_is_limited_and_more_so_in_a_transaction() {
    let mut leader = Leader::with_index(&[], "");
    let distinct: String = (0..=20_000).map(|number| format!("w{number} ")).collect();
    leader.put("distinct", distinct).unwrap();
    leader.put("equal", "a ".repeat(20_000)).unwrap();
    leader.settle(1);

    assert_eq!(
        leader.search(&query("w*")).unwrap_err().reason,
        "limit_reached"
    );
    assert_eq!(leader.search(&query("w1*")).unwrap().total, 1);
    let costly = "a ".repeat(40);
    assert_eq!(leader.search(&query(&costly)).unwrap().total, 1);
    let error = leader.run([Op::search_text("t", "i", costly)]).unwrap_err();
    assert!(
        error.reason == "limit_reached" && error.message.contains("outside"),
        "{error}"
    );

    for (limit, offset) in [(1001, 0), (1, 10_001), (u32::MAX, u32::MAX)] {
        let mut request = query("a");
        request.limit = limit;
        request.offset = offset;
        assert_eq!(leader.search(&request).unwrap_err().reason, "bad_query");
    }
}

#[test]
fn a_field_that_no_document_has_is_named_in_the_status_and_by_an_empty_search() {
    let mut leader = Leader::with_index(&["title", "body"], "");
    assert_eq!(leader.warnings(), "");
    leader
        .put("a", r#"{"title": "wren", "Body": "owl"}"#)
        .unwrap();
    assert!(leader.warnings().contains(r#"if you mean "Body""#));
    assert_eq!(
        leader.search(&query("owl")).unwrap().warnings,
        [leader.warnings()]
    );

    leader.put("b", r#"{"body": "heron"}"#).unwrap();
    assert_eq!(leader.warnings(), "");
    assert!(leader.search(&query("owl")).unwrap().warnings.is_empty());
}

#[test]
fn an_index_warns_if_its_field_never_has_a_word() {
    let mut leader = Leader::with_index(&["note"], "");
    leader.put("a", r#"{"note": ""}"#).unwrap();
    assert!(leader.warnings().contains("only empty values"));
    leader.put("b", r#"{"note": "wren"}"#).unwrap();
    assert_eq!(leader.warnings(), "");
}
