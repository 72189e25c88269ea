//! `calamus index create`, and a definition as an export has it.

use std::time::Duration;

use calamus_client::{Client, IndexDefinition, IndexInfo, IndexStatus, ReadError, Tree, TxnError};
use calamus_host::feature::Outcome;
use calamus_indexing::commands::{self, BuildArgs, Spec};
use calamus_proto::v1;
use clap::Args;
use serde::{Deserialize, Serialize};

use crate::secondary::Secondary;

#[derive(Args)]
#[command(after_help = "Example: calamus index create cities by_size country population:desc")]
pub struct CreateArgs {
    #[command(flatten)]
    spec: IndexSpec,
    #[command(flatten)]
    build: BuildArgs,
}

#[derive(Args, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct IndexSpec {
    /// The tree.
    tree: String,
    /// A name for the index.
    name: String,
    /// The fields by which it sorts, such as `country` or `address.city`. Add `:desc` to put greater
    /// values first.
    #[arg(required = true, value_name = "FIELD", value_delimiter = ',', value_parser = parse_field)]
    fields: Vec<Field>,
    /// Refuse a second document with the same values.
    #[arg(long)]
    #[serde(default)]
    unique: bool,
    /// Leave out values that are not JSON objects, instead of refusing them.
    #[arg(long)]
    #[serde(default)]
    skip_other_values: bool,
}

#[derive(Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Field {
    path: String,
    #[serde(default)]
    descending: bool,
}

fn parse_field(text: &str) -> Result<Field, &'static str> {
    let (path, order) = text.rsplit_once(':').unwrap_or((text, "asc"));
    let descending = match order.to_lowercase().as_str() {
        "asc" => false,
        "desc" => true,
        _ => return Err("the order is `:asc` or `:desc`; add one if the field's name has a colon"),
    };
    Ok(Field {
        path: path.trim().to_owned(),
        descending,
    })
}

pub async fn run(args: CreateArgs) -> Outcome {
    commands::create(&[args.spec], &args.build).await
}

impl Spec for IndexSpec {
    type Kind = Secondary;
    const IMPORT: &str = "index import";

    fn message(&self) -> v1::IndexDefinition {
        let mut message = v1::IndexDefinition::default();
        message.tree.clone_from(&self.tree);
        message.name.clone_from(&self.name);
        message.unique = self.unique;
        message.skip_other_values = self.skip_other_values;
        for Field { path, descending } in &self.fields {
            let mut field = v1::IndexField::default();
            field.path.clone_from(path);
            field.descending = *descending;
            message.fields.push(field);
        }
        message
    }

    fn summary(&self) -> String {
        let mut words = Vec::new();
        for field in &self.fields {
            let order = if field.descending { ":desc" } else { "" };
            words.push(format!("{}{order}", field.path));
        }
        if self.unique {
            words.push("(unique)".to_owned());
        }
        words.join(" ")
    }

    async fn create(&self, client: &Client, upgrade_format: bool) -> Result<IndexStatus, TxnError> {
        let mut definition = IndexDefinition::new();
        definition.unique = self.unique;
        definition.skip_other_values = self.skip_other_values;
        for field in &self.fields {
            definition = if field.descending {
                definition.descending(&field.path)
            } else {
                definition.field(&field.path)
            };
        }
        let index = client.tree(&self.tree).index(&self.name);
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
        let index = client.tree(&self.tree).index(&self.name);
        index.wait_until_ready(limit).await
    }

    async fn drop(tree: &Tree, name: &str) -> Result<bool, TxnError> {
        tree.index(name).drop().await
    }

    async fn list(tree: &Tree) -> Result<Vec<(Self, IndexStatus)>, ReadError> {
        let indexes = tree.list_indexes().await?;
        Ok(indexes.into_iter().map(spec_and_status).collect())
    }
}

fn spec_and_status(index: IndexInfo) -> (IndexSpec, IndexStatus) {
    let fields = index.definition.fields.into_iter();
    let fields = fields.map(|field| Field {
        path: field.path,
        descending: field.descending,
    });
    let spec = IndexSpec {
        tree: index.tree,
        name: index.name,
        fields: fields.collect(),
        unique: index.definition.unique,
        skip_other_values: index.definition.skip_other_values,
    };
    (spec, index.status)
}

/// A definition as an export has it.
pub fn export(definition: &v1::IndexDefinition) -> serde_json::Value {
    let mut index = v1::Index::default();
    index.definition = Some(definition.clone());
    let (spec, _) = spec_and_status(index.into());
    serde_json::json!(spec)
}
