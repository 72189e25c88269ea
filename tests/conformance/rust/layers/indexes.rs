//! The calls `index_...` and `text_...`.

use std::ops::Bound;
use std::time::Duration;

use calamus_client::{
    Client, IndexDefinition, IndexInfo, IndexPage, IndexQuery, IndexState, IndexStatus, IndexValue,
    TextDefinition, TextIndexInfo, TextMatches, TextQuery,
};
use serde_json::{Value, json};

use crate::replies::{Reply, entry, latin1};
use crate::requests::{Request, from_latin1};

const BUILD_TIME: Duration = Duration::from_secs(30);

pub async fn call(client: &Client, verb: &str, call: &Request) -> Reply {
    if verb == "list" {
        return Ok(client.list_indexes().await?.iter().map(info).collect());
    }
    let index = client.tree(call.tree()).index(call.text("index"));
    Ok(match verb {
        "create" => {
            if call.flag("upgrade_format") {
                index.create_with_upgrade(definition(call)).await?;
            } else {
                index.create(definition(call)).await?;
            }
            Value::Null
        }
        "wait" => {
            index.wait_until_ready(BUILD_TIME).await?;
            Value::Null
        }
        "status" => index.status().await?.map(status).into(),
        "drop" => index.drop().await?.into(),
        "query" => {
            let found = index.query(query(call)).await?;
            found.into_iter().map(entry).collect()
        }
        "page" => page(index.query_page(query(call)).await?),
        other => panic!("the protocol has no call `index_{other}`"),
    })
}

pub async fn text_call(client: &Client, verb: &str, call: &Request) -> Reply {
    if verb == "list" {
        let indexes = client.list_text_indexes().await?;
        return Ok(indexes.iter().map(text_info).collect());
    }
    let index = client.tree(call.tree()).text_index(call.text("index"));
    Ok(match verb {
        "create" => {
            if call.flag("upgrade_format") {
                index.create_with_upgrade(text_definition(call)).await?;
            } else {
                index.create(text_definition(call)).await?;
            }
            Value::Null
        }
        "wait" => {
            index.wait_until_ready(BUILD_TIME).await?;
            Value::Null
        }
        "status" => index.status().await?.map(status).into(),
        "drop" => index.drop().await?.into(),
        "rebuild" => {
            index.rebuild().await?;
            state(&index.wait_until_rebuilt(BUILD_TIME).await?).into()
        }
        "search" => matches(index.search(search(call)).await?),
        other => panic!("the protocol has no call `text_{other}`"),
    })
}

fn definition(call: &Request) -> IndexDefinition {
    let mut definition = IndexDefinition::new();
    for field in call.requests("fields") {
        definition = if field.flag("descending") {
            definition.descending(field.text("path"))
        } else {
            definition.field(field.text("path"))
        };
    }
    definition.unique = call.flag("unique");
    definition.skip_other_values = call.flag("skip_other_values");
    definition
}

fn text_definition(call: &Request) -> TextDefinition {
    let fields = call.texts("fields");
    let mut definition = fields.fold(TextDefinition::new(), TextDefinition::field);
    definition.language = call.optional_text("language").map(str::to_owned);
    definition.skip_other_values = call.flag("skip_other_values");
    definition
}

pub fn query(call: &Request) -> IndexQuery {
    let range = (bound(call.field("lower")), bound(call.field("upper")));
    let mut query = IndexQuery::new().range(range);
    for value in call.list("equal") {
        query = query.equal(scalar(value));
    }
    if let Some(limit) = call.number("limit") {
        query = query.limit(limit);
    }
    if let Some(token) = call.optional_text("page") {
        query = query.page(from_latin1(token));
    }
    if call.flag("reverse") {
        query = query.reverse();
    }
    if call.flag("keys_only") {
        query = query.keys_only();
    }
    query
}

fn scalar(value: &Value) -> IndexValue {
    match value {
        Value::Bool(truth) => (*truth).into(),
        Value::String(text) => text.into(),
        Value::Number(number) if number.is_i64() => number.as_i64().into(),
        Value::Number(number) => number.as_f64().into(),
        other => IndexValue::json(other.to_string()),
    }
}

fn bound(end: &Value) -> Bound<IndexValue> {
    match end.get("value").map(scalar) {
        Some(value) if end["exclusive"] == true => Bound::Excluded(value),
        Some(value) => Bound::Included(value),
        None => Bound::Unbounded,
    }
}

pub fn search(call: &Request) -> TextQuery {
    let number = |field| call.number(field).unwrap_or(0) as u32;
    let mut query = if call.flag("plain") {
        TextQuery::plain(call.text("query"))
    } else {
        TextQuery::new(call.text("query"))
    };
    if call.flag("keys_only") {
        query = query.keys_only();
    }
    query.limit(number("limit")).offset(number("offset"))
}

pub fn page(page: IndexPage) -> Value {
    let entries: Value = page.entries.into_iter().map(entry).collect();
    json!({ "entries": entries, "next_page": page.next_page.map(latin1), "warnings": page.warnings })
}

pub fn matches(found: TextMatches) -> Value {
    let mut matches = Vec::new();
    for found in found.matches {
        let mut scored = entry(found.entry);
        scored["score"] = found.score.into();
        matches.push(scored);
    }
    json!({ "matches": matches, "total": found.total, "warnings": found.warnings })
}

fn state(status: &IndexStatus) -> &'static str {
    match status.state {
        IndexState::Ready => "ready",
        IndexState::Failed(_) => "failed",
        _ => "building",
    }
}

fn status(status: IndexStatus) -> Value {
    json!({ "state": state(&status), "skipped": status.skipped, "warnings": status.warnings })
}

fn info(index: &IndexInfo) -> Value {
    let mut fields = Vec::new();
    for field in &index.definition.fields {
        fields.push(json!({ "path": field.path, "descending": field.descending }));
    }
    json!({
        "tree": index.tree,
        "name": index.name,
        "fields": fields,
        "unique": index.definition.unique,
        "state": state(&index.status),
    })
}

fn text_info(index: &TextIndexInfo) -> Value {
    json!({
        "tree": index.tree,
        "name": index.name,
        "fields": index.definition.fields,
        "state": state(&index.status),
    })
}
