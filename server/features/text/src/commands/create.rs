//! `calamus text create`, and a definition as an export has it.

use std::time::Duration;

use calamus_client::{
    Client, IndexStatus, ReadError, TextDefinition, TextIndexInfo, Tree, TxnError,
};
use calamus_host::feature::Outcome;
use calamus_indexing::commands::{self, BuildArgs, Spec};
use calamus_proto::v1::{TextIndex, TextIndexDefinition};
use clap::Args;
use serde::{Deserialize, Serialize};

use crate::kind::Text;

#[derive(Args)]
#[command(after_help = "Example: calamus text create cities names name alternate_names")]
pub struct CreateArgs {
    #[command(flatten)]
    spec: TextSpec,
    #[command(flatten)]
    build: BuildArgs,
}

#[derive(Args, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct TextSpec {
    /// The tree.
    tree: String,
    /// A name for the index.
    name: String,
    /// The fields of JSON documents, such as `title` or `author.name`. Without any, each value is a
    /// plain text.
    #[arg(value_name = "FIELD", value_delimiter = ',')]
    #[serde(default)]
    fields: Vec<String>,
    /// Reduce words to their stems in this language, such as `english`, so that `bird` finds "birds".
    #[arg(long)]
    language: Option<String>,
    /// Leave out values that are not JSON objects or, without fields, not UTF-8, instead of refusing them.
    #[arg(long)]
    #[serde(default)]
    skip_other_values: bool,
}

pub async fn run(args: CreateArgs) -> Outcome {
    let mut spec = args.spec;
    spec.language = spec.language.map(|language| language.to_lowercase());
    for field in &mut spec.fields {
        *field = field.trim().to_owned();
    }
    commands::create(&[spec], &args.build).await
}

impl Spec for TextSpec {
    type Kind = Text;
    const IMPORT: &str = "text import";

    fn message(&self) -> TextIndexDefinition {
        let mut message = TextIndexDefinition::default();
        message.tree.clone_from(&self.tree);
        message.name.clone_from(&self.name);
        message.fields.clone_from(&self.fields);
        message.language = self.language.clone().unwrap_or_default();
        message.skip_other_values = self.skip_other_values;
        message
    }

    fn summary(&self) -> String {
        let mut words = self.fields.clone();
        if words.is_empty() {
            words.push("(plain text)".to_owned());
        }
        if let Some(language) = &self.language {
            words.push(format!("({language})"));
        }
        words.join(" ")
    }

    async fn create(&self, client: &Client, upgrade_format: bool) -> Result<IndexStatus, TxnError> {
        let mut definition = TextDefinition::new();
        definition.fields.clone_from(&self.fields);
        definition.language.clone_from(&self.language);
        definition.skip_other_values = self.skip_other_values;
        let index = client.tree(&self.tree).text_index(&self.name);
        if upgrade_format {
            return Ok(index.create_with_upgrade(definition).await?.status);
        }
        Ok(index.create(definition).await?.status)
    }

    async fn wait_until_ready(
        &self,
        client: &Client,
        limit: Duration,
    ) -> Result<IndexStatus, ReadError> {
        let index = client.tree(&self.tree).text_index(&self.name);
        index.wait_until_ready(limit).await
    }

    async fn drop(tree: &Tree, name: &str) -> Result<bool, TxnError> {
        tree.text_index(name).drop().await
    }

    async fn list(tree: &Tree) -> Result<Vec<(Self, IndexStatus)>, ReadError> {
        let indexes = tree.list_text_indexes().await?;
        Ok(indexes.into_iter().map(spec_and_status).collect())
    }
}

pub fn spec_and_status(index: TextIndexInfo) -> (TextSpec, IndexStatus) {
    let spec = TextSpec {
        tree: index.tree,
        name: index.name,
        fields: index.definition.fields,
        language: index.definition.language,
        skip_other_values: index.definition.skip_other_values,
    };
    (spec, index.status)
}

/// A definition as an export has it.
pub fn export(definition: &TextIndexDefinition) -> serde_json::Value {
    let mut index = TextIndex::default();
    index.definition = Some(definition.clone());
    let (spec, _) = spec_and_status(index.into());
    serde_json::json!(spec)
}
