//! `calamus series list` and `drop`.

use std::time::Duration;

use calamus_client::{Client, Resolution, Retention, Selection, SeriesCollectionInfo};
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
use super::retention::format_retention;
use super::{report, selector, time};

#[derive(Args)]
pub struct ListArgs {
    /// List the series of this collection.
    collection: Option<String>,
    /// Only these series, such as 'temp{city="Oslo"}'.
    #[arg(value_parser = selector::parse)]
    selector: Option<Selection>,
    #[command(flatten)]
    read: ReadArgs,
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
    let client = args.data.connect().await?;
    if let Some(collection) = args.collection {
        let listing = Listing {
            collection,
            selection: args.selector.unwrap_or_else(Selection::all),
            resolution: Resolution::Labels,
            limit: None,
            read: args.read,
        };
        return listing.print(&client, Format::Text, &args.data).await;
    }
    let collections = all(&client, &args.read, &args.data).await?;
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

async fn all(
    client: &Client,
    read: &ReadArgs,
    data: &DataArgs,
) -> Result<Vec<SeriesCollectionInfo>, Failure> {
    let client = read.with_max_age(client);
    let listed = client.list_series_collections_as(read.read_as()).await;
    listed.map_err(|error| data.read_failed("listing the collections", &error))
}

pub async fn find(
    client: &Client,
    read: &ReadArgs,
    name: &str,
    data: &DataArgs,
) -> Result<Option<SeriesCollectionInfo>, Failure> {
    let collections = all(client, read, data).await?;
    Ok(collections.into_iter().find(|found| found.name == name))
}

/// Fails unless the collection exists, and the caller may read it.
pub async fn require(
    client: &Client,
    read: &ReadArgs,
    name: &str,
    data: &DataArgs,
) -> Result<SeriesCollectionInfo, Failure> {
    find(client, read, name, data)
        .await?
        .ok_or_else(|| missing(name, data))
}

fn missing(name: &str, data: &DataArgs) -> Failure {
    let what = format!("there is no collection {name:?}");
    data.tell(&json!({ "error": "no_such_collection", "message": what }));
    let next = "`calamus series list` shows those that you may read";
    Failure::new(what, "", next).with_exit(Exit::No)
}

fn retention_to_json(retention: Retention) -> Value {
    let millis = |kept: Option<Duration>| kept.map(|kept| kept.as_millis());
    json!({ "samples_ms": millis(retention.samples), "rollups_ms": millis(retention.rollups) })
}

pub fn to_json(collection: &SeriesCollectionInfo) -> Value {
    let mut document = json!({
        "name": collection.name,
        "series": collection.series,
        "folded_samples": collection.folded_samples,
        "unfolded_samples": collection.unfolded_samples,
        "bytes": collection.bytes,
        "block_bytes": collection.block_bytes,
        "newest_ms": collection.newest_ms,
        "expired_before_ms": collection.expired_before_ms,
        "retention": retention_to_json(collection.retention),
    });
    if let Some(grace) = collection.grace {
        document["grace"] = json!({
            "left_ms": grace.left.as_millis(),
            "undo": retention_to_json(grace.undo),
            "needs_upgrade": grace.needs_upgrade,
        });
    }
    if let Some(removal) = collection.removal {
        document["removal"] = json!({
            "samples": removal.samples,
            "rolled_up_samples": removal.rolled_up_samples,
            "is_estimate": removal.is_estimate,
        });
    }
    document
}
