//! An index that cannot do its job says so, and one that can says nothing.

use calamus_client::Op;
use calamus_indexing::Index;

use crate::query::page;
use crate::rig_test::{Leader, definition, everything};
use crate::secondary::Secondary;

/// The index is made before its documents.
fn indexed(fields: &str, documents: &[&str]) -> Leader {
    let mut leader = Leader::new();
    let mut definition = definition(fields);
    definition.skip_other_values = true;
    leader.create(&definition).unwrap();
    assert_eq!(of_status(&leader, fields), "");
    let numbered = documents.iter().enumerate();
    leader
        .run(numbered.map(|(key, value)| Op::put("t", format!("{key:04}"), value)))
        .unwrap();
    leader
}

fn of_status(leader: &Leader, name: &str) -> String {
    let state = leader.rig.read();
    let index = Index::<Secondary>::ready(&state, "t", name).unwrap();
    index
        .status_with_warnings(&state)
        .unwrap()
        .warnings
        .concat()
}

/// Each of the `conditions` is a value after `=`, `>` or `<`.
fn of_query(leader: &Leader, name: &str, conditions: &str) -> String {
    let mut query = everything(name);
    for condition in conditions.split_whitespace() {
        match condition.split_at(1) {
            (">", value) => query.lower.get_or_insert_default().value = value.to_owned(),
            ("<", value) => query.upper.get_or_insert_default().value = value.to_owned(),
            (_, value) => query.equal.push(value.to_owned()),
        }
    }
    page(&leader.rig.read(), &query).unwrap().warnings.concat()
}

#[test]
fn a_missing_field_is_named_with_what_the_documents_have() {
    for (field, document, words) in [
        ("email", r#"{"E-Mail": 1}"#, r#"mean "E-Mail""#),
        (
            "city",
            r#"{"homes": [{"city": 1}]}"#,
            r#"mean "homes.city""#,
        ),
        ("a.b", r#"{"a.b": 1}"#, r#"mean "a\\.b""#),
        ("-a", r#"{"a": null, "b": 1}"#, r#"such as "b""#),
        ("a", "a,b", "none of them is a JSON object"),
    ] {
        let leader = indexed(field, &[document]);
        let warning = of_status(&leader, field);
        assert!(warning.contains(words), "{warning}");
        for conditions in ["", "=1", ">1 <2"] {
            assert_eq!(of_query(&leader, field, conditions), warning);
        }
    }
}

#[test]
fn a_rare_field_is_not_missing() {
    let mut documents = ["{}"; 500];
    documents[250] = r#"{"a": 1, "b": 1}"#;
    let leader = indexed("a,b", &documents);
    assert_eq!(
        of_status(&leader, "a,b") + &of_query(&leader, "a,b", "=2"),
        ""
    );
}

#[test]
fn a_condition_of_another_type_is_named_in_any_field_and_order() {
    let documents = [
        r#"{"a": 1, "b": "25"}"#,
        r#"{"a": 2, "b": 25}"#,
        r#"{"a": 3, "b": [25, "100"]}"#,
        r#"{"a": 4, "b": [25, "unknown"]}"#,
        r#"{"a": 5}"#,
    ];
    let cases = [
        (r#"="1""#, "holds numbers"),
        ("=1 >20", "holds strings"),
        ("=1 =25", "--type COLUMN=number"),
        ("=1 =true", "with a boolean"),
        (r#"=2 <"30""#, "holds numbers"),
        ("=3 >20", "also holds strings"),
        (">3 <1", "the range is empty"),
    ];
    for fields in ["a,b", "-a,-b"] {
        let leader = indexed(fields, &documents);
        for (conditions, words) in cases {
            let warning = of_query(&leader, fields, conditions);
            assert!(warning.contains(words), "{conditions}: {warning}");
        }
        for conditions in [
            "",
            "=null",
            r#"=1 >"3""#,
            "=2 >30",
            "=4 >20",
            "=5 =1",
            "=6 =1",
        ] {
            assert_eq!(of_query(&leader, fields, conditions), "", "{conditions}");
        }
    }
}
