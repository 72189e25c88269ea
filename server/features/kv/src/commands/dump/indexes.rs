//! The definitions of a tree's indexes, as a dump holds them.

use calamus_client::{Client, ReadAs, ReadError, TxnError};
use calamus_proto::v1::indexes_client::IndexesClient;
use calamus_proto::v1::text_indexes_client::TextIndexesClient;
use calamus_proto::v1::{
    CreateIndexRequest, CreateTextIndexRequest, IndexDefinition, IndexField, IndexStatus,
    ListIndexesRequest, TextIndexDefinition,
};
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::left_out::shell_word;
use super::source::if_known;

/// An index. Its fields are those of `index export` or `text export`, without the tree.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub(in crate::commands) enum Definition {
    Index {
        name: String,
        fields: Vec<Field>,
        unique: bool,
        skip_other_values: bool,
    },
    Text {
        name: String,
        fields: Vec<String>,
        language: Option<String>,
        skip_other_values: bool,
    },
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(in crate::commands) struct Field {
    path: String,
    descending: bool,
}

impl Definition {
    /// The indexes of both kinds that a tree has. A node that is too old for indexes has none.
    pub async fn list(
        client: &Client,
        tree: &str,
        read: ReadAs,
    ) -> Result<Vec<(Definition, IndexStatus)>, ReadError> {
        let mut request = ListIndexesRequest::default();
        request.tree = tree.to_owned();
        request.consistency = read.consistency.into();
        let mut found = Vec::new();

        let send =
            |channel, request| async { if_known(IndexesClient::new(channel).list(request).await) };
        let listed = client.call_read(request.clone(), send).await?;
        for index in listed.unwrap_or_default().indexes {
            let definition = Definition::of_index(index.definition.unwrap_or_default());
            found.push((definition, index.status.unwrap_or_default()));
        }

        let send = |channel, request| async {
            if_known(TextIndexesClient::new(channel).list(request).await)
        };
        let listed = client.call_read(request, send).await?;
        for index in listed.unwrap_or_default().indexes {
            let definition = Definition::of_text(index.definition.unwrap_or_default());
            found.push((definition, index.status.unwrap_or_default()));
        }
        Ok(found)
    }

    fn of_index(index: IndexDefinition) -> Definition {
        let field = |field: IndexField| Field {
            path: field.path,
            descending: field.descending,
        };
        Definition::Index {
            name: index.name,
            fields: index.fields.into_iter().map(field).collect(),
            unique: index.unique,
            skip_other_values: index.skip_other_values,
        }
    }

    fn of_text(index: TextIndexDefinition) -> Definition {
        Definition::Text {
            name: index.name,
            fields: index.fields,
            language: Some(index.language).filter(|language| !language.is_empty()),
            skip_other_values: index.skip_other_values,
        }
    }

    /// Starts its build on `tree`. It never consents to a new format of the database.
    pub async fn create(&self, client: &Client, tree: &str) -> Result<(), TxnError> {
        match self.clone() {
            Definition::Index {
                name,
                fields,
                unique,
                skip_other_values,
            } => {
                let mut request = CreateIndexRequest::default();
                let index = request.definition.get_or_insert_default();
                index.tree = tree.to_owned();
                index.name = name;
                index.fields = fields.into_iter().map(Field::into_message).collect();
                index.unique = unique;
                index.skip_other_values = skip_other_values;
                let send =
                    |channel, request| async { IndexesClient::new(channel).create(request).await };
                client.call_idempotent(request, send).await?;
            }
            Definition::Text {
                name,
                fields,
                language,
                skip_other_values,
            } => {
                let mut request = CreateTextIndexRequest::default();
                let index = request.definition.get_or_insert_default();
                index.tree = tree.to_owned();
                index.name = name;
                index.fields = fields;
                index.language = language.unwrap_or_default();
                index.skip_other_values = skip_other_values;
                let send = |channel, request| async {
                    TextIndexesClient::new(channel).create(request).await
                };
                client.call_idempotent(request, send).await?;
            }
        }
        Ok(())
    }

    pub fn name(&self) -> &str {
        match self {
            Definition::Index { name, .. } | Definition::Text { name, .. } => name,
        }
    }

    /// The command for its kind of index.
    pub fn command(&self) -> &'static str {
        match self {
            Definition::Index { .. } => "index",
            Definition::Text { .. } => "text",
        }
    }

    /// A command line that creates it on `tree`.
    pub fn import_line(&self, tree: &str) -> String {
        let command = self.command();
        let mut exported = json!(self)[command].take();
        exported["tree"] = tree.into();
        let exported = shell_word(&exported.to_string());
        format!("printf %s {exported} | calamus {command} import -")
    }
}

impl Field {
    fn into_message(self) -> IndexField {
        let mut field = IndexField::default();
        field.path = self.path;
        field.descending = self.descending;
        field
    }
}
