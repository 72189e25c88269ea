//! `calamus series query`, `export`, and the list of a collection's series. They hold one page at a
//! time.

use std::io::{Write, stdout};

use calamus_client::{Client, Position, Resolution, Rollup, Selection, Series, SeriesCollection};
use calamus_commands::args::ReadArgs;
use calamus_commands::common::{stdout_failed, unless_gone};
use calamus_commands::data::DataArgs;
use calamus_commands::spreadsheet::{self, needs_quotes, push_cell};
use calamus_host::failure::Exit;
use calamus_host::feature::Outcome;
use calamus_proto::v1::Consistency;
use clap::{Args, ValueEnum};
use serde_json::json;

use super::{SpanArgs, collections, retention, selector, time, value};

/// The columns of an export.
pub const SERIES_COLUMN: &str = "series";
pub const TIME_COLUMN: &str = "time";
pub const VALUE_COLUMN: &str = "value";
/// It is not named `time`, so that `import` does not take rollups for samples.
const START_COLUMN: &str = "start";
const ROLLUP_COLUMNS: [&str; 6] = ["count", "mean", "minimum", "maximum", "sum", "variance"];

#[derive(Args)]
pub struct QueryArgs {
    /// The collection.
    collection: String,
    /// Only these series, such as 'temp{city="Oslo"}'. The operators are =, !=, =~ and !~.
    #[arg(value_parser = selector::parse)]
    selector: Option<Selection>,
    #[command(flatten)]
    span: SpanArgs,
    /// Print a rollup for each hour or day in UTC, instead of the samples.
    #[arg(long, value_name = "PERIOD")]
    by: Option<Period>,
    /// Print at most this many rows.
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    limit: Option<u64>,
    #[command(flatten)]
    read: ReadArgs,
    #[command(flatten)]
    data: DataArgs,
}

#[derive(Clone, Copy, ValueEnum)]
enum Period {
    Hour,
    Day,
}

#[derive(Args, Clone, Copy)]
pub struct CsvArgs {
    /// The character between cells: ',', ';', '|' or tab.
    #[arg(long, default_value = ",", value_parser = spreadsheet::separator, value_name = "CHARACTER")]
    separator: u8,
    /// Write 1,5 instead of 1.5.
    #[arg(long)]
    decimal_comma: bool,
    /// Write a byte-order mark, and an apostrophe before -Inf. `import` accepts both.
    #[arg(long)]
    for_spreadsheet: bool,
}

#[derive(Clone, Copy)]
pub enum Format {
    /// Cells between tabs.
    Text,
    Json,
    Csv(CsvArgs),
}

/// `--json` overrides the format.
pub async fn query(args: QueryArgs, format: Format) -> Outcome {
    let resolution = match args.by {
        None => Resolution::Samples,
        Some(Period::Hour) => Resolution::Hours,
        Some(Period::Day) => Resolution::Days,
    };
    let selection = args
        .span
        .narrow(args.selector.unwrap_or_else(Selection::all))?;
    let listing = Listing {
        collection: args.collection,
        selection,
        resolution,
        limit: args.limit,
        read: args.read,
    };
    let client = args.data.connect().await?;
    if matches!(format, Format::Csv(_)) && resolution == Resolution::Samples {
        let found = collections::find(&client, &listing.read, &listing.collection, &args.data);
        if let Some(collection) = found.await? {
            retention::warn_of_omissions(&collection, args.span.from);
        }
    }
    listing.print(&client, format, &args.data).await
}

/// What to print.
pub struct Listing {
    pub collection: String,
    pub selection: Selection,
    pub resolution: Resolution,
    pub limit: Option<u64>,
    pub read: ReadArgs,
}

impl Listing {
    pub async fn print(self, client: &Client, format: Format, data: &DataArgs) -> Outcome {
        let collection = self.handle(client);
        let mut printer = Printer {
            format: if data.json() { Format::Json } else { format },
            resolution: self.resolution,
            rows: 0,
            out: Vec::new(),
        };
        printer.header();
        let limit = self.limit.unwrap_or(u64::MAX);
        let mut query = self.selection.resolution(self.resolution);
        loop {
            query = query.limit(limit - printer.rows);
            let page = collection.query_page(query.clone()).await;
            let page = page.map_err(|error| data.read_failed("the query", &error))?;
            let is_empty = printer.rows == 0 && page.series.is_empty() && page.next_page.is_none();
            if is_empty {
                collections::require(client, &self.read, &self.collection, data).await?;
            }
            if let Err(error) = printer.page(&page.series) {
                unless_gone(Err(error)).map_err(|error| stdout_failed(&error))?;
                return Ok(Exit::Done);
            }
            match page.next_page {
                Some(token) if printer.rows < limit => query = query.page(token),
                _ => return Ok(Exit::Done),
            }
        }
    }

    fn handle(&self, client: &Client) -> SeriesCollection {
        let collection = self.read.with_max_age(client).series(&self.collection);
        let read = self.read.read_as();
        if read.consistency != Consistency::Local {
            return collection;
        }
        collection.local(Some(Position {
            timeline: read.at_least.timeline,
            ..Position::after_txn(read.at_least.txn_id)
        }))
    }
}

struct Printer {
    format: Format,
    resolution: Resolution,
    rows: u64,
    out: Vec<u8>,
}

impl Printer {
    /// Each row repeats the labels, so the text of a page may be far larger than the page.
    const FLUSH_BYTES: usize = 64 << 10;

    /// The names of the time and of the numbers in a row.
    fn columns(&self) -> (&'static str, &'static [&'static str]) {
        match self.resolution {
            Resolution::Samples => (TIME_COLUMN, &[VALUE_COLUMN]),
            _ => (START_COLUMN, &ROLLUP_COLUMNS),
        }
    }

    fn header(&mut self) {
        let (time, numbers) = self.columns();
        let names = [&[SERIES_COLUMN, time], numbers].concat();
        match self.format {
            Format::Text if self.resolution != Resolution::Labels => {
                self.line(&names.join("\t").to_uppercase());
            }
            Format::Csv(csv) => {
                let mark = if csv.for_spreadsheet { "\u{feff}" } else { "" };
                let separator = char::from(csv.separator).to_string();
                self.line(&format!("{mark}{}\r", names.join(&separator)));
            }
            _ => {}
        }
    }

    fn page(&mut self, page: &[Series]) -> std::io::Result<()> {
        for series in page {
            let name = selector::format(&series.labels);
            if self.resolution == Resolution::Labels {
                self.rows += 1;
                match self.format {
                    Format::Json => self.line(&json!({ "labels": series.labels }).to_string()),
                    _ => self.line(&name),
                }
            }
            for (time_ms, value) in &series.samples {
                self.row(series, &name, *time_ms, &[*value])?;
            }
            for rollup in &series.rollups {
                self.row(series, &name, rollup.start_ms, &numbers_of(rollup))?;
            }
        }
        self.flush()
    }

    fn row(
        &mut self,
        series: &Series,
        name: &str,
        time_ms: i64,
        numbers: &[f64],
    ) -> std::io::Result<()> {
        let time = time::format(time_ms);
        match self.format {
            Format::Text => {
                let numbers: Vec<_> = numbers.iter().copied().map(value::format).collect();
                self.line(&format!("{name}\t{time}\t{}", numbers.join("\t")));
            }
            Format::Json => {
                let (time_name, names) = self.columns();
                let mut row = json!({ "labels": series.labels, time_name: time });
                row[format!("{time_name}_ms")] = time_ms.into();
                for (name, number) in names.iter().zip(numbers) {
                    row[name] = match *name {
                        "count" => (*number as u64).into(),
                        _ => value::to_json(*number),
                    };
                }
                self.line(&row.to_string());
            }
            Format::Csv(csv) => csv.push_row(&mut self.out, name, &time, numbers),
        }
        self.rows += 1;
        if self.out.len() >= Self::FLUSH_BYTES {
            self.flush()?;
        }
        Ok(())
    }

    fn line(&mut self, text: &str) {
        self.out.extend_from_slice(text.as_bytes());
        self.out.push(b'\n');
    }

    fn flush(&mut self) -> std::io::Result<()> {
        stdout().write_all(&self.out)?;
        self.out.clear();
        stdout().flush()
    }
}

/// In the order of [`ROLLUP_COLUMNS`].
fn numbers_of(rollup: &Rollup) -> [f64; 6] {
    [
        rollup.count as f64,
        rollup.mean(),
        rollup.minimum,
        rollup.maximum,
        rollup.sum,
        rollup.variance,
    ]
}

impl CsvArgs {
    /// Neither the series nor the time can begin as a formula does.
    fn push_row(self, out: &mut Vec<u8>, series: &str, time: &str, numbers: &[f64]) {
        push_cell(
            out,
            series.as_bytes(),
            false,
            needs_quotes(series.as_bytes()),
        );
        out.push(self.separator);
        out.extend_from_slice(time.as_bytes());
        for number in numbers {
            let mut text = value::format(*number);
            if self.decimal_comma {
                text = text.replace('.', ",");
            }
            let is_guarded = self.for_spreadsheet && !number.is_finite();
            let is_quoted = text.as_bytes().contains(&self.separator);
            out.push(self.separator);
            push_cell(out, text.as_bytes(), is_guarded, is_quoted);
        }
        out.extend_from_slice(b"\r\n");
    }
}
