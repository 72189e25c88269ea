//! Turns lost transactions into lines of JSON, as the kinds of state declare it.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

use calamus_engine::ReadTxn;
use calamus_engine::replica::feed::{ChangeKind, KeyBounds};
use calamus_replication::layer::{LossReader, LostTxn, OnLostWrite, PublicTrees, note_in};
use serde_json::{Value, json};

pub(super) struct LostLines<'a> {
    public: &'a PublicTrees,
    state: ReadTxn,
    /// By the tree of their kind.
    readers: BTreeMap<&'static str, Box<dyn LossReader>>,
}

impl<'a> LostLines<'a> {
    pub fn new(public: &'a PublicTrees, state: ReadTxn) -> LostLines<'a> {
        let mut readers = BTreeMap::new();
        for kind in public.state_kinds().iter() {
            if let OnLostWrite::Described(new_reader) = kind.lost_write {
                readers.insert(kind.tree, new_reader());
            }
        }
        LostLines {
            public,
            state,
            readers,
        }
    }

    /// Writes the lines of one transaction: first what the layers tell, and then its changes.
    pub fn write(&mut self, changes: &[(&str, &ChangeKind)], mut write_line: impl FnMut(Value)) {
        let kinds = self.public.state_kinds();
        let changed_kinds = changes.iter().filter_map(|(tree, _)| kinds.of_tree(tree));
        let changed_kinds: BTreeSet<&str> = changed_kinds.map(|kind| kind.tree).collect();

        let mut txn = LostTxn::new(changes, &mut write_line);
        for tree in changed_kinds {
            if let Some(reader) = self.readers.get_mut(tree)
                && let Err(error) = reader.read(&self.state, &mut txn)
            {
                txn.add_line(
                    json!({ "op": "unreadable", "tree": tree, "error": error.to_string() }),
                );
            }
        }
        let fields = txn.into_fields();

        for &(tree, change) in changes {
            if let Some(note) = note_in(tree, change) {
                write_line(note);
                continue;
            }
            let declared = kinds.of_tree(tree).map(|kind| kind.lost_write);
            if matches!(declared, Some(OnLostWrite::Bookkeeping)) {
                continue;
            }
            let mut line = describe(change, tree, self.public);
            if let ChangeKind::Put { key, .. } = change
                && let Some(added) = fields.get(&(tree.to_owned(), key.clone()))
            {
                for (name, value) in added {
                    line[name] = value.clone();
                }
            }
            write_line(line);
        }
    }
}

fn describe(change: &ChangeKind, tree: &str, public: &PublicTrees) -> Value {
    let mut line = json!({ "tree": tree });
    if tree.starts_with('$') && !public.contains(tree) {
        line["internal"] = true.into();
    }
    let (operation, key, value, range) = match change {
        ChangeKind::Put { key, value } => ("put", Some(key), Some(value), None),
        ChangeKind::Delete { key } => ("delete", Some(key), None, None),
        ChangeKind::DeleteRange { range } => ("delete_range", None, None, Some(range)),
        ChangeKind::CreateTree { multi: false } => ("create_tree", None, None, None),
        ChangeKind::CreateTree { multi: true } => ("create_multi_tree", None, None, None),
        ChangeKind::DropTree => ("drop_tree", None, None, None),
        ChangeKind::RenameTree { new_name } => {
            line["new_name"] = new_name.as_str().into();
            ("rename_tree", None, None, None)
        }
        ChangeKind::AddValue { key, value } => ("add_value", Some(key), Some(value), None),
        ChangeKind::RemoveValue { key, value } => ("remove_value", Some(key), Some(value), None),
        ChangeKind::RemoveValues { key, range } => ("remove_values", Some(key), None, Some(range)),
    };
    line["op"] = operation.into();
    if let Some(key) = key {
        set_bytes(&mut line, "key", key);
    }
    if let Some(value) = value {
        set_bytes(&mut line, "value", &public.value_of(tree, value.to_bytes()));
    }
    if let Some(range) = range {
        set_range(&mut line, range);
    }
    line
}

fn set_range(line: &mut Value, range: &KeyBounds) {
    for (bound, included, excluded) in [
        (&range.start, "from", "after"),
        (&range.end, "through", "before"),
    ] {
        match bound {
            Bound::Included(bytes) => set_bytes(line, included, bytes),
            Bound::Excluded(bytes) => set_bytes(line, excluded, bytes),
            Bound::Unbounded => {}
        }
    }
}

/// Sets the field `name` to a text, or else `name_hex` to hex digits.
fn set_bytes(line: &mut Value, name: &str, bytes: &[u8]) {
    match std::str::from_utf8(bytes) {
        Ok(text) => line[name] = text.into(),
        Err(_) => line[format!("{name}_hex")] = hex::encode(bytes).into(),
    }
}
