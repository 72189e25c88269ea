//! The calls `series_...`.

use std::ops::Bound::{Excluded, Included, Unbounded};

use calamus_client::{
    Client, Resolution, Retention, Selection, Series, SeriesCollectionInfo, SeriesQuery,
    UnknownLabels,
};
use serde_json::{Value, from_value, json};

use crate::replies::{Reply, latin1};
use crate::requests::{Request, from_latin1};

pub async fn call(client: &Client, verb: &str, call: &Request) -> Reply {
    if verb == "collections" {
        let collections = client.list_series_collections().await?;
        return Ok(collections.iter().map(info).collect());
    }
    let collection = client.series(call.collection());
    Ok(match verb {
        "append" => collection.append(samples(call)).await?.too_old.into(),
        "query" => {
            let found = collection.query(query(call)).await?;
            found.iter().map(to_json).collect()
        }
        "page" => {
            let page = collection.query_page(query(call)).await?;
            let series: Value = page.series.iter().map(to_json).collect();
            json!({ "series": series, "next_page": page.next_page.map(latin1) })
        }
        "delete" if call.flag("allow_unknown_labels") => {
            let deleted = collection.delete_with(selection(call), UnknownLabels::Allow);
            deleted.await?.count.into()
        }
        "delete" => collection.delete(selection(call)).await?.into(),
        "retention" => {
            let mut retention = Retention::forever();
            retention.samples = call.duration("samples_ms");
            retention.rollups = call.duration("rollups_ms");
            let done = if call.flag("at_once") {
                collection.set_retention_at_once(retention).await?
            } else {
                collection.set_retention(retention).await?
            };
            let removed = done.removal.map_or(0, |removal| removal.samples);
            json!({ "removed": removed, "can_undo": done.grace.is_some() })
        }
        "drop" => collection.drop().await?.into(),
        other => panic!("the protocol has no call `series_{other}`"),
    })
}

pub fn samples(call: &Request) -> Vec<Series> {
    let mut all = Vec::new();
    for given in call.list("series") {
        let mut series = Series::default();
        series.labels = from_value(given["labels"].clone()).expect("labels are texts");
        series.samples = from_value(given["samples"].clone()).expect("samples are pairs");
        all.push(series);
    }
    all
}

fn selection(call: &Request) -> Selection {
    let start = call.field("start_ms").as_i64().map_or(Unbounded, Included);
    let end = call.field("end_ms").as_i64().map_or(Unbounded, Excluded);
    let mut selection = Selection::all().times((start, end));
    for matcher in call.list("matchers") {
        let [label, operator, value]: [String; 3] =
            from_value(matcher.clone()).expect("a matcher has three texts");
        selection = match operator.as_str() {
            "=" => selection.equal(label, value),
            "!=" => selection.not_equal(label, value),
            "=~" => selection.matches(label, value),
            "!~" => selection.not_matches(label, value),
            other => panic!("the protocol has no operator `{other}`"),
        };
    }
    selection
}

fn query(call: &Request) -> SeriesQuery {
    let resolution = match call.optional_text("resolution").unwrap_or("samples") {
        "samples" => Resolution::Samples,
        "hours" => Resolution::Hours,
        "days" => Resolution::Days,
        "labels" => Resolution::Labels,
        other => panic!("the protocol has no resolution `{other}`"),
    };
    let mut query = selection(call).resolution(resolution);
    if let Some(limit) = call.number("limit") {
        query = query.limit(limit);
    }
    if let Some(token) = call.optional_text("page") {
        query = query.page(from_latin1(token));
    }
    query
}

fn to_json(series: &Series) -> Value {
    let mut rollups = Vec::new();
    for rollup in &series.rollups {
        rollups.push(json!({
            "start_ms": rollup.start_ms,
            "count": rollup.count,
            "sum": rollup.sum,
            "minimum": rollup.minimum,
            "maximum": rollup.maximum,
            "variance": rollup.variance,
        }));
    }
    json!({ "labels": series.labels, "samples": series.samples, "rollups": rollups })
}

fn info(collection: &SeriesCollectionInfo) -> Value {
    json!({
        "name": collection.name,
        "series": collection.series,
        "samples_ms": collection.retention.samples.unwrap_or_default().as_millis(),
        "rollups_ms": collection.retention.rollups.unwrap_or_default().as_millis(),
    })
}
