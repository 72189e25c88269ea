//! `calamus series import`.
//!
//! A file is read twice: first to check every row, and then to write. A pipe can be read only once,
//! so its rows are written as they come. Batches are sent one after the other, because the last
//! write for a time wins. For the same reason, an import is safe to repeat.

use std::path::PathBuf;

use calamus_client::{Appended, Outcome as TxnOutcome, TxnError};
use calamus_commands::credentials::warn;
use calamus_commands::data::{DataArgs, next_step};
use calamus_commands::input::{Input, InputError, InputSource};
use calamus_host::failure::{Exit, Failure};
use calamus_host::feature::Outcome;
use clap::Args;
use serde_json::{Value, json};

use super::rows::{Batch, Rows, TableArgs};
use super::{counted, report, retention};

const COMMAND: &str = "series import COLLECTION";

#[derive(Args)]
#[command(
    after_help = "Each column of values becomes a series of that name, for each set of labels. \
                  Cells that are empty or NA are skipped. An export needs no flags.\n\n\
                  Example: calamus series import weather weather.csv --label city --value temp,rain"
)]
pub struct ImportArgs {
    /// The collection. It is created if it is missing.
    collection: String,
    /// The file, or `-` for stdin. It may be compressed by gzip.
    file: PathBuf,
    #[command(flatten)]
    table: TableArgs,
    #[command(flatten)]
    data: DataArgs,
}

/// What the cluster has acknowledged.
#[derive(Default)]
struct Totals {
    rows: u64,
    samples: u64,
    missing: u64,
    repeated: u64,
    too_old: u64,
    expired_before_ms: Option<i64>,
    last_line: u64,
}

pub async fn run(args: ImportArgs) -> Outcome {
    let ImportArgs { table, data, .. } = &args;
    let mut totals = Totals::default();
    let mut input = Input::open(&args.file, COMMAND)?;
    let source = input.source.clone();
    if input.file_bytes.is_some() {
        check(input, table)
            .await
            .map_err(|error| totals.bad_input(&source, error, data))?;
        input = Input::open(&args.file, COMMAND)?;
    }
    let mut rows =
        Rows::open(input, table).map_err(|error| totals.bad_input(&source, error, data))?;

    let collection = data.connect().await?.series(&args.collection);
    loop {
        let read = next_batch(rows).await;
        let Some((mut batch, rest)) =
            read.map_err(|error| totals.bad_input(&source, error, data))?
        else {
            return totals.report(data);
        };
        let appended = collection.append(batch.take_series()).await;
        let appended = appended.map_err(|error| totals.not_written(&error, data))?;
        totals.add(&batch, appended);
        rows = rest;
    }
}

async fn check(input: Input, table: &TableArgs) -> Result<(), InputError> {
    let mut rows = Rows::open(input, table)?;
    while let Some((_, rest)) = next_batch(rows).await? {
        rows = rest;
    }
    Ok(())
}

/// Reads on another thread, so that the connection stays alive while a pipe is idle.
async fn next_batch(mut rows: Rows) -> Result<Option<(Batch, Rows)>, InputError> {
    let reading = tokio::task::spawn_blocking(move || {
        let batch = rows.next_batch()?;
        Ok((batch.rows > 0 || batch.samples > 0).then_some((batch, rows)))
    });
    reading.await.expect("the reader does not panic")
}

impl Totals {
    fn add(&mut self, batch: &Batch, appended: Appended) {
        self.rows += batch.rows;
        self.samples += batch.samples.saturating_sub(appended.too_old);
        self.missing += batch.missing;
        self.repeated += batch.repeated;
        self.too_old += appended.too_old;
        self.expired_before_ms = self.expired_before_ms.max(appended.expired_before_ms);
        self.last_line = self.last_line.max(batch.last_line);
    }

    fn to_json(&self, outcome: &str) -> Value {
        json!({
            "outcome": outcome,
            "rows": self.rows,
            "samples": self.samples,
            "missing": self.missing,
            "repeated": self.repeated,
            "too_old": self.too_old,
        })
    }

    fn report(&self, data: &DataArgs) -> Outcome {
        retention::warn_of_leap(self.expired_before_ms);
        if self.repeated > 0 {
            warn(&format!(
                "at least {} replaced an earlier one of the same series and time; if a column \
                 tells those rows apart, name it with --label",
                counted(self.repeated, "sample")
            ));
        }
        let mut text = format!(
            "imported {} from {}",
            counted(self.samples, "sample"),
            counted(self.rows, "row")
        );
        if self.missing > 0 {
            text += &format!(
                "; skipped {} without a value",
                counted(self.missing, "cell")
            );
        }
        if self.too_old > 0 {
            text += &format!(
                "; skipped {} older than the retention",
                counted(self.too_old, "sample")
            );
        }
        report(data, &self.to_json("committed"), &text)
    }

    fn effect(&self) -> String {
        if self.samples == 0 {
            return "nothing was written".to_owned();
        }
        format!(
            "the rows up to line {} are written, and the import is safe to repeat",
            self.last_line
        )
    }

    fn bad_input(&self, source: &InputSource, error: InputError, data: &DataArgs) -> Failure {
        self.stopped(source.failure(error, &self.effect()), "bad_input", data)
    }

    fn not_written(&self, error: &TxnError, data: &DataArgs) -> Failure {
        let cause = error.failure();
        let next = next_step(&cause.reason);
        let failure = if error.outcome() == TxnOutcome::Unknown {
            let what = "series import: a part may be written, and the import is safe to repeat";
            Failure::new(what, cause, next).with_exit(Exit::Unknown)
        } else {
            Failure::new(format!("series import: {}", self.effect()), cause, next)
        };
        self.stopped(failure, &cause.reason, data)
    }

    /// The exit code 1 would say that nothing has changed.
    fn stopped(&self, mut failure: Failure, reason: &str, data: &DataArgs) -> Failure {
        retention::warn_of_leap(self.expired_before_ms);
        if self.samples > 0 {
            failure.exit = Exit::Unknown;
        }
        let mut document = match failure.exit {
            Exit::Unknown => self.to_json("unknown"),
            _ => self.to_json("not_committed"),
        };
        document["error"] = reason.into();
        document["message"] = format!("{}: {}", failure.what, failure.why).into();
        data.tell(&document);
        failure
    }
}
