//! Queries of a secondary index, and their pages.

use std::ops::{Bound, RangeBounds};
use std::sync::{Mutex, PoisonError};

use bytes::Bytes;
use calamus_proto::v1::{self, extension::Kind as Extension};

use super::calls::next_page;
use crate::api::txn::Op;
use crate::model::committed::Committed;
use crate::model::entries::KeyValue;
use crate::model::key_range::copy;

/// The most documents of a page.
const PAGE_DOCUMENTS: u64 = 1_000;
/// So many logged warnings are remembered.
const REMEMBERED_WARNINGS: usize = 100;

/// A value in an [`IndexQuery`]. It converts from booleans, numbers, strings, and options of them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct IndexValue(String);

impl IndexValue {
    /// Matches null, a missing field and an empty array.
    pub fn null() -> IndexValue {
        IndexValue::json("null")
    }

    /// Takes the JSON text of a value, such as `12.5` or `"Oslo"` with its quotes. The node checks it.
    pub fn json(text: impl Into<String>) -> IndexValue {
        IndexValue(text.into())
    }
}

/// `Debug` writes these as JSON does. NaN and infinity keep their names, which the node refuses.
macro_rules! index_value_from {
    ($($scalar:ty),*) => {$(
        impl From<$scalar> for IndexValue {
            fn from(value: $scalar) -> IndexValue {
                IndexValue(format!("{value:?}"))
            }
        }
    )*};
}
index_value_from!(
    bool, i8, i16, i32, i64, isize, u8, u16, u32, u64, usize, f32, f64
);

impl From<String> for IndexValue {
    fn from(text: String) -> IndexValue {
        IndexValue(serde_json::Value::String(text).to_string())
    }
}

impl From<&str> for IndexValue {
    fn from(text: &str) -> IndexValue {
        text.to_owned().into()
    }
}

impl From<&String> for IndexValue {
    fn from(text: &String) -> IndexValue {
        text.clone().into()
    }
}

impl<T: Into<IndexValue>> From<Option<T>> for IndexValue {
    fn from(value: Option<T>) -> IndexValue {
        value.map_or_else(IndexValue::null, Into::into)
    }
}

/// Which documents to read: `IndexQuery::new().equal("NO").range(100_000..).limit(10)`.
#[derive(Clone, Debug, Default, PartialEq)]
#[must_use]
pub struct IndexQuery {
    message: v1::IndexQuery,
    limit: Option<u64>,
}

/// A part of the documents that match an [`IndexQuery`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct IndexPage {
    /// In the order of the index, and then of the keys.
    pub entries: Vec<KeyValue>,
    /// `None` after the last page. An earlier page may be short, or even empty.
    pub next_page: Option<Bytes>,
    /// Why the query may miss what it is meant to find, such as a number for a field that holds
    /// strings. Only the first page has any.
    pub warnings: Vec<String>,
}

impl IndexPage {
    pub(crate) fn new(entries: Vec<v1::Entry>, token: Bytes) -> IndexPage {
        IndexPage {
            entries: entries.into_iter().map(KeyValue::from).collect(),
            next_page: next_page(token),
            warnings: Vec::new(),
        }
    }

    pub(crate) fn with_warnings(self, warnings: Vec<String>) -> IndexPage {
        IndexPage { warnings, ..self }
    }
}

impl IndexQuery {
    /// A query for all documents.
    pub fn new() -> IndexQuery {
        IndexQuery::default()
    }

    /// Fixes the value of the next field, beginning with the first.
    pub fn equal(mut self, value: impl Into<IndexValue>) -> IndexQuery {
        self.message.equal.push(value.into().0);
        self
    }

    /// Limits the field after the fixed ones. The lesser value comes first, also if the field is
    /// descending. An open end stops with the type of the other: `..5` finds no null.
    pub fn range<T: Clone + Into<IndexValue>>(mut self, range: impl RangeBounds<T>) -> IndexQuery {
        self.message.lower = bound(range.start_bound().cloned().map(Into::into));
        self.message.upper = bound(range.end_bound().cloned().map(Into::into));
        self
    }

    /// Reverses the order.
    pub fn reverse(mut self) -> IndexQuery {
        self.message.reverse = true;
        self
    }

    /// Returns at most this many documents. For a single page, it counts as 1 to 1,000.
    pub fn limit(mut self, limit: u64) -> IndexQuery {
        self.limit = Some(limit);
        self
    }

    /// Omits the values and the versions.
    pub fn keys_only(mut self) -> IndexQuery {
        self.message.keys_only = true;
        self
    }

    /// Continues at the [`IndexPage::next_page`] of the same query.
    pub fn page(mut self, next_page: impl AsRef<[u8]>) -> IndexQuery {
        self.message.page = copy(next_page);
        self
    }

    /// The message that asks for one page.
    pub(crate) fn message(
        self,
        tree: impl Into<String>,
        index: impl Into<String>,
    ) -> v1::IndexQuery {
        let mut message = self.message;
        message.tree = tree.into();
        message.index = index.into();
        if let Some(limit) = self.limit {
            message.limit = limit.clamp(1, PAGE_DOCUMENTS) as u32;
        }
        message
    }

    /// Joins the pages that `read_page` returns, up to the limit, and logs their warnings.
    pub(crate) async fn read_all<E, F>(
        mut self,
        read_page: impl Fn(IndexQuery) -> F,
    ) -> Result<Vec<KeyValue>, E>
    where
        F: Future<Output = Result<IndexPage, E>>,
    {
        let mut entries = Vec::new();
        while self.limit != Some(0) {
            let page = read_page(self.clone()).await?;
            if let Some(limit) = &mut self.limit {
                *limit = limit.saturating_sub(page.entries.len() as u64);
            }
            entries.extend(page.entries);
            page.warnings.into_iter().for_each(log_once);
            match page.next_page {
                Some(token) => self.message.page = token,
                None => break,
            }
        }
        Ok(entries)
    }
}

/// A program repeats its queries, and must not fill its log with their warnings.
fn log_once(warning: String) {
    static LOGGED: Mutex<Vec<String>> = Mutex::new(Vec::new());
    let mut logged = LOGGED.lock().unwrap_or_else(PoisonError::into_inner);
    if logged.contains(&warning) {
        return;
    }
    if logged.len() == REMEMBERED_WARNINGS {
        logged.remove(0);
    }
    tracing::warn!("{warning}");
    logged.push(warning);
}

fn bound(end: Bound<IndexValue>) -> Option<v1::IndexBound> {
    let mut bound = v1::IndexBound::default();
    bound.exclusive = matches!(end, Bound::Excluded(_));
    bound.value = match end {
        Bound::Included(value) | Bound::Excluded(value) => value.0,
        Bound::Unbounded => return None,
    };
    Some(bound)
}

impl Op {
    /// Reads one page of an index. [`Committed::index_page`] has the result.
    pub fn query_index(tree: impl Into<String>, index: impl Into<String>, query: IndexQuery) -> Op {
        Op(Extension::QueryIndex(query.message(tree, index)).into())
    }
}

impl Committed {
    /// The page of the operation at this index, which must be an [`Op::query_index`]; `None` if it
    /// has no result.
    pub fn index_page(&self, operation: usize) -> Option<IndexPage> {
        let page: v1::IndexPage = self.layer_result(operation)?;
        Some(IndexPage::new(page.entries, page.next_page).with_warnings(page.warnings))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::layers::TextQuery;
    use crate::api::txn::Txn;

    #[test]
    fn scalars_become_json_and_nan_does_not_become_null() {
        let query = IndexQuery::new()
            .equal("a\"\u{1}é")
            .equal(u64::MAX)
            .equal(1e300)
            .equal(None::<bool>)
            .equal(f64::NAN);
        let texts = [
            r#""a\"\u0001é""#,
            "18446744073709551615",
            "1e300",
            "null",
            "NaN",
        ];
        assert_eq!(query.message.equal, texts);
    }

    #[test]
    fn a_transaction_of_queries_only_reads() {
        let queries = Txn::new()
            .then(Op::query_index("t", "i", IndexQuery::new()))
            .then(Op::search_text("t", "i", TextQuery::new("wren")));
        assert!(queries.only_reads());
        assert!(!queries.then(Op::add_to_counter("c", "n", 1)).only_reads());
    }
}
