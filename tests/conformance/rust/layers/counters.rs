//! The calls `counter_...`.

use calamus_client::{Client, Counter, CounterCell};
use serde_json::{Value, json};

use crate::replies::Reply;
use crate::requests::Request;

pub async fn call(client: &Client, verb: &str, call: &Request) -> Reply {
    if verb == "collections" {
        return Ok(client.list_counter_collections().await?.into());
    }
    let counters = client.counters(call.collection());
    Ok(match verb {
        "add" => {
            let value = counters.add(call.text("counter"), call.decimal("amount"));
            value.await?.to_string().into()
        }
        "reset" => {
            let before = counters.reset(call.text("counter")).await?;
            before.to_string().into()
        }
        "get" => to_json(&counters.get(call.text("counter")).await?),
        "list" => {
            let prefix = call.optional_text("prefix").unwrap_or_default();
            counters.list(prefix).await?.iter().map(to_json).collect()
        }
        "merge" => {
            let others: Vec<_> = call.requests("counters").map(from_json).collect();
            counters.merge(&others).await?.into()
        }
        "merge_from" => {
            let source = client.counters(call.text("source"));
            counters.merge_from(&source).await?.into()
        }
        "drop" => counters.drop().await?.into(),
        other => panic!("the protocol has no call `counter_{other}`"),
    })
}

fn from_json(given: Request) -> Counter {
    let mut counter = Counter::default();
    counter.name = given.text("name").to_owned();
    for given in given.requests("cells") {
        let mut cell = CounterCell::default();
        cell.site = given.text("site").to_owned();
        cell.sequence = given.decimal("sequence");
        cell.total = given.decimal("total");
        cell.reset_sequence = given.decimal("reset_sequence");
        cell.reset_total = given.decimal("reset_total");
        counter.cells.push(cell);
    }
    counter
}

fn to_json(counter: &Counter) -> Value {
    let mut cells = Vec::new();
    for cell in &counter.cells {
        cells.push(json!({
            "site": cell.site,
            "sequence": cell.sequence.to_string(),
            "total": cell.total.to_string(),
            "reset_sequence": cell.reset_sequence.to_string(),
            "reset_total": cell.reset_total.to_string(),
        }));
    }
    json!({ "name": counter.name, "value": counter.value.to_string(), "cells": cells })
}
