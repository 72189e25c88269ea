//! `calamus series add` and `delete`.

use calamus_client::{FailureKind, Resolution, Series, SeriesCollection, UnknownLabels};
use calamus_commands::credentials::warn;
use calamus_commands::data::DataArgs;
use calamus_host::failure::{Exit, Failure};
use calamus_host::feature::Outcome;
use calamus_replication::error::reason;
use clap::Args;
use serde_json::json;
use tonic::Code;

use super::selector::{self, Labels, Selector};
use super::{SpanArgs, counted, older_nodes, report, retention, time, value};
use crate::time::DAY_MS;

#[derive(Args)]
pub struct AddArgs {
    /// The collection. It is created if it is missing.
    collection: String,
    /// The series, such as 'temp{city="Oslo"}'.
    #[arg(value_parser = selector::parse_labels)]
    series: Labels,
    /// A number, NaN, Inf or -Inf.
    #[arg(value_parser = value::parse, allow_hyphen_values = true)]
    value: f64,
    /// The time of the sample, such as '2024-01-31 18:00' (UTC) or now-2h.
    #[arg(long, default_value = "now", value_parser = time::parse_argument)]
    #[arg(value_name = "TIME", allow_hyphen_values = true)]
    at: i64,
    #[command(flatten)]
    data: DataArgs,
}

#[derive(Args)]
pub struct DeleteArgs {
    /// The collection.
    collection: String,
    /// The series, such as 'temp{city="Oslo"}', or '{}' for all.
    #[arg(value_parser = Selector::parse)]
    selector: Selector,
    #[command(flatten)]
    span: SpanArgs,
    /// Delete even if a condition such as keep!="yes" holds only because no series has its label.
    #[arg(long)]
    allow_unknown_labels: bool,
    #[command(flatten)]
    data: DataArgs,
}

pub async fn add(args: AddArgs) -> Outcome {
    let collection = args.data.connect().await?.series(&args.collection);
    let series = Series::new(args.series).sample(args.at, args.value);
    let appended = collection.append([series]).await;
    let appended = appended.map_err(|error| args.data.txn_failed("series add", &error))?;
    retention::warn_of_leap(appended.expired_before_ms);
    let time = time::format(args.at);
    if appended.too_old > 0 {
        let why = format!("{time} is older than the collection's retention");
        args.data
            .tell(&json!({ "outcome": "not_committed", "error": "too_old", "message": why }));
        let next = "check --at, or see `calamus series retention`";
        return Err(Failure::new("the sample was not added", why, next).with_exit(Exit::No));
    }
    let document = json!({ "outcome": "committed", "time_ms": args.at });
    report(&args.data, &document, &format!("added at {time}"))
}

/// Refuses an end such as `now-6m` if the delete covers a month or more. A script that keeps only the
/// last minutes has no such data.
async fn check_unit(collection: &SeriesCollection, args: &DeleteArgs) -> Result<(), Failure> {
    let what = "series delete";
    let Some(number) = args.span.to.and_then(|end| end.minutes_or_months) else {
        return Ok(());
    };
    let old_times = args.span.from.unwrap_or(i64::MIN)..time::now_ms() - 30 * DAY_MS;
    if old_times.is_empty() {
        return Ok(());
    }
    let old = args.selector.selection.clone().times(old_times);
    match older_nodes::has_any(collection, old, Resolution::Hours).await {
        Ok(true) => {
            let why = format!(
                "--to is ambiguous: {number}m are minutes, and the data reaches back over a month"
            );
            let next = format!("write now-{number}months or now-{number}min");
            Err(older_nodes::refusal(
                what,
                reason::BAD_QUERY,
                why,
                &next,
                &args.data,
            ))
        }
        Err(error) if error.0.code != Code::PermissionDenied => {
            Err(args.data.read_failed(what, &error))
        }
        _ => Ok(()),
    }
}

pub async fn delete(args: DeleteArgs) -> Outcome {
    let selection = args.span.narrow(args.selector.selection.clone())?;
    let client = args.data.connect().await?;
    let collection = client.series(&args.collection);
    check_unit(&collection, &args).await?;
    let unknown_labels = if args.allow_unknown_labels {
        UnknownLabels::Allow
    } else {
        older_nodes::check_delete(&client, &args.collection, &args.selector, &args.data).await?;
        UnknownLabels::Refuse
    };
    let error = match collection.delete_with(selection, unknown_labels).await {
        Ok(deleted) => {
            if !args.allow_unknown_labels {
                for label in &deleted.unknown_labels {
                    warn(&format!(
                        "the selector is ambiguous: no series has the label {label:?}; it is \
                         misspelt, or its series are gone; `calamus series list COLLECTION` shows them"
                    ));
                }
            }
            let document = json!({ "outcome": "committed", "deleted": deleted.count });
            let text = format!("deleted {}", counted(deleted.count, "sample"));
            return report(&args.data, &document, &text);
        }
        Err(error) => error,
    };
    // A wrong request is refused at its first part. Any other error may come between two parts.
    let failure = error.failure();
    if failure.kind() == FailureKind::InvalidRequest {
        return Err(args.data.txn_failed("series delete", &error));
    }
    args.data.tell(
        &json!({ "outcome": "unknown", "error": failure.reason, "message": failure.message }),
    );
    let what = "series delete: a part of the samples may be deleted";
    Err(Failure::new(what, failure, "run it again").with_exit(Exit::Unknown))
}
