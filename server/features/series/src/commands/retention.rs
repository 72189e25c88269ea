//! `calamus series retention`, and what other commands say about expired data. All warnings go to
//! stderr, and none asks a question.

use std::time::Duration;

use calamus_client::{Client, Retention, RetentionGrace, RetentionRemoval, SeriesCollectionInfo};
use calamus_commands::args::ReadArgs;
use calamus_commands::credentials::warn;
use calamus_commands::data::DataArgs;
use calamus_host::failure::Failure;
use calamus_host::feature::Outcome;
use clap::Args;

use super::collections::{find, require, to_json};
use super::{counted, older_nodes, report, time};

const FOREVER: &str = "forever";
const DAY_MS: u128 = 86_400_000;
/// A change keeps the time that it does not name, so it must not begin with a stale read.
const STALE_READS: [&str; 2] = ["local", "max_age"];

#[derive(Args)]
#[command(
    after_help = "What a shorter retention removes leaves queries at once. For an hour, a longer \
                  retention brings it back."
)]
pub struct RetentionArgs {
    /// The collection.
    collection: String,
    /// Keep samples for this time, such as 30d or 6months, or `forever`. Older ones are deleted.
    #[arg(long, value_parser = parse_retention, value_name = "TIME", conflicts_with_all = STALE_READS)]
    samples: Option<Duration>,
    /// The same for rollups, which must last at least as long as the samples.
    #[arg(long, value_parser = parse_retention, value_name = "TIME", conflicts_with_all = STALE_READS)]
    rollups: Option<Duration>,
    /// Free the space of expired data now, instead of in an hour. This cannot be taken back.
    #[arg(long, conflicts_with_all = STALE_READS)]
    at_once: bool,
    #[command(flatten)]
    read: ReadArgs,
    #[command(flatten)]
    data: DataArgs,
}

pub async fn run(args: RetentionArgs) -> Outcome {
    let client = args.data.connect().await?;
    let collection = args.apply(&client).await?;
    let samples = format_retention(collection.retention.samples);
    let rollups = format_retention(collection.retention.rollups);
    let text = format!("samples: {samples}\nrollups: {rollups}");
    let outcome = report(&args.data, &to_json(&collection), &text);

    if let Some(removal) = collection.removal {
        if removal.samples == 0 && removal.rolled_up_samples == 0 && !removal.is_estimate {
            return outcome;
        }
        warn(&describe_removal(removal, &collection));
    }
    if let Some(grace) = collection.grace {
        warn_of_grace(grace);
    }
    outcome
}

impl RetentionArgs {
    fn names_a_time(&self) -> bool {
        self.samples.is_some() || self.rollups.is_some()
    }

    async fn apply(&self, client: &Client) -> Result<SeriesCollectionInfo, Failure> {
        let RetentionArgs {
            collection: name,
            read,
            data,
            ..
        } = self;
        let current = if self.names_a_time() {
            find(client, read, name, data).await?
        } else if self.at_once {
            Some(require(client, read, name, data).await?)
        } else {
            return require(client, read, name, data).await;
        };
        let mut retention = current
            .as_ref()
            .map_or_else(Retention::forever, |found| found.retention);
        retention.samples = self.samples.or(retention.samples);
        retention.rollups = self.rollups.or(retention.rollups);
        if let Some(current) = &current
            && !self.at_once
        {
            older_nodes::check_retention(client, current, retention, data).await?;
        }
        let collection = client.series(name);
        let changed = if self.at_once {
            collection.set_retention_at_once(retention).await
        } else {
            collection.set_retention(retention).await
        };
        changed.map_err(|error| data.txn_failed("series retention", &error))
    }
}

fn describe_removal(removal: RetentionRemoval, collection: &SeriesCollectionInfo) -> String {
    let about = if removal.is_estimate { "about " } else { "" };
    let mut text = format!(
        "this retention removes {about}{}",
        counted(removal.samples, "sample")
    );
    if let Some(horizon) = collection.expired_before_ms {
        text += &format!(" before {}", time::format(horizon));
    }
    if removal.rolled_up_samples > 0 {
        let samples = counted(removal.rolled_up_samples, "sample");
        text += &format!(", and the rollups of {about}{samples}");
    }
    if format_retention(collection.retention.samples).ends_with('m') {
        text += "; `m` means minutes, and half a year is `6months`";
    }
    if collection.grace.is_none() {
        text += "; this cannot be taken back";
    }
    text
}

fn warn_of_grace(grace: RetentionGrace) {
    warn(&format!(
        "the expired data is hidden, and is kept for another {}; until then, this command with \
         `{}` takes the removal back, and with `--at-once` frees the space now",
        counted(grace.left.as_secs() / 60, "minute"),
        as_flags(grace.undo)
    ));
}

/// For an append that has made the horizon leap.
pub fn warn_of_leap(expired_before_ms: Option<i64>) {
    if let Some(horizon) = expired_before_ms {
        warn(&format!(
            "the retention counts back from the newest sample, so all before {} has now expired; \
             for an hour, `calamus series retention COLLECTION {}` brings it back",
            time::format(horizon),
            as_flags(Retention::forever())
        ));
    }
}

/// Says what an export of the samples from `from_ms` on lacks for a whole copy.
pub fn warn_of_omissions(collection: &SeriesCollectionInfo, from_ms: Option<i64>) {
    let mut omitted = Vec::new();
    if let Some(horizon) = collection.expired_before_ms
        && from_ms < Some(horizon)
    {
        let horizon = time::format(horizon);
        omitted.push(format!("the rollups that remain of the expired samples before {horizon} (`--by hour` prints them)"));
        if collection.grace.is_some() {
            omitted
                .push("the expired data that a longer retention would still bring back".to_owned());
        }
    }
    if collection.retention != Retention::forever() {
        omitted.push(format!(
            "the retention ({})",
            as_flags(collection.retention)
        ));
    }
    if !omitted.is_empty() {
        warn(&format!(
            "the export leaves out {}; `calamus database dump` makes a whole copy",
            omitted.join(", and ")
        ));
    }
}

fn as_flags(retention: Retention) -> String {
    let [samples, rollups] =
        [retention.samples, retention.rollups].map(|kept| format_retention(kept).replace(' ', ""));
    format!("--samples {samples} --rollups {rollups}")
}

/// Returns zero for ever. A bare number is refused, because a wrong unit would delete data.
fn parse_retention(text: &str) -> Result<Duration, &'static str> {
    match humantime::parse_duration(text) {
        Ok(kept) if kept.as_millis() > 0 => Ok(kept),
        _ if text == FOREVER => Ok(Duration::ZERO),
        _ => Err("expected a time with its unit, such as 12h, 30d, 6months or 2y, or `forever`"),
    }
}

pub fn format_retention(kept: Option<Duration>) -> String {
    match kept {
        None => FOREVER.to_owned(),
        // The library would turn 90 days into months and odd hours.
        Some(kept) if kept.as_millis().is_multiple_of(DAY_MS) => {
            format!("{}d", kept.as_millis() / DAY_MS)
        }
        Some(kept) => humantime::format_duration(kept).to_string(),
    }
}
