//! Answers one page of a query, from a snapshot or inside a transaction.

use bytes::Bytes;
use calamus_engine::tree::btree::{Cursor, PageSource, ReadError};
use calamus_host::service::layers::PAGE_BYTES;
use calamus_indexing::Index;
use calamus_proto::v1::{Entry, IndexPage, IndexQuery};
use calamus_replication::error::reason;
use calamus_replication::layer::{LayerError, State};

use crate::entries;
use crate::secondary::Secondary;
use crate::span::Span;

const MAX_DOCUMENTS: u32 = 1000;
/// A page ends once it has analysed so many bytes of documents with arrays, even if it is empty.
const MAX_ANALYSED_BYTES: usize = 1 << 20;

/// The page depends only on the data, so the leader can repeat it to check a transaction.
pub fn page<S: State>(state: &S, query: &IndexQuery) -> Result<IndexPage, LayerError> {
    let index = Index::<Secondary>::ready(state, &query.tree, &query.index)?;
    let (span, limit) =
        check(&index, query).map_err(|text| LayerError::invalid(reason::BAD_QUERY, text))?;
    let mut cursor = state.cursor(index.home())?.ok_or_else(|| differs(&index))?;
    let mut documents = state.cursor(&query.tree)?.ok_or_else(|| differs(&index))?;

    let mut page = IndexPage::default();
    let mut bytes = 0;
    let mut analysed_bytes = 0;
    let mut last_entry = Vec::new();
    let mut at_entry = seek_first(&mut cursor, &span, query)?;
    while at_entry && span.contains(cursor.key()) {
        if page.entries.len() == limit || analysed_bytes > MAX_ANALYSED_BYTES {
            page.next_page = last_entry.into();
            break;
        }
        let key = entries::document_key(&index.definition, cursor.key())
            .ok_or_else(|| differs(&index))?;
        let has_several = !cursor.value().is_empty();
        let mut found = Entry {
            key: Bytes::copy_from_slice(key),
            ..Entry::default()
        };
        if has_several || !query.keys_only {
            if !documents.seek(key)? || documents.key() != key {
                return Err(differs(&index));
            }
            found.value = documents.value().to_vec()?.into();
            found.version = documents.version().0;
        }

        let mut is_first_match = true;
        if has_several {
            analysed_bytes += found.value.len();
            is_first_match = first_match(&index, &span, query, &found)? == cursor.key();
        }
        if query.keys_only {
            found = Entry {
                key: found.key,
                ..Entry::default()
            };
        }
        if is_first_match {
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
    Ok(page)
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

/// The entry of a document that the query meets first, on whichever page.
fn first_match(
    index: &Index<Secondary>,
    span: &Span,
    query: &IndexQuery,
    document: &Entry,
) -> Result<Vec<u8>, LayerError> {
    let all = index
        .document(&document.key, &document.value)?
        .unwrap_or_default();
    let mut matching = all.into_iter().filter(|entry| span.contains(&entry.key));
    let first = if query.reverse {
        matching.next_back()
    } else {
        matching.next()
    };
    first.map(|entry| entry.key).ok_or_else(|| differs(index))
}

fn differs(index: &Index<Secondary>) -> LayerError {
    let text = format!(
        "{index} differs from its tree, which is a bug; drop the index, and create it again"
    );
    LayerError::invalid(reason::STORAGE, text)
}
