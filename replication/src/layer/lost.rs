//! How a layer tells what clients had asked for, in the transactions that a forced promotion loses.
//!
//! The journal has only the changed entries. A [`LossReader`] translates those of frequent requests,
//! which costs the writers nothing. A rare request leaves a [note](LayerTxn::note) instead.

use std::collections::HashMap;

use bytes::Bytes;
use calamus_engine::ReadTxn;
use calamus_engine::replica::Footprint;
use calamus_engine::replica::feed::ChangeKind;
use serde_json::{Map, Value};

use super::{LayerError, LayerTxn};

const NOTE_SUFFIX: &str = ".note";

/// Gets the lost transactions that have changed its kind of state, in commit order.
pub trait LossReader {
    /// Describes one transaction. `state` is what this node has applied, which may be older or newer.
    ///
    /// # Errors
    /// An error becomes a line of the report.
    fn read(&mut self, state: &ReadTxn, txn: &mut LostTxn<'_>) -> Result<(), LayerError>;
}

/// A lost transaction, and what the readers say about it.
pub struct LostTxn<'a> {
    changes: &'a [(&'a str, &'a ChangeKind)],
    fields: HashMap<(String, Bytes), Map<String, Value>>,
    write_line: &'a mut dyn FnMut(Value),
}

impl<'a> LostTxn<'a> {
    /// Takes its changes, each with its tree, and the receiver of the lines that readers add.
    pub fn new(
        changes: &'a [(&'a str, &'a ChangeKind)],
        write_line: &'a mut dyn FnMut(Value),
    ) -> LostTxn<'a> {
        LostTxn {
            changes,
            fields: HashMap::new(),
            write_line,
        }
    }

    /// Its changes to all trees, in order.
    #[must_use]
    pub fn changes(&self) -> &'a [(&'a str, &'a ChangeKind)] {
        self.changes
    }

    /// The tree, key and value of each put into the trees that begin with `prefix`.
    pub fn puts(
        &self,
        prefix: &'a str,
    ) -> impl Iterator<Item = (&'a str, &'a Bytes, Bytes)> + use<'a> {
        self.changes
            .iter()
            .filter_map(move |&(tree, change)| match change {
                ChangeKind::Put { key, value } if tree.starts_with(prefix) => {
                    Some((tree, key, value.to_bytes()))
                }
                _ => None,
            })
    }

    /// Adds a line to the report. It is a JSON object with the fields `op` and `tree`.
    pub fn add_line(&mut self, line: Value) {
        (self.write_line)(line);
    }

    /// Adds a field to the line of a key that this transaction has put.
    pub fn add_field(&mut self, tree: &str, key: Bytes, name: &str, value: Value) {
        let fields = self.fields.entry((tree.to_owned(), key)).or_default();
        fields.insert(name.to_owned(), value);
    }

    /// The added fields, by tree and key.
    #[must_use]
    pub fn into_fields(self) -> HashMap<(String, Bytes), Map<String, Value>> {
        self.fields
    }
}

/// The line that a change carries, if it is a [note](LayerTxn::note).
#[must_use]
pub fn note_in(tree: &str, change: &ChangeKind) -> Option<Value> {
    let ChangeKind::Put { value, .. } = change else {
        return None;
    };
    let owner = tree.strip_suffix(NOTE_SUFFIX)?;
    if !owner.starts_with('$') {
        return None;
    }
    let mut line: Map<String, Value> = serde_json::from_slice(&value.to_bytes()).ok()?;
    line.entry("tree").or_insert(owner.into());
    Some(line.into())
}

impl LayerTxn<'_> {
    /// Writes a line for the report of lost writes, unless the transaction has changed nothing.
    /// `tree` is one of the layer's own, and `line` is a JSON object with the field `op`. Only the
    /// journal keeps it.
    ///
    /// # Errors
    /// As [`Self::put`].
    pub fn note(&mut self, tree: &str, line: &Value) -> Result<(), LayerError> {
        match self.footprint() {
            Footprint::Nothing => return Ok(()),
            Footprint::Deletes => self.frees_space(),
            _ => {}
        }
        let carrier = [tree, NOTE_SUFFIX].concat();
        self.put(&carrier, b"note", line.to_string().as_bytes())?;
        self.drop_tree(&carrier)?;
        Ok(())
    }
}
