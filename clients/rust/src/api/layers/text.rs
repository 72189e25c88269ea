//! Text indexes and searches.

use std::time::Duration;

use calamus_proto::v1::{self, extension::Kind as Extension};

use super::build::{IndexStatus, wait_until_ready};
use crate::api::client::Client;
use crate::api::tree::Tree;
use crate::api::txn::Op;
use crate::model::committed::Committed;
use crate::model::entries::KeyValue;
use crate::model::outcome::{ReadError, TxnError};
use crate::retries::call::{IfUnknown, rpc};

/// A full-text index of a tree. Created by [`Tree::text_index`].
#[derive(Clone, Debug)]
pub struct TextIndex {
    tree: Tree,
    name: String,
}

/// What a text index holds: `TextDefinition::new().field("title").language("english")`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct TextDefinition {
    /// Up to 8 paths in JSON documents. Without any, each value is a plain UTF-8 text.
    pub fields: Vec<String>,
    /// The language whose stemmer reduces the words.
    pub language: Option<String>,
    /// See [`TextDefinition::skip_other_values()`].
    pub skip_other_values: bool,
}

/// A text index as the cluster describes it.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct TextIndexInfo {
    /// The tree that it belongs to.
    pub tree: String,
    /// Its name.
    pub name: String,
    /// What it holds.
    pub definition: TextDefinition,
    /// Its state and size.
    pub status: IndexStatus,
    /// The changed documents that are not yet folded into the postings. Searches include them.
    pub unfolded: u64,
    /// The version of the rules by which it finds words. Its status warns if a better one exists.
    pub analysis: u32,
    /// The state of a [rebuild](TextIndex::rebuild) that runs, or that has failed.
    pub rebuild: Option<IndexStatus>,
}

/// A search. It converts from its text, and then returns the best ten matches.
#[derive(Clone, Debug, PartialEq)]
#[must_use]
pub struct TextQuery(v1::TextQuery);

/// What a search has found.
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub struct TextMatches {
    /// The best first. They have about 1 MiB at most, unless there is only one.
    pub matches: Vec<TextMatch>,
    /// All documents that match, whatever the limit and the offset.
    pub total: u64,
    /// Why the search may miss what it is meant to find, such as a field that no document has, or
    /// a query that was taken as plain words.
    pub warnings: Vec<String>,
}

/// A document that matches a search.
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub struct TextMatch {
    /// The document.
    pub entry: KeyValue,
    /// Its BM25 score. A higher one is better.
    pub score: f64,
}

impl TextDefinition {
    /// A definition for plain texts, without stemming.
    pub fn new() -> TextDefinition {
        TextDefinition::default()
    }

    /// Adds a field of JSON documents, such as `author.name`.
    #[must_use]
    pub fn field(mut self, path: impl Into<String>) -> TextDefinition {
        self.fields.push(path.into());
        self
    }

    /// Reduces words to their stems in a language, such as `english`.
    #[must_use]
    pub fn language(mut self, language: impl Into<String>) -> TextDefinition {
        self.language = Some(language.into());
        self
    }

    /// Leaves out values that are not JSON objects or, without fields, not UTF-8. Otherwise their
    /// put fails with the reason `bad_document`.
    #[must_use]
    pub fn skip_other_values(mut self) -> TextDefinition {
        self.skip_other_values = true;
        self
    }

    fn message(self, index: &TextIndex) -> v1::TextIndexDefinition {
        let mut message = v1::TextIndexDefinition::default();
        message.tree = index.tree.name.clone();
        message.name = index.name.clone();
        message.fields = self.fields;
        message.language = self.language.unwrap_or_default();
        message.skip_other_values = self.skip_other_values;
        message
    }
}

impl TextQuery {
    /// Takes words, which must all occur; `AND`, `OR`, `NOT` and parentheses; `"a phrase"`;
    /// `prefi*`; and `field:word`. A text that breaks this syntax is taken as plain words.
    pub fn new(query: impl Into<String>) -> TextQuery {
        let mut message = v1::TextQuery::default();
        message.query = query.into();
        TextQuery(message)
    }

    /// Takes words that must all occur, without any operators: `DO NOT DISTURB` and `sale -20%`
    /// exclude nothing.
    pub fn plain(text: impl AsRef<str>) -> TextQuery {
        let is_separator = |letter: char| letter.is_whitespace() || "\"“”„*".contains(letter);
        let words = text.as_ref().split(is_separator);
        let words = words.filter(|word| !word.is_empty());
        let quoted: Vec<String> = words.map(|word| format!("\"{word}\"")).collect();
        TextQuery::new(quoted.join(" "))
    }

    /// Returns at most this many matches, up to 1,000. The default, 0, means 10.
    pub fn limit(mut self, limit: u32) -> TextQuery {
        self.0.limit = limit;
        self
    }

    /// Skips so many better matches, up to 10,000.
    pub fn offset(mut self, offset: u32) -> TextQuery {
        self.0.offset = offset;
        self
    }

    /// Omits the values and the versions.
    pub fn keys_only(mut self) -> TextQuery {
        self.0.keys_only = true;
        self
    }

    pub(crate) fn message(
        mut self,
        tree: impl Into<String>,
        index: impl Into<String>,
    ) -> v1::TextQuery {
        self.0.tree = tree.into();
        self.0.index = index.into();
        self.0
    }
}

impl<T: Into<String>> From<T> for TextQuery {
    fn from(query: T) -> TextQuery {
        TextQuery::new(query)
    }
}

#[doc(hidden)]
impl From<v1::TextIndex> for TextIndexInfo {
    fn from(index: v1::TextIndex) -> TextIndexInfo {
        let definition = index.definition.unwrap_or_default();
        TextIndexInfo {
            tree: definition.tree,
            name: definition.name,
            definition: TextDefinition {
                fields: definition.fields,
                language: Some(definition.language).filter(|language| !language.is_empty()),
                skip_other_values: definition.skip_other_values,
            },
            status: index.status.unwrap_or_default().into(),
            unfolded: index.unfolded,
            analysis: index.analysis.max(1),
            rebuild: index.rebuild.map(Into::into),
        }
    }
}

#[doc(hidden)]
impl From<v1::TextMatches> for TextMatches {
    fn from(found: v1::TextMatches) -> TextMatches {
        let convert = |found: v1::TextMatch| TextMatch {
            entry: found.entry.unwrap_or_default().into(),
            score: found.score,
        };
        TextMatches {
            matches: found.matches.into_iter().map(convert).collect(),
            total: found.total,
            warnings: found.warnings,
        }
    }
}

impl Client {
    /// Lists the text indexes of all trees that the caller may read, by tree and name.
    ///
    /// # Errors
    /// If no node responds within the deadline.
    pub async fn list_text_indexes(&self) -> Result<Vec<TextIndexInfo>, ReadError> {
        // The protocol uses the empty name for "all trees".
        self.tree("").list_text_indexes().await
    }
}

impl Tree {
    /// As [`Tree::index`], for a text index.
    pub fn text_index(&self, name: impl Into<String>) -> TextIndex {
        TextIndex {
            tree: self.clone(),
            name: name.into(),
        }
    }

    /// Lists the text indexes of this tree, by name.
    ///
    /// # Errors
    /// If no node responds within the deadline.
    pub async fn list_text_indexes(&self) -> Result<Vec<TextIndexInfo>, ReadError> {
        let call = rpc!(text_indexes.list, self.list_request());
        let listed = self.client.layer_read(call).await?;
        // An index that was listed as ready must be ready for the next search too.
        self.client.note_read(listed.read_point.as_ref());
        Ok(listed.indexes.into_iter().map(Into::into).collect())
    }
}

impl TextIndex {
    /// As [`crate::Index::create`], with the same errors.
    pub async fn create(&self, definition: TextDefinition) -> Result<TextIndexInfo, TxnError> {
        self.define(definition, false).await
    }

    /// As [`crate::Index::create_with_upgrade`], with the same errors.
    pub async fn create_with_upgrade(
        &self,
        definition: TextDefinition,
    ) -> Result<TextIndexInfo, TxnError> {
        self.define(definition, true).await
    }

    async fn define(
        &self,
        definition: TextDefinition,
        upgrade_format: bool,
    ) -> Result<TextIndexInfo, TxnError> {
        let mut request = v1::CreateTextIndexRequest::default();
        request.definition = Some(definition.message(self));
        request.upgrade_format = upgrade_format;
        let call = rpc!(text_indexes.create, request.clone());
        let created = self
            .tree
            .client
            .layer_change(IfUnknown::Repeat, call)
            .await?;
        Ok(created.into())
    }

    /// As [`crate::Index::status`], with the same errors.
    pub async fn status(&self) -> Result<Option<IndexStatus>, ReadError> {
        Ok(self.info().await?.map(|index| index.status))
    }

    async fn info(&self) -> Result<Option<TextIndexInfo>, ReadError> {
        let mut indexes = self.tree.list_text_indexes().await?.into_iter();
        Ok(indexes.find(|index| index.tree == self.tree.name && index.name == self.name))
    }

    /// As [`crate::Index::wait_until_ready`], with the same errors.
    pub async fn wait_until_ready(&self, limit: Duration) -> Result<IndexStatus, ReadError> {
        let exact = self.tree.exact().text_index(&self.name);
        wait_until_ready(&self.tree.name, &self.name, limit, || exact.status()).await
    }

    /// Builds the index again in the background, with the newest analysis. The old one answers
    /// until the new one is ready, and stays if that fails.
    ///
    /// # Errors
    /// As [`Client::txn`]. The reasons include `no_such_index` and `upgrade_needed`.
    pub async fn rebuild(&self) -> Result<TextIndexInfo, TxnError> {
        let mut request = v1::RebuildTextIndexRequest::default();
        request.tree = self.tree.name.clone();
        request.name = self.name.clone();
        let call = rpc!(text_indexes.rebuild, request.clone());
        let client = &self.tree.client;
        Ok(client.layer_change(IfUnknown::Repeat, call).await?.into())
    }

    /// As [`Self::wait_until_ready`], but also waits for a rebuild, and returns its failure.
    pub async fn wait_until_rebuilt(&self, limit: Duration) -> Result<IndexStatus, ReadError> {
        let exact = self.tree.exact().text_index(&self.name);
        let newest_status = || async {
            let info = exact.info().await?;
            Ok(info.map(|index| index.rebuild.unwrap_or(index.status)))
        };
        wait_until_ready(&self.tree.name, &self.name, limit, newest_status).await
    }

    /// As [`crate::Index::drop`], with the same errors.
    pub async fn drop(&self) -> Result<bool, TxnError> {
        let call = rpc!(text_indexes.drop, self.tree.drop_request(&self.name));
        let response = self.tree.client.layer_change(IfUnknown::Stop, call).await?;
        Ok(response.dropped)
    }

    /// Finds the documents that match best.
    ///
    /// # Errors
    /// As [`crate::Index::query`].
    pub async fn search(&self, query: impl Into<TextQuery>) -> Result<TextMatches, ReadError> {
        let mut request = v1::SearchTextRequest::default();
        request.query = Some(query.into().message(&self.tree.name, &self.name));
        request.consistency = self.tree.read.consistency.into();
        request.at_least = Some(self.tree.read.at_least);
        let call = rpc!(text_indexes.search, request.clone());
        let response = self.tree.client.layer_read(call).await?;
        Ok(response.found.unwrap_or_default().into())
    }
}

impl Op {
    /// Searches a text index. [`Committed::text_matches`] has the result.
    pub fn search_text(
        tree: impl Into<String>,
        index: impl Into<String>,
        query: impl Into<TextQuery>,
    ) -> Op {
        Op(Extension::SearchText(query.into().message(tree, index)).into())
    }
}

impl Committed {
    /// The matches of the operation at this index, which must be an [`Op::search_text`]; `None` if
    /// it has no result.
    pub fn text_matches(&self, operation: usize) -> Option<TextMatches> {
        let found: v1::TextMatches = self.layer_result(operation)?;
        Some(found.into())
    }
}
