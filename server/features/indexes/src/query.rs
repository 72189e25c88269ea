//! Answers one page of a query, from a snapshot or inside a transaction.

use calamus_engine::tree::btree::{Cursor, PageSource, ReadError};
use calamus_indexing::{Index, Work};
use calamus_proto::v1::{IndexPage, IndexQuery};
use calamus_replication::error::reason;
use calamus_replication::layer::{LayerError, State};

use crate::documents::{Documents, differs};
use crate::mismatch;
use crate::secondary::Secondary;
use crate::span::Span;

const MAX_DOCUMENTS: u32 = 1000;
/// The documents of so many entries are looked up together. That is more than the cache misses that
/// a processor can overlap, and wastes few lookups if the page ends within a group.
pub const GROUP_ENTRIES: usize = 25;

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
    let tree = state.cursor(&query.tree)?.ok_or_else(|| differs(&index))?;
    let mut documents = Documents::new(tree, &index, &span, query, work);

    let mut last_entry = Vec::new();
    let mut has_more = seek_first(&mut cursor, &span, query)? && span.contains(cursor.key());
    while has_more && documents.found.len() < limit {
        let wanted = GROUP_ENTRIES.min(limit - documents.found.len());
        let mut group = Vec::with_capacity(wanted);
        while has_more && group.len() < wanted {
            group.push(cursor.key_value());
            has_more = advance(&mut cursor, &span, query)?;
        }
        let passed = documents.add(&group)?;
        if let Some(last) = group[..passed].last() {
            last.key().clone_into(&mut last_entry);
        }
        if passed < group.len() {
            has_more = true;
            break;
        }
    }

    let mut page = IndexPage::default();
    page.entries = documents.found;
    if has_more {
        page.next_page = last_entry.into();
    }
    if query.page.is_empty() {
        page.warnings = mismatch::warnings(state, &index, query, !page.entries.is_empty(), work)?;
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

/// Moves from an entry of the span to the next, and returns whether there is one.
fn advance(
    cursor: &mut Cursor<'_, impl PageSource>,
    span: &Span,
    query: &IndexQuery,
) -> Result<bool, ReadError> {
    if query.reverse {
        return Ok(cursor.previous()? && cursor.key() >= &span.start[..]);
    }
    Ok(cursor.next()? && cursor.key() < &span.end[..])
}
