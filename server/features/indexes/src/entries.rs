//! The entries of a document in an index.
//!
//! The key of an entry is the [encoded](crate::encoding) value of each field, followed by the
//! document's key. Its value is the byte 1 if the document has further entries, and otherwise empty.

use calamus_engine::MAX_KEY_BYTES;
use calamus_indexing::{Flaw, json};
use calamus_proto::v1::{IndexDefinition, IndexField};

use crate::encoding::{self, NULL};

/// Each entry may change a page of its own.
const MAX_ENTRIES: usize = 256;

#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub struct Entry {
    pub key: Vec<u8>,
    pub value: &'static [u8],
}

/// The document's key in the key of an entry.
pub fn document_key<'a>(definition: &IndexDefinition, entry: &'a [u8]) -> Option<&'a [u8]> {
    definition
        .fields
        .iter()
        .try_fold(entry, |rest, _| encoding::skip(rest))
}

/// The prefix of an entry's key that must be unique: its encoded fields. Returns `None` if the index
/// is not unique, or a field is null.
pub fn unique_part<'a>(definition: &IndexDefinition, entry: &'a [u8]) -> Option<&'a [u8]> {
    if !definition.unique {
        return None;
    }
    let mut rest = entry;
    for _ in &definition.fields {
        if [NULL, !NULL].contains(rest.first()?) {
            return None;
        }
        rest = encoding::skip(rest)?;
    }
    entry.strip_suffix(rest)
}

/// The entries of a document, in order.
pub fn of(definition: &IndexDefinition, key: &[u8], document: &[u8]) -> Result<Vec<Entry>, Flaw> {
    let paths = definition.fields.iter().map(|field| field.path.as_str());
    let mut columns = Vec::with_capacity(definition.fields.len());
    let mut array: Option<&str> = None;
    let mut count = 1;
    let mut longest = key.len();
    for (field, values) in definition.fields.iter().zip(json::fields(document, paths)?) {
        let path = &field.path;
        let column = distinct_values(field, &values)
            .map_err(|why| Flaw::Field(format!("its field {path:?} {why}")))?;
        if column.len() > 1 {
            if let Some(other) = array.replace(path) {
                return Err(Flaw::Field(format!(
                    "its fields {other:?} and {path:?} both have several values; only one field of an index may"
                )));
            }
            count = column.len();
        }
        longest += column.iter().map(Vec::len).max().unwrap_or_default();
        if longest > MAX_KEY_BYTES {
            return Err(Flaw::Field(format!(
                "with its field {path:?}, the fields and the key take {longest} bytes; shorten them to {MAX_KEY_BYTES}"
            )));
        }
        columns.push(column);
    }

    let mut entries = Vec::with_capacity(count);
    for number in 0..count {
        let mut entry = Vec::with_capacity(longest);
        for column in &columns {
            let value = column.get(number).unwrap_or(&column[0]);
            entry.extend_from_slice(value);
        }
        entry.extend_from_slice(key);
        entries.push(Entry {
            key: entry,
            value: if count > 1 { &[1] } else { &[] },
        });
    }
    Ok(entries)
}

/// Returns at least one value, in the order of the index.
fn distinct_values(field: &IndexField, values: &[&str]) -> Result<Vec<Vec<u8>>, String> {
    let values = if values.is_empty() { &["null"] } else { values };
    let mut column = Vec::with_capacity(values.len());
    for value in values {
        let mut encoded = encoding::encode(value)?;
        if field.descending {
            encoding::invert(&mut encoded);
        }
        column.push(encoded);
    }
    column.sort_unstable();
    column.dedup();
    if column.len() > MAX_ENTRIES {
        return Err(format!(
            "has {} different values; give at most {MAX_ENTRIES}",
            column.len()
        ));
    }
    Ok(column)
}
