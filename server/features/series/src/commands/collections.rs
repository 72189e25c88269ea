//! `calamus series list`, `retention` and `drop`.

use std::time::Duration;

use calamus_client::{Client, Resolution, Selection, SeriesCollectionInfo};
use calamus_commands::args::ReadArgs;
use calamus_commands::bytes::escape;
use calamus_commands::common::print;
use calamus_commands::data::DataArgs;
use calamus_commands::{question, table};
use calamus_host::failure::{Exit, Failure};
use calamus_host::feature::Outcome;
use clap::Args;
use serde_json::{Value, json};

use super::read::{Format, Listing};
use super::{report, selector, time};

const FOREVER: &str = "forever";
const DAY_MS: u128 = 86_400_000;

#[derive(Args)]
pub struct ListArgs {
    /// List the series of this collection.
    collection: Option<String>,
    /// Only these series, such as 'temp{city="Oslo"}'.
    #[arg(value_parser = selector::parse)]
    selector: Option<Selection>,
    #[command(flatten)]
    data: DataArgs,
}

#[derive(Args)]
pub struct RetentionArgs {
    /// The collection.
    collection: String,
    /// Keep samples for this time, such as 30d, or `forever`. Older ones are deleted.
    #[arg(long, value_parser = parse_retention, value_name = "TIME")]
    samples: Option<Duration>,
    /// The same for rollups, which must last at least as long as the samples.
    #[arg(long, value_parser = parse_retention, value_name = "TIME")]
    rollups: Option<Duration>,
    #[command(flatten)]
    data: DataArgs,
}

#[derive(Args)]
pub struct DropArgs {
    /// The collection.
    collection: String,
    /// Do not ask. Without a terminal, this flag is required.
    #[arg(long, short)]
    yes: bool,
    #[command(flatten)]
    data: DataArgs,
}

pub async fn list(args: ListArgs) -> Outcome {
    if let Some(collection) = args.collection {
        let listing = Listing {
            collection,
            selection: args.selector.unwrap_or_else(Selection::all),
            resolution: Resolution::Labels,
            limit: None,
            read: ReadArgs::default(),
        };
        return listing.print(Format::Text, &args.data).await;
    }
    let collections = all(&args.data.connect().await?, &args.data).await?;
    if args.data.json() {
        let collections: Vec<_> = collections.iter().map(to_json).collect();
        return print(
            format!("{}\n", json!({ "collections": collections })),
            Exit::Done,
        );
    }
    let mut rows = table::new(&[
        "collection",
        "series",
        "samples",
        "size",
        "newest",
        "samples kept",
        "rollups kept",
    ]);
    for collection in collections {
        rows.add_row([
            escape(collection.name.as_bytes()),
            collection.series.to_string(),
            (collection.folded_samples + collection.unfolded_samples).to_string(),
            table::bytes(collection.bytes),
            table::or_dash(collection.newest_ms.map(time::format)),
            format_retention(collection.retention.samples),
            format_retention(collection.retention.rollups),
        ]);
    }
    print(format!("{}\n", rows.trim_fmt()), Exit::Done)
}

pub async fn retention(args: RetentionArgs) -> Outcome {
    let RetentionArgs {
        collection: name,
        data,
        ..
    } = &args;
    let client = data.connect().await?;
    let collection = if args.samples.is_none() && args.rollups.is_none() {
        require(&client, name, data).await?
    } else {
        let current = find(&client, name, data).await?;
        let mut retention = current.map(|found| found.retention).unwrap_or_default();
        retention.samples = args.samples.or(retention.samples);
        retention.rollups = args.rollups.or(retention.rollups);
        let changed = client.series(name).set_retention(retention).await;
        changed.map_err(|error| data.txn_failed("series retention", &error))?
    };
    let samples = format_retention(collection.retention.samples);
    let rollups = format_retention(collection.retention.rollups);
    report(
        data,
        &to_json(&collection),
        &format!("samples: {samples}\nrollups: {rollups}"),
    )
}

pub async fn drop(args: DropArgs) -> Outcome {
    let DropArgs {
        collection: name,
        data,
        ..
    } = &args;
    let not_dropped = |why, next| {
        Failure::new(
            format!("the collection {name:?} was not dropped"),
            why,
            next,
        )
    };
    if !args.yes && !question::can_ask() {
        let unasked = not_dropped("there is no terminal to ask on", "add --yes");
        return Err(unasked.with_exit(Exit::Usage));
    }
    let client = data.connect().await?;
    if !args.yes
        && !question::confirms(&format!(
            "Drop the collection {name:?} with all its series?"
        ))
    {
        return Err(not_dropped("the answer was not `y`", ""));
    }
    let dropped = client.series(name).drop().await;
    let existed = dropped.map_err(|error| data.txn_failed("series drop", &error))?;
    if !existed {
        return Err(missing(name, data));
    }
    report(
        data,
        &json!({ "outcome": "committed", "dropped": true }),
        "dropped",
    )
}

async fn all(client: &Client, data: &DataArgs) -> Result<Vec<SeriesCollectionInfo>, Failure> {
    let listed = client.list_series_collections().await;
    listed.map_err(|error| data.read_failed("listing the collections", &error))
}

async fn find(
    client: &Client,
    name: &str,
    data: &DataArgs,
) -> Result<Option<SeriesCollectionInfo>, Failure> {
    let collections = all(client, data).await?;
    Ok(collections.into_iter().find(|found| found.name == name))
}

/// Fails unless the collection exists, and the caller may read it.
pub async fn require(
    client: &Client,
    name: &str,
    data: &DataArgs,
) -> Result<SeriesCollectionInfo, Failure> {
    find(client, name, data)
        .await?
        .ok_or_else(|| missing(name, data))
}

fn missing(name: &str, data: &DataArgs) -> Failure {
    let what = format!("there is no collection {name:?}");
    data.tell(&json!({ "error": "no_such_collection", "message": what }));
    let next = "`calamus series list` shows those that you may read";
    Failure::new(what, "", next).with_exit(Exit::No)
}

fn to_json(collection: &SeriesCollectionInfo) -> Value {
    let millis = |kept: Option<Duration>| kept.map(|kept| kept.as_millis());
    json!({
        "name": collection.name,
        "series": collection.series,
        "folded_samples": collection.folded_samples,
        "unfolded_samples": collection.unfolded_samples,
        "bytes": collection.bytes,
        "block_bytes": collection.block_bytes,
        "newest_ms": collection.newest_ms,
        "retention": {
            "samples_ms": millis(collection.retention.samples),
            "rollups_ms": millis(collection.retention.rollups),
        },
    })
}

/// Returns zero for ever. A bare number is refused, because a wrong unit would delete data.
fn parse_retention(text: &str) -> Result<Duration, &'static str> {
    match humantime::parse_duration(text) {
        Ok(kept) if kept.as_millis() > 0 => Ok(kept),
        _ if text == FOREVER => Ok(Duration::ZERO),
        _ => Err("expected a time with its unit, such as 12h, 30d, 6months or 2y, or `forever`"),
    }
}

fn format_retention(kept: Option<Duration>) -> String {
    match kept {
        None => FOREVER.to_owned(),
        // The library would turn 90 days into months and odd hours.
        Some(kept) if kept.as_millis().is_multiple_of(DAY_MS) => {
            format!("{}d", kept.as_millis() / DAY_MS)
        }
        Some(kept) => humantime::format_duration(kept).to_string(),
    }
}
