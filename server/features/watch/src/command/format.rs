//! Formats a watched transaction as text (one line per change) or as one line of JSON.

use std::fmt::Write;

use calamus_client::proto::watch_change::Kind;
use calamus_client::proto::{KeyBounds, WatchChange};
use calamus_client::{Previous, WatchedTxn};
use calamus_commands::bytes::{escape, set_json, to_hex};
use serde_json::{Map, Value};

/// The changes, each with what its key held before. That is `None` where it was not asked for, or
/// does not apply.
fn changes(
    txn: &WatchedTxn,
    previous: bool,
) -> impl Iterator<Item = (&str, &WatchChange, Option<Previous>)> {
    let messages = txn
        .changes
        .iter()
        .filter(|(_, change)| !matches!(change.kind, Some(Kind::Previous(_))));
    let mut befores = previous.then(|| txn.changes_with_previous().map(|(.., before)| before));
    messages.map(move |(tree, change)| {
        let applies = matches!(change.kind, Some(Kind::Put(_) | Kind::Delete(_)));
        let before = befores.as_mut().and_then(Iterator::next);
        (tree.as_str(), change, if applies { before } else { None })
    })
}

/// `TXN TREE what key value`, separated by tabs. With `previous`, then `was value`, `was missing`
/// or `was unknown`.
pub(super) fn text(txn: &WatchedTxn, hex: bool, keys_only: bool, previous: bool) -> String {
    let show = if hex { to_hex } else { escape };
    let bounds = |range: &Option<KeyBounds>| {
        let range = range.clone().unwrap_or_default();
        let open = if range.start_excluded { "(" } else { "[" };
        let close = if range.end_included { "]" } else { ")" };
        let start = show(&range.start);
        let end = range.end.as_deref().map(show).unwrap_or_default();
        format!("{open}{start}, {end}{close}")
    };
    let mut text = String::new();
    for (tree, WatchChange { kind, .. }, before) in changes(txn, previous) {
        let what = match kind {
            Some(Kind::Put(put)) if keys_only => format!("put\t{}", show(&put.key)),
            Some(Kind::Put(put)) => format!("put\t{}\t{}", show(&put.key), show(&put.value)),
            Some(Kind::Delete(delete)) => format!("delete\t{}", show(&delete.key)),
            Some(Kind::DeleteRange(deleted)) => format!("delete range\t{}", bounds(&deleted.range)),
            Some(Kind::TreeCreated(_)) => "create tree".to_owned(),
            Some(Kind::TreeDropped(_)) => "drop tree".to_owned(),
            Some(Kind::TreeRenamed(renamed)) => format!("rename tree\t{}", renamed.new_name),
            Some(Kind::ValueAdded(added)) => {
                format!("add value\t{}\t{}", show(&added.key), show(&added.value))
            }
            Some(Kind::ValueRemoved(value)) => {
                format!("remove value\t{}\t{}", show(&value.key), show(&value.value))
            }
            Some(Kind::ValuesRemoved(value)) => {
                format!(
                    "remove values\t{}\t{}",
                    show(&value.key),
                    bounds(&value.range)
                )
            }
            Some(Kind::Previous(_)) | None => "a change that this version does not know".to_owned(),
        };
        let was = match before {
            None => String::new(),
            Some(Previous::Value { .. }) if keys_only => "\twas present".to_owned(),
            Some(Previous::Value { value, .. }) => format!("\twas\t{}", show(&value)),
            Some(Previous::Missing) => "\twas missing".to_owned(),
            Some(Previous::Unknown) => "\twas unknown".to_owned(),
        };
        writeln!(text, "{}\t{tree}\t{what}{was}", txn.txn_id)
            .expect("writing to a string cannot fail");
    }
    text
}

/// `{"txn_id":..,"wall_time_micros":..,"changes":[{"tree":..,"op":..,"key":..,"value":..}]}`
pub(super) fn json(txn: &WatchedTxn, hex: bool, previous: bool) -> String {
    // As values, all changes of a large transaction would take many times the memory of their text.
    let mut line = String::from(r#"{"changes":["#);
    for (index, (tree, change, before)) in changes(txn, previous).enumerate() {
        let comma = if index == 0 { "" } else { "," };
        write!(line, "{comma}{}", object(tree, change, before, hex)).expect("a string grows");
    }
    writeln!(
        line,
        r#"],"txn_id":{},"wall_time_micros":{}}}"#,
        txn.txn_id, txn.wall_time_micros
    )
    .expect("a string grows");
    line
}

fn object(tree: &str, change: &WatchChange, before: Option<Previous>, hex: bool) -> Value {
    let mut object = Map::new();
    object.insert("tree".to_owned(), tree.into());
    let mut set = |op: &str, fields: &[(&str, &[u8])]| {
        object.insert("op".to_owned(), op.into());
        for (name, bytes) in fields {
            set_json(&mut object, name, bytes, hex);
        }
    };
    match &change.kind {
        Some(Kind::Put(put)) => set("put", &[("key", &put.key), ("value", &put.value)]),
        Some(Kind::Delete(delete)) => set("delete", &[("key", &delete.key)]),
        Some(Kind::DeleteRange(deleted)) => {
            set("delete_range", &[]);
            set_bounds(&mut object, &deleted.range, hex);
        }
        Some(Kind::TreeCreated(created)) => {
            set("create_tree", &[]);
            object.insert("many_values".to_owned(), created.many_values.into());
        }
        Some(Kind::TreeDropped(_)) => set("drop_tree", &[]),
        Some(Kind::TreeRenamed(renamed)) => {
            set("rename_tree", &[]);
            object.insert("new_name".to_owned(), renamed.new_name.clone().into());
        }
        Some(Kind::ValueAdded(added)) => {
            set("add_value", &[("key", &added.key), ("value", &added.value)])
        }
        Some(Kind::ValueRemoved(value)) => set(
            "remove_value",
            &[("key", &value.key), ("value", &value.value)],
        ),
        Some(Kind::ValuesRemoved(value)) => {
            set("remove_values", &[("key", &value.key)]);
            set_bounds(&mut object, &value.range, hex);
        }
        Some(Kind::Previous(_)) | None => set("unknown", &[]),
    }
    if let Some(before) = before {
        let version = match before {
            Previous::Value { value, version } => {
                set_json(&mut object, "previous", &value, hex);
                Some(version)
            }
            Previous::Missing => Some(0),
            Previous::Unknown => None,
        };
        object.insert("previous_version".to_owned(), version.into());
    }
    Value::Object(object)
}

fn set_bounds(object: &mut Map<String, Value>, range: &Option<KeyBounds>, hex: bool) {
    let range = range.clone().unwrap_or_default();
    set_json(object, "start", &range.start, hex);
    object.insert("start_excluded".to_owned(), range.start_excluded.into());
    if let Some(end) = &range.end {
        set_json(object, "end", end, hex);
        object.insert("end_included".to_owned(), range.end_included.into());
    }
}
