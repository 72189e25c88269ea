//! The JSON of multi-value trees and previous values. The manual's examples cover the text.

use serde_json::{Value, json};

use crate::common::{Node, run, run_ok, stderr, stdout, text};

#[test]
fn values_and_previous_values_as_json() {
    let temp = tempfile::tempdir().unwrap();
    let node = Node::bootstrap(&temp.path().join("n1"));
    let file = temp.path().join("txn.json");
    let txn = json!({
        "guards": [{"tree": "m", "key": "k", "lacks_value": 1}],
        "operations": [
            {"add_value": {"tree": "m", "key": "k", "value": 1}},
            {"add_value": {"tree": "m", "key": "k", "value": "2"}},
            {"add_value": {"tree": "m", "key": "k", "value": "3"}},
            {"remove_values": {"tree": "m", "key": "k", "start": "3"}},
            {"get_values": {"tree": "m", "key": "k", "limit": 1, "reverse": true}},
            {"put": {"tree": "t", "key": "k", "value": "old"}},
            {"keep_previous": {"tree": "t", "keep": true}},
            {"put": {"tree": "t", "key": "k", "value": "new"}},
        ],
    });
    std::fs::write(&file, txn.to_string()).unwrap();
    let flags = ["--json", "--endpoints", &node.address];
    let json_of =
        |words: &[&str]| serde_json::from_str::<Value>(&run_ok(&[words, &flags].concat())).unwrap();
    let done = json_of(&["txn", text(&file)]);
    let results = &done["results"];
    let id = &done["txn_id"];
    assert_eq!(results[3], json!({"values_changed": {"count": 1}}));
    let read = json!({"values": [{"value": "2", "value_hex": "32"}], "more": true, "count": 2, "version": id});
    assert_eq!(results[4]["get_values"], read);
    assert_eq!(
        run(&[&["txn", text(&file)], &flags[..]].concat())
            .status
            .code(),
        Some(4)
    );
    assert_eq!(
        json_of(&["values", "remove", "m", "k", "2", "7"])["removed"],
        1
    );
    assert_eq!(json_of(&["values", "list", "m", "k"])["value"], "1");
    assert_eq!(
        run(&[&["values", "list", "m", "absent"], &flags[..]].concat())
            .status
            .code(),
        Some(4)
    );
    assert_eq!(json_of(&["count", "m"]), json!({"tree": "m", "keys": 1}));

    let watched = run(&[
        &["watch", "t", "--previous", "--from-oldest", "--count", "1"],
        &flags[..],
    ]
    .concat());
    let changes = &serde_json::from_str::<Value>(&stdout(&watched)).unwrap()["changes"];
    assert_eq!(changes[1].get("previous_version"), Some(&Value::Null));
    assert_eq!(
        (&changes[2]["previous"], &changes[2]["previous_version"]),
        (&json!("old"), id)
    );
    assert!(
        stderr(&watched).contains("calamus keep-previous"),
        "{}",
        stderr(&watched)
    );
}
