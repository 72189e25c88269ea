//! Secondary indexes.

use std::time::Duration;

use calamus_proto::v1;

use super::build::{IndexStatus, wait_until_ready};
use super::index_query::{IndexPage, IndexQuery};
use crate::api::client::Client;
use crate::api::tree::Tree;
use crate::model::entries::KeyValue;
use crate::model::outcome::{ReadError, TxnError};
use crate::retries::call::{IfUnknown, rpc};

/// A secondary index on fields of a tree's JSON documents. Created by [`Tree::index`].
#[derive(Clone, Debug)]
pub struct Index {
    tree: Tree,
    name: String,
}

/// What an index holds: `IndexDefinition::new().field("country").descending("population")`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct IndexDefinition {
    /// 1 to 8 fields, by which the documents are sorted.
    pub fields: Vec<IndexField>,
    /// See [`IndexDefinition::unique()`].
    pub unique: bool,
    /// See [`IndexDefinition::skip_other_values()`].
    pub skip_other_values: bool,
}

/// A field of an [`IndexDefinition`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct IndexField {
    /// Names with dots between them, such as `address.city`.
    pub path: String,
    /// Whether greater values come first.
    pub descending: bool,
}

/// An index as the cluster describes it.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct IndexInfo {
    /// The tree that it belongs to.
    pub tree: String,
    /// Its name.
    pub name: String,
    /// What it holds.
    pub definition: IndexDefinition,
    /// Its state and size.
    pub status: IndexStatus,
}

impl IndexDefinition {
    /// A definition that has no fields yet.
    pub fn new() -> IndexDefinition {
        IndexDefinition::default()
    }

    /// Adds an ascending field, such as `address.city`. An array counts with each of its elements.
    #[must_use]
    pub fn field(mut self, path: impl Into<String>) -> IndexDefinition {
        self.fields.push(IndexField {
            path: path.into(),
            descending: false,
        });
        self
    }

    /// Adds a descending field.
    #[must_use]
    pub fn descending(mut self, path: impl Into<String>) -> IndexDefinition {
        self.fields.push(IndexField {
            path: path.into(),
            descending: true,
        });
        self
    }

    /// Makes the put of a second document with the same values fail with the reason `duplicate`,
    /// unless one of them is null.
    #[must_use]
    pub fn unique(mut self) -> IndexDefinition {
        self.unique = true;
        self
    }

    /// Leaves out values that are not JSON objects. Otherwise their put fails with the reason
    /// `bad_document`.
    #[must_use]
    pub fn skip_other_values(mut self) -> IndexDefinition {
        self.skip_other_values = true;
        self
    }

    fn message(self, index: &Index) -> v1::IndexDefinition {
        let mut message = v1::IndexDefinition::default();
        message.tree = index.tree.name.clone();
        message.name = index.name.clone();
        message.unique = self.unique;
        message.skip_other_values = self.skip_other_values;
        for IndexField { path, descending } in self.fields {
            let mut field = v1::IndexField::default();
            field.path = path;
            field.descending = descending;
            message.fields.push(field);
        }
        message
    }
}

#[doc(hidden)]
impl From<v1::Index> for IndexInfo {
    fn from(index: v1::Index) -> IndexInfo {
        let definition = index.definition.unwrap_or_default();
        let field = |field: v1::IndexField| IndexField {
            path: field.path,
            descending: field.descending,
        };
        IndexInfo {
            tree: definition.tree,
            name: definition.name,
            definition: IndexDefinition {
                fields: definition.fields.into_iter().map(field).collect(),
                unique: definition.unique,
                skip_other_values: definition.skip_other_values,
            },
            status: index.status.unwrap_or_default().into(),
        }
    }
}

impl Client {
    /// Lists the secondary indexes of all trees that the caller may read, by tree and name.
    ///
    /// # Errors
    /// If no node responds within the deadline.
    pub async fn list_indexes(&self) -> Result<Vec<IndexInfo>, ReadError> {
        // The protocol uses the empty name for "all trees".
        self.tree("").list_indexes().await
    }
}

impl Tree {
    /// Returns a handle to a secondary index, without contacting the cluster. Its reads are as
    /// fresh as those of this tree.
    pub fn index(&self, name: impl Into<String>) -> Index {
        Index {
            tree: self.clone(),
            name: name.into(),
        }
    }

    /// Lists the secondary indexes of this tree, by name.
    ///
    /// # Errors
    /// If no node responds within the deadline.
    pub async fn list_indexes(&self) -> Result<Vec<IndexInfo>, ReadError> {
        let call = rpc!(indexes.list, self.list_request());
        let listed = self.client.layer_read(call).await?;
        // An index that was listed as ready must be ready for the next query too.
        self.client.note_read(listed.read_point.as_ref());
        Ok(listed.indexes.into_iter().map(IndexInfo::from).collect())
    }
}

impl Index {
    /// Creates the index, which is then built in the background. Repeating the call changes
    /// nothing, but starts a failed build again.
    ///
    /// # Errors
    /// As [`Client::txn`]. The reasons include `bad_definition`, `index_exists` if another index
    /// has the name, and `upgrade_needed`: see [`Index::create_with_upgrade`].
    pub async fn create(&self, definition: IndexDefinition) -> Result<IndexInfo, TxnError> {
        self.define(definition, false).await
    }

    /// As [`Index::create`], but raises the version of a database that is too old for indexes.
    /// Older versions of Calamus can then never open it again. A new database does not need this.
    ///
    /// # Errors
    /// As [`Index::create`]. The reason is still `upgrade_needed` while a member is too old or down.
    pub async fn create_with_upgrade(
        &self,
        definition: IndexDefinition,
    ) -> Result<IndexInfo, TxnError> {
        self.define(definition, true).await
    }

    async fn define(
        &self,
        definition: IndexDefinition,
        upgrade_format: bool,
    ) -> Result<IndexInfo, TxnError> {
        let mut request = v1::CreateIndexRequest::default();
        request.definition = Some(definition.message(self));
        request.upgrade_format = upgrade_format;
        let call = rpc!(indexes.create, request.clone());
        let created = self
            .tree
            .client
            .layer_change(IfUnknown::Repeat, call)
            .await?;
        Ok(created.into())
    }

    /// Describes the index; `None` if it does not exist.
    ///
    /// # Errors
    /// If no node responds within the deadline.
    pub async fn status(&self) -> Result<Option<IndexStatus>, ReadError> {
        let mut indexes = self.tree.list_indexes().await?.into_iter();
        let found = indexes.find(|index| index.tree == self.tree.name && index.name == self.name);
        Ok(found.map(|index| index.status))
    }

    /// Waits until the index answers queries, at most for `limit`.
    ///
    /// # Errors
    /// With the reason `index_not_ready` if the build has failed, `no_such_index`, or `timeout`.
    pub async fn wait_until_ready(&self, limit: Duration) -> Result<IndexStatus, ReadError> {
        let exact = self.tree.exact().index(&self.name);
        wait_until_ready(&self.tree.name, &self.name, limit, || exact.status()).await
    }

    /// Drops the index, and returns whether it existed. The documents stay.
    ///
    /// # Errors
    /// As [`Client::txn`].
    pub async fn drop(&self) -> Result<bool, TxnError> {
        let call = rpc!(indexes.drop, self.tree.drop_request(&self.name));
        let response = self.tree.client.layer_change(IfUnknown::Stop, call).await?;
        Ok(response.dropped)
    }

    /// Reads all matching documents into memory, up to the query's limit. Each page comes from a
    /// snapshot of its own; [`crate::Transaction::query`] reads all from one. Both log each of
    /// [`IndexPage::warnings`] once, with `tracing`.
    ///
    /// # Errors
    /// With the reason `no_such_index`, `index_not_ready` or `bad_query`, or if no node responds
    /// within the deadline.
    pub async fn query(&self, query: IndexQuery) -> Result<Vec<KeyValue>, ReadError> {
        query.read_all(|query| self.query_page(query)).await
    }

    /// Reads one page. Pass its `next_page` to [`IndexQuery::page`] to continue.
    ///
    /// # Errors
    /// As [`Index::query`].
    pub async fn query_page(&self, query: IndexQuery) -> Result<IndexPage, ReadError> {
        let mut request = v1::QueryIndexRequest::default();
        request.query = Some(query.message(&self.tree.name, &self.name));
        request.consistency = self.tree.read.consistency.into();
        request.at_least = Some(self.tree.read.at_least);
        let call = rpc!(indexes.query, request.clone());
        let response = self.tree.client.layer_read(call).await?;
        let page = response.page.unwrap_or_default();
        Ok(IndexPage::new(page.entries, page.next_page).with_warnings(page.warnings))
    }
}
