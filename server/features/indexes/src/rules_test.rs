//! Refusals, failed builds, and what happens to an index together with its tree.

use calamus_client::Op;
use calamus_indexing::{Index, Request};
use calamus_proto::v1::operation::Kind;
use calamus_proto::v1::{Operation, TxnRequest, extension};
use calamus_replication::error::{TxnError, reason};
use calamus_replication::layer::Layers;
use prost::Message;

use crate::query::GROUP_ENTRIES;
use crate::rig_test::{Layer, Leader, definition, everything};
use crate::secondary::Secondary;

/// The index `a`, and the keys `x` and `y`, which it holds in reverse.
fn indexed() -> Leader {
    let mut leader = Leader::new();
    leader
        .run([
            Op::put("t", "x", r#"{"a": 2}"#),
            Op::put("t", "y", r#"{"a": 1}"#),
        ])
        .unwrap();
    leader.create(&definition("a")).unwrap();
    leader
}

#[track_caller]
fn assert_refused<T: std::fmt::Debug>(result: Result<T, TxnError>, reason: &str, words: &str) {
    let error = result.unwrap_err();
    assert!(
        error.reason == reason && error.message.contains(words),
        "{error:?}"
    );
}

#[test]
fn bad_definitions_documents_and_queries_name_their_field_and_change_nothing() {
    let mut leader = indexed();
    leader.create(&definition("b,c")).unwrap();
    let before = leader.rig.read().txn_id();

    for (fields, named) in [
        ("b..c", "b..c"),
        ("b,-b", "\"b\""),
        ("$.b", "$.b"),
        ("1,2,3,4,5,6,7,8,9", "\"9\""),
    ] {
        assert_refused(
            leader.create(&definition(fields)),
            reason::BAD_DEFINITION,
            named,
        );
    }
    let mut other = definition("a");
    leader.create(&other).unwrap();
    other.unique = true;
    assert_refused(leader.create(&other), reason::INDEX_EXISTS, "\"a\"");
    other.tree = "$auth".to_owned();
    assert_refused(leader.create(&other), reason::SYSTEM_TREE, "$auth");

    let long = format!("{:?}", "x".repeat(2048));
    let many = format!("{:?}", Vec::from_iter(0..257));
    for value in [
        "{}",
        "[[1]]",
        "1e99999",
        &long,
        &many,
        r#"[1, 2], "b": [1, 2]"#,
    ] {
        let put = Op::put("t", "x", format!(r#"{{"a": 0, "c": {value}}}"#));
        assert_refused(leader.run([put]), reason::BAD_DOCUMENT, "\"c\"");
    }
    assert_refused(
        leader.run([Op::add("t", "n", 1)]),
        reason::BAD_DOCUMENT,
        "not a JSON object",
    );

    for equal in [
        vec!["Oslo"],
        vec![""],
        vec!["[1]"],
        vec!["1", "2"],
        vec![&long],
    ] {
        let mut query = everything("a");
        query.equal = equal.into_iter().map(str::to_owned).collect();
        assert_refused(leader.keys(&query), reason::BAD_QUERY, "\"a\"");
    }
    assert_refused(
        leader.keys(&everything(&long)),
        reason::NO_SUCH_INDEX,
        "xxx",
    );
    assert_eq!(leader.rig.read().txn_id(), before);
}

#[test]
fn a_duplicate_fails_a_build_until_it_is_mended_and_a_writer_does_not_learn_the_other_key() {
    let mut leader = Leader::new();
    let put = |key: u32, a: u32| Op::put("t", format!("k{key:04}"), format!(r#"{{"a": {a}}}"#));
    leader
        .run((0..=2000).map(|key| put(key, key % 2000)))
        .unwrap();
    let mut unique = definition("a");
    unique.unique = true;
    leader.create(&unique).unwrap();
    leader.settle();
    assert_refused(
        leader.keys(&everything("a")),
        reason::INDEX_NOT_READY,
        r#""k2000" has the same "a" as the key "k0000""#,
    );
    assert!(leader.derived_trees().is_empty());

    leader.run([put(0, 2000)]).unwrap();
    leader.create(&unique).unwrap();
    leader.settle();
    assert_eq!(leader.keys(&everything("a")).unwrap().len(), 2001);
    assert_refused(leader.run([put(1, 2)]), reason::DUPLICATE, "as another key");
}

#[test]
fn an_index_follows_a_rename_and_ends_with_a_drop() {
    let mut leader = indexed();
    // The batch has just learned that `u` has no index.
    leader
        .run([
            Op::put("u", "k", "plain"),
            Op::drop_tree("u"),
            Op::rename_tree("t", "u"),
            Op::put("u", "z", r#"{"a": 0}"#),
            Op::put("t", "k", "plain"),
        ])
        .unwrap();
    let mut query = everything("a");
    assert_refused(leader.keys(&query), reason::NO_SUCH_INDEX, "");
    query.tree = "u".to_owned();
    assert_eq!(leader.keys(&query).unwrap(), ["z", "y", "x"]);

    leader
        .run([Op::drop_tree("u"), Op::put("u", "k", "plain")])
        .unwrap();
    assert_refused(leader.keys(&query), reason::NO_SUCH_INDEX, "");
    leader.settle();
    assert!(leader.derived_trees().is_empty());
}

#[test]
fn a_leader_without_the_layer_refuses_every_write_to_an_indexed_tree() {
    let mut leader = indexed();
    leader.rig.change_leader(Layers::default());
    for write in [
        Op::put("t", "z", "{}"),
        Op::put_next("t", "z", "{}"),
        Op::delete("t", "x"),
        Op::delete_range("t", ..),
        Op::drop_tree("t"),
        Op::rename_tree("t", "u"),
    ] {
        assert_refused(leader.run([write]), reason::BAD_OPERATION, "no layer named");
    }
    leader.run([Op::put("other", "k", "v")]).unwrap();
}

#[test]
fn other_values_are_counted_if_the_index_skips_them() {
    let mut leader = Leader::new();
    leader
        .run([Op::put("t", "x", "text"), Op::put("t", "y", "text")])
        .unwrap();
    let mut lenient = definition("a");
    lenient.skip_other_values = true;
    leader.create(&lenient).unwrap();
    leader
        .run([
            Op::put("t", "x", "{}"),
            Op::delete("t", "y"),
            Op::put("t", "z", "{}"),
            Op::put("t", "z", "7"),
        ])
        .unwrap();
    let state = leader.rig.read();
    let index = Index::<Secondary>::ready(&state, "t", "a").unwrap();
    assert_eq!(index.status(&state).unwrap().skipped, 1);
    assert_eq!(leader.keys(&everything("a")).unwrap(), ["x"]);
}

#[test]
fn the_check_finds_missing_and_surplus_entries_and_a_lost_index_is_built_again() {
    let mut leader = indexed();
    let home = &leader.derived_trees()[0];
    leader
        .run([Op::delete_range(home, ..), Op::put(home, "\x01z", "")])
        .unwrap();
    let faults = leader.faults();
    assert!(
        faults.contains("missing entries: 2") && faults.contains("surplus entries: 1"),
        "{faults}"
    );

    leader
        .run([Op::drop_tree(home), Op::put("t", "z", "{}")])
        .unwrap();
    assert_refused(leader.keys(&everything("a")), reason::INDEX_NOT_READY, "");
    leader.settle();
    assert_eq!(leader.keys(&everything("a")).unwrap(), ["z", "y", "x"]);
}

#[test]
fn large_documents_come_in_pages_of_their_own() {
    let mut leader = indexed();
    let large = format!(r#"{{"a": [3, 4], "text": "{}"}}"#, "x".repeat(1 << 20));
    leader
        .run([Op::put("t", "p", &large), Op::put("t", "q", &large)])
        .unwrap();
    let first = crate::query::page(&leader.rig.read(), &everything("a")).unwrap();
    assert_eq!(first.entries.len(), 2);
    assert_eq!(leader.keys(&everything("a")).unwrap(), ["y", "x", "p", "q"]);
}

/// A page has 1 MiB, and so ends before, at or after the end of the first group of entries.
#[test]
fn a_page_ends_at_its_size_wherever_a_group_ends() {
    for fitting in GROUP_ENTRIES - 1..=GROUP_ENTRIES + 1 {
        let mut leader = Leader::new();
        leader.create(&definition("a")).unwrap();
        let text = "x".repeat((1 << 20) / fitting - 100);
        let document = |number: usize| format!(r#"{{"a": {number}, "text": "{text}"}}"#);
        let put = |number: usize| Op::put("t", number.to_string(), document(number));
        leader.run((0..=fitting).map(put)).unwrap();

        let state = leader.rig.read();
        let mut query = everything("a");
        for numbers in [0..fitting, fitting..fitting + 1] {
            let page = crate::query::page(&state, &query).unwrap();
            assert_eq!(page.entries.len(), numbers.len());
            for (number, entry) in numbers.zip(page.entries) {
                assert_eq!(entry.key, number.to_string());
                assert!(entry.value == document(number), "{number}");
                assert_eq!(entry.version, state.txn_id().0);
            }
            query.page = page.next_page;
        }
        assert!(query.page.is_empty());
    }
}

#[test]
fn a_query_cannot_carry_another_request_of_the_layer() {
    let mut leader = indexed();
    let Kind::Layer(mut packed) = extension::Kind::QueryIndex(everything("a")).into() else {
        unreachable!();
    };
    let drop = Request::drop("t", "a");
    packed.request = [&packed.request[..], &drop.encode_to_vec()].concat().into();
    let operations = vec![Operation {
        kind: Some(Kind::Layer(packed)),
    }];
    let txn = TxnRequest {
        operations,
        ..TxnRequest::default()
    };
    assert_refused(leader.rig.txn(&txn), reason::BAD_OPERATION, "");

    leader.rig.call::<Layer>(&drop).unwrap();
    leader.run([Op::put("t", "x", "plain")]).unwrap();
}

#[test]
fn a_transaction_deletes_a_limited_size_of_documents() {
    let mut leader = indexed();
    let large = format!(r#"{{"text": "{}"}}"#, "x".repeat(7 << 20));
    let keys = ["1", "2", "3", "4", "5", "6"];
    for key in keys {
        leader.run([Op::put("t", key, &large)]).unwrap();
    }
    let deletes = keys.map(|key| Op::delete("t", key));
    assert_refused(leader.run(deletes), reason::TXN_TOO_LARGE, "32 MiB");
    leader.run([Op::delete("t", "1")]).unwrap();
}
