//! Answers one page of a query, from a snapshot or inside a transaction.

use std::collections::HashMap;

use bytes::Bytes;
use calamus_engine::tree::btree::{Cursor, PageSource, ReadError};
use calamus_host::service::layers::PAGE_BYTES;
use calamus_indexing::{Definition, Index, Work, json};
use calamus_proto::v1::{Entry, IndexPage, IndexQuery};
use calamus_replication::error::reason;
use calamus_replication::layer::{LayerError, State};

use crate::secondary::Secondary;
use crate::span::Span;
use crate::{entries, mismatch};

const MAX_DOCUMENTS: u32 = 1000;
/// A page ends once it has analysed so many bytes of documents with arrays, even if it is empty.
const MAX_ANALYSED_BYTES: usize = 1 << 20;
/// The work of reading an entry, or of computing it from its document.
const ENTRY_STEPS: u64 = 10;
const ENTRY_BYTES_PER_STEP: u64 = 32;

/// Answers from a snapshot.
pub fn page<S: State>(state: &S, query: &IndexQuery) -> Result<IndexPage, LayerError> {
    page_within(state, query, &Work::on_snapshot())
}

/// The page depends only on the data, so the leader can repeat it to check a transaction. For the
/// same reason, all versions must end it at the same entry.
pub fn page_within(
    state: &impl State,
    query: &IndexQuery,
    work: &Work,
) -> Result<IndexPage, LayerError> {
    let index = Index::<Secondary>::ready(state, &query.tree, &query.index)?;
    let (span, limit) =
        check(&index, query).map_err(|text| LayerError::invalid(reason::BAD_QUERY, text))?;
    let mut cursor = state.cursor(index.home())?.ok_or_else(|| differs(&index))?;
    let mut documents = Documents {
        cursor: state.cursor(&query.tree)?.ok_or_else(|| differs(&index))?,
        index: &index,
        span: &span,
        query,
        work,
        sizes: HashMap::new(),
        analysed_bytes: 0,
    };

    let mut page = IndexPage::default();
    let mut bytes = 0;
    let mut last_entry = Vec::new();
    let mut at_entry = seek_first(&mut cursor, &span, query)?;
    while at_entry && span.contains(cursor.key()) {
        if page.entries.len() == limit || documents.analysed_bytes > MAX_ANALYSED_BYTES {
            page.next_page = last_entry.into();
            break;
        }
        work.spend(steps_of(cursor.key()))?;
        let has_several = !cursor.value().is_empty();
        if let Some(found) = documents.at(cursor.key(), has_several)? {
            bytes += found.key.len() + found.value.len();
            if bytes > PAGE_BYTES && !page.entries.is_empty() {
                page.next_page = last_entry.into();
                break;
            }
            page.entries.push(found);
        }
        cursor.key().clone_into(&mut last_entry);
        at_entry = if query.reverse {
            cursor.previous()?
        } else {
            cursor.next()?
        };
    }
    if query.page.is_empty() {
        page.warnings = mismatch::warnings(state, &index, query, !page.entries.is_empty(), work)?;
    }
    Ok(page)
}

fn steps_of(entry: &[u8]) -> u64 {
    ENTRY_STEPS + entry.len() as u64 / ENTRY_BYTES_PER_STEP
}

fn check(index: &Index<Secondary>, query: &IndexQuery) -> Result<(Span, usize), String> {
    let span = Span::of(&index.definition, query)?;
    if !query.page.is_empty() && !span.contains(&query.page) {
        return Err("the `page` belongs to another query; begin again without it".to_owned());
    }
    match query.limit {
        0 => Ok((span, MAX_DOCUMENTS as usize)),
        1..=MAX_DOCUMENTS => Ok((span, query.limit as usize)),
        limit => Err(format!(
            "the `limit` of a page is {limit}; give at most {MAX_DOCUMENTS}, and ask for further pages"
        )),
    }
}

fn seek_first(
    cursor: &mut Cursor<'_, impl PageSource>,
    span: &Span,
    query: &IndexQuery,
) -> Result<bool, ReadError> {
    let passed = &query.page[..];
    if query.reverse {
        let end = if passed.is_empty() { &span.end } else { passed };
        return Ok(cursor.seek_back(end)? && (cursor.key() < end || cursor.previous()?));
    }
    if passed.is_empty() {
        return cursor.seek(&span.start);
    }
    Ok(cursor.seek(passed)? && (cursor.key() > passed || cursor.next()?))
}

/// Reads the documents of the entries of one page.
struct Documents<'a, P: PageSource> {
    cursor: Cursor<'a, P>,
    index: &'a Index<Secondary>,
    span: &'a Span,
    query: &'a IndexQuery,
    work: &'a Work,
    /// The documents with several entries that the page has met, by their keys.
    sizes: HashMap<Bytes, usize>,
    /// Their sizes, once for each entry.
    analysed_bytes: usize,
}

impl<P: PageSource> Documents<'_, P> {
    /// The document of an entry, unless the query meets it at an earlier one.
    fn at(&mut self, entry: &[u8], has_several: bool) -> Result<Option<Entry>, LayerError> {
        let key = entries::document_key(&self.index.definition, entry);
        let key = key.ok_or_else(|| differs(self.index))?;
        if let Some(size) = self.sizes.get(key) {
            self.analysed_bytes += size;
            return Ok(None);
        }
        let mut found = Entry {
            key: Bytes::copy_from_slice(key),
            ..Entry::default()
        };
        if self.query.keys_only && !has_several {
            return Ok(Some(found));
        }

        if !self.cursor.seek(key)? || self.cursor.key() != key {
            return Err(differs(self.index));
        }
        self.work.spend_on_value(self.cursor.value().len())?;
        let value = self.cursor.value().to_vec()?;
        if has_several {
            self.analysed_bytes += value.len();
            self.sizes.insert(found.key.clone(), value.len());
            if !self.is_first_match(entry, key, &value)? {
                return Ok(None);
            }
        }
        if !self.query.keys_only {
            found.value = value.into();
            found.version = self.cursor.version().0;
        }
        Ok(Some(found))
    }

    /// Whether the query meets this entry of a document first, on whichever page.
    fn is_first_match(&self, entry: &[u8], key: &[u8], value: &[u8]) -> Result<bool, LayerError> {
        let definition = &self.index.definition;
        if self.query.equal.len() == definition.fields.len() {
            return Ok(true);
        }
        self.work.spend(json::steps(value, definition.paths()))?;
        let all = self.index.document(key, value)?.unwrap_or_default();
        self.work
            .spend(all.iter().map(|one| steps_of(&one.key)).sum())?;
        let mut matching = all.iter().filter(|one| self.span.contains(&one.key));
        let first = if self.query.reverse {
            matching.next_back()
        } else {
            matching.next()
        };
        Ok(first.ok_or_else(|| differs(self.index))?.key == entry)
    }
}

fn differs(index: &Index<Secondary>) -> LayerError {
    let text = format!(
        "{index} differs from its tree, which is a bug; drop the index, and create it again"
    );
    LayerError::invalid(reason::STORAGE, text)
}
