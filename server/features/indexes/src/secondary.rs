//! Secondary indexes as a kind of index: how their entries are written, and checked.

use bytes::Bytes;
use calamus_engine::ReadTxn;
use calamus_indexing::{Build, Flaw, Index, Kind, Sorting, Work, json};
use calamus_proto::v1::{IndexDefinition, IndexPage, IndexQuery};
use calamus_replication::error::reason;
use calamus_replication::layer::{LayerError, LayerTxn, State};
use calamus_replication::leader::execute::text::key_text;

use crate::entries::{self, Entry};
use crate::{mismatch, query};

/// A document with more entries needs a thread of its own.
const SHORT_ENTRIES: usize = 32;

#[derive(Default)]
pub struct Secondary;

impl Kind for Secondary {
    const NAME: &str = "index";
    const NOUN: &str = "index";
    const VERSION: u32 = 1;
    const STEP_WEIGHT: usize = 400;
    const BUILD: Build<Self> = Build::Sorted(Sorting {
        entries: keys_and_values,
        insert,
    });

    type Definition = IndexDefinition;
    type Document = Vec<Entry>;
    type Query = IndexQuery;
    type Answer = IndexPage;

    fn validate(definition: &IndexDefinition) -> Result<(), String> {
        if definition.fields.is_empty() {
            return Err("the index has no fields; give at least one".to_owned());
        }
        json::validate_paths(definition.fields.iter().map(|field| field.path.as_str()))
    }

    fn export(definition: &IndexDefinition) -> serde_json::Value {
        crate::commands::export(definition)
    }

    fn parse(index: &Index<Self>, key: &[u8], value: &[u8]) -> Result<Vec<Entry>, Flaw> {
        entries::of(&index.definition, key, value)
    }

    fn weight(entries: &Vec<Entry>) -> usize {
        entries.len()
    }

    fn update(
        txn: &mut LayerTxn<'_>,
        index: &Index<Self>,
        key: &[u8],
        old: Option<&[u8]>,
        new: Option<Vec<Entry>>,
    ) -> Result<(), LayerError> {
        let new = new.unwrap_or_default();
        let old = match old {
            Some(value) => index.document(key, value)?.unwrap_or_default(),
            None => Vec::new(),
        };
        if old.len().max(new.len()) > SHORT_ENTRIES {
            txn.may_take_long()?;
        }
        for entry in &old {
            if new.binary_search(entry).is_err() {
                index.delete_entry(txn, key, &entry.key)?;
            }
        }
        for entry in &new {
            if old.binary_search(entry).is_ok() {
                continue;
            }
            // The writer may lack the right to read the other key, so the error does not name it.
            if rival(txn.state(), index, &entry.key)?.is_some() {
                return Err(duplicate(index, &entry.key, "another key"));
            }
            index.put_entry(txn, key, &entry.key, entry.value)?;
        }
        Ok(())
    }

    fn answer(
        txn: &LayerTxn<'_>,
        query: &IndexQuery,
        work: &Work,
    ) -> Result<IndexPage, LayerError> {
        query::page_within(txn.state(), query, work)
    }

    fn holds_field(
        state: &impl State,
        index: &Index<Self>,
        place: usize,
    ) -> Result<Option<bool>, LayerError> {
        if place > 0 {
            return Ok(None);
        }
        mismatch::holds_first_field(state, index).map(Some)
    }

    fn verify(state: &ReadTxn, index: &Index<Self>) -> Result<Vec<String>, LayerError> {
        let mut present = 0;
        let mut missing = 0;
        let mut first_missing = None;
        index.visit_documents(state, |key, entries| {
            for entry in entries {
                if state.value(index.home(), &entry.key)?.as_deref() == Some(entry.value) {
                    present += 1;
                } else if index.awaits_run(key) {
                    continue;
                } else {
                    missing += 1;
                    first_missing.get_or_insert_with(|| key_text(key));
                }
                check_unique(state, index, &entry.key)?;
            }
            Ok(())
        })?;

        let mut faults = Vec::new();
        if let Some(key) = first_missing {
            faults.push(format!(
                "missing entries: {missing}, the first for the key {key}"
            ));
        }
        let stored = state
            .tree_info(index.home())?
            .map_or(0, |tree| tree.entries);
        if stored > present {
            faults.push(format!("surplus entries: {}", stored - present));
        }
        Ok(faults)
    }
}

fn keys_and_values(entries: Vec<Entry>) -> Vec<(Bytes, Bytes)> {
    let pair = |entry: Entry| (Bytes::from(entry.key), Bytes::from_static(entry.value));
    entries.into_iter().map(pair).collect()
}

fn insert(
    txn: &mut LayerTxn<'_>,
    index: &Index<Secondary>,
    entry: &[u8],
    value: &[u8],
) -> Result<(), LayerError> {
    check_unique(txn.state(), index, entry)?;
    txn.put_sorted(index.home(), entry, value)
}

/// The error names both keys.
fn check_unique(
    state: &impl State,
    index: &Index<Secondary>,
    entry: &[u8],
) -> Result<(), LayerError> {
    let Some(other) = rival(state, index, entry)? else {
        return Ok(());
    };
    let other = format!("the key {}", key_text(&other));
    Err(duplicate(index, entry, &other))
}

/// The key of another document that has the same values, if the index forbids that.
fn rival(
    state: &impl State,
    index: &Index<Secondary>,
    entry: &[u8],
) -> Result<Option<Vec<u8>>, LayerError> {
    if let Some(values) = entries::unique_part(&index.definition, entry)
        && let Some(mut cursor) = state.cursor(index.home())?
        && cursor.seek(values)?
        && cursor.key() != entry
    {
        return Ok(cursor.key().strip_prefix(values).map(<[u8]>::to_vec));
    }
    Ok(None)
}

fn duplicate(index: &Index<Secondary>, entry: &[u8], other: &str) -> LayerError {
    let fields = &index.definition.fields;
    let paths: Vec<_> = fields
        .iter()
        .map(|field| format!("{:?}", field.path))
        .collect();
    let text = format!(
        "{index} is unique, but the key {} has the same {} as {other}; change or delete one of them",
        key_text(entries::document_key(&index.definition, entry).unwrap_or_default()),
        paths.join(" and "),
    );
    LayerError::invalid(reason::DUPLICATE, text)
}
