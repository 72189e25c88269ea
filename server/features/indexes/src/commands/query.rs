//! `calamus index query`

use std::io::{self, Write};
use std::ops::Bound;

use calamus_client::{IndexField, IndexQuery, IndexValue, KeyValue};
use calamus_commands::args::ReadArgs;
use calamus_commands::bytes::{entry_json, escape};
use calamus_commands::common::stdout_failed;
use calamus_commands::data::DataArgs;
use calamus_host::failure::Exit;
use calamus_host::feature::Outcome;
use calamus_indexing::commands::print_warnings;
use clap::Args;
use serde_json::value::RawValue;

#[derive(Args)]
#[command(
    allow_negative_numbers = true,
    after_help = "Example: calamus index query cities by_size NO --min 100000\n\n\
                  A value is a string, unless it is valid JSON. So 26 is a number, and '\"26\"' is a string."
)]
pub struct QueryArgs {
    /// The tree.
    tree: String,
    /// The index.
    name: String,
    /// The values of the index's first fields.
    #[arg(value_name = "VALUE")]
    equal: Vec<String>,
    /// The next field has at least this value.
    #[arg(long, value_name = "VALUE", conflicts_with = "above")]
    min: Option<String>,
    /// The next field has a greater value.
    #[arg(long, value_name = "VALUE")]
    above: Option<String>,
    /// The next field has at most this value.
    #[arg(long, value_name = "VALUE", conflicts_with = "below")]
    max: Option<String>,
    /// The next field has a lesser value.
    #[arg(long, value_name = "VALUE")]
    below: Option<String>,
    /// Print at most this many documents; 0 for no limit.
    #[arg(long, default_value_t = 0)]
    limit: u64,
    /// Reverse the order.
    #[arg(long)]
    reverse: bool,
    /// Print keys only.
    #[arg(long)]
    keys: bool,
    #[command(flatten)]
    read: ReadArgs,
    #[command(flatten)]
    data: DataArgs,
}

pub async fn run(args: QueryArgs) -> Outcome {
    let client = args.data.connect().await?;
    let tree = args.read.tree(&client, &args.tree);
    let index = tree.index(&args.name);
    let limit = if args.limit == 0 {
        u64::MAX
    } else {
        args.limit
    };
    let mut query = args.query();
    let mut printed = 0;
    while printed < limit {
        let answer = index.query_page(query.clone().limit(limit - printed)).await;
        let page = answer.map_err(|error| args.data.read_failed("the query", &error))?;
        print_warnings(&page.warnings);
        let lines: String = page.entries.iter().map(|entry| args.line(entry)).collect();
        match io::stdout().write_all(lines.as_bytes()) {
            Ok(()) => printed += page.entries.len() as u64,
            // The reader has closed the pipe, as `head` does.
            Err(error) if error.kind() == io::ErrorKind::BrokenPipe => return Ok(Exit::Done),
            Err(error) => return Err(stdout_failed(&error)),
        }
        let Some(next_page) = page.next_page else {
            break;
        };
        query = query.page(next_page);
    }
    if printed == 0 && !args.data.json() {
        // A value for the wrong field, or of the wrong type, is the usual cause.
        let indexes = tree.list_indexes().await.unwrap_or_default();
        if let Some(index) = indexes.iter().find(|index| index.name == args.name) {
            let conditions = args.conditions(&index.definition.fields);
            let cause = if index.status.tree_keys == 0 {
                "; the tree is empty"
            } else {
                ""
            };
            eprintln!("calamus: no document matches{conditions}{cause}");
        }
    }
    Ok(Exit::Done)
}

impl QueryArgs {
    fn query(&self) -> IndexQuery {
        let mut query = IndexQuery::new();
        for text in &self.equal {
            query = query.equal(value_of(text));
        }
        if self.reverse {
            query = query.reverse();
        }
        if self.keys {
            query = query.keys_only();
        }
        query.range((bound(&self.min, &self.above), bound(&self.max, &self.below)))
    }

    /// The query as it was understood.
    fn conditions(&self, fields: &[IndexField]) -> String {
        let condition = |field: &IndexField, sign: &str, text: &str| {
            escape(format!(" {} {sign} {}", field.path, json_of(text)).as_bytes())
        };
        let mut conditions = Vec::new();
        for (field, text) in fields.iter().zip(&self.equal) {
            conditions.push(condition(field, "=", text));
        }
        let bounds = [
            (">=", &self.min),
            (">", &self.above),
            ("<=", &self.max),
            ("<", &self.below),
        ];
        for (sign, text) in bounds {
            if let (Some(field), Some(text)) = (fields.get(self.equal.len()), text) {
                conditions.push(condition(field, sign, text));
            }
        }
        conditions.join(" and")
    }

    fn line(&self, entry: &KeyValue) -> String {
        if self.data.json() {
            format!("{}\n", entry_json(entry, self.keys, false))
        } else if self.keys {
            format!("{}\n", escape(&entry.key))
        } else {
            format!("{}\t{}\n", escape(&entry.key), escape(&entry.value))
        }
    }
}

fn bound(inclusive: &Option<String>, exclusive: &Option<String>) -> Bound<IndexValue> {
    match (inclusive, exclusive) {
        (Some(text), _) => Bound::Included(value_of(text)),
        (_, Some(text)) => Bound::Excluded(value_of(text)),
        (None, None) => Bound::Unbounded,
    }
}

fn value_of(text: &str) -> IndexValue {
    IndexValue::json(json_of(text))
}

fn json_of(text: &str) -> String {
    match serde_json::from_str::<&RawValue>(text) {
        Ok(_) => text.to_owned(),
        Err(_) => serde_json::Value::from(text).to_string(),
    }
}
