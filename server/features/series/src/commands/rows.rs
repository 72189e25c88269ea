//! Turns the rows of a table into samples.

use std::collections::{BTreeMap, HashMap};

use calamus_client::Series;
use calamus_commands::bytes::shorten;
use calamus_commands::input::csv::{Columns, Recognised, Row, Table};
use calamus_commands::input::{Diagnosis, Input, InputError};
use calamus_commands::spreadsheet;
use chrono::FixedOffset;
use clap::Args;

use super::read::{SERIES_COLUMN, TIME_COLUMN, VALUE_COLUMN};
use super::selector::{self, Labels};
use super::time::TimeFormat;
use super::value;
use crate::limits::MAX_LABEL_BYTES;
use crate::precheck::check_labels;
use crate::time::ALL_TIMES;

/// A batch ends with the sample that reaches one of these, even within a row.
const BATCH_SAMPLES: u64 = 50_000;
const BATCH_SERIES: usize = 2_000;
const BATCH_LABEL_BYTES: usize = 1 << 20;
/// Each label of a new series may change a page of its own, and a transaction may change 8,192.
const BATCH_LABELS: usize = 6_000;
const MAX_VALUE_COLUMNS: usize = 5_000;
/// An escape such as `\u0001` takes six bytes for one.
const MAX_SERIES_CELL_BYTES: usize = 8 * MAX_LABEL_BYTES;

#[derive(Args, Clone)]
pub struct TableArgs {
    /// The column of times. Repeat it for a time in several columns, such as the year and the month.
    #[arg(long, default_value = TIME_COLUMN, value_name = "COLUMN")]
    time: Vec<String>,
    /// The columns that tell series apart, separated by commas.
    #[arg(long, value_delimiter = ',', value_name = "COLUMNS")]
    label: Vec<String>,
    /// The columns of numbers, separated by commas. The default is all other columns.
    #[arg(long, value_delimiter = ',', value_name = "COLUMNS")]
    value: Vec<String>,
    /// How the times are written: s, ms, us or ns since 1970, or a pattern such as '%d.%m.%Y %H:%M'.
    /// Dates that begin with the year need none, nor do 2024-01, 2024-Q1 and 2024-W05.
    #[arg(long, value_parser = TimeFormat::named, value_name = "FORMAT")]
    time_format: Option<TimeFormat>,
    /// The offset of times that have none, such as +01:00. The default is UTC.
    #[arg(long, value_name = "OFFSET", allow_hyphen_values = true)]
    utc_offset: Option<FixedOffset>,
    /// Read 1,5 as one and a half.
    #[arg(long)]
    decimal_comma: bool,
    /// The character between cells: ',', ';', '|' or tab. By default, the header shows it.
    #[arg(long, value_parser = spreadsheet::separator, value_name = "CHARACTER")]
    separator: Option<u8>,
}

/// The samples of some rows.
#[derive(Default)]
pub struct Batch {
    pub rows: u64,
    pub samples: u64,
    /// The cells without a value.
    pub missing: u64,
    /// The samples that have replaced another of this batch.
    pub repeated: u64,
    pub last_line: u64,
    /// The place of each series in `values`, which is the order of their appearance.
    places: HashMap<Labels, usize>,
    values: Vec<BTreeMap<i64, f64>>,
    label_bytes: usize,
    labels: usize,
}

impl Batch {
    pub fn take_series(&mut self) -> Vec<Series> {
        let with_samples = |values| Series::default().samples(values);
        let mut series: Vec<_> = self.values.drain(..).map(with_samples).collect();
        for (labels, place) in self.places.drain() {
            series[place].labels = labels;
        }
        series
    }

    fn is_full(&self) -> bool {
        self.samples >= BATCH_SAMPLES
            || self.values.len() >= BATCH_SERIES
            || self.label_bytes >= BATCH_LABEL_BYTES
            || self.labels >= BATCH_LABELS
    }

    fn add(&mut self, labels: &Labels, time_ms: i64, value: f64) -> Result<(), Diagnosis> {
        let place = match self.places.get(labels) {
            Some(place) => *place,
            None => self.add_series(labels)?,
        };
        match self.values[place].insert(time_ms, value) {
            Some(_) => self.repeated += 1,
            None => self.samples += 1,
        }
        Ok(())
    }

    fn add_series(&mut self, labels: &Labels) -> Result<usize, Diagnosis> {
        let checked = check_labels(labels.iter());
        self.label_bytes += checked.map_err(|why| Diagnosis::new(why, "correct the labels"))?;
        self.labels += labels.len();
        let place = self.values.len();
        self.places.insert(labels.clone(), place);
        self.values.push(BTreeMap::new());
        Ok(place)
    }
}

/// A table below its header.
pub struct Rows {
    table: Table,
    layout: Layout,
    /// The rest of the row at which the previous batch was full.
    unfinished: Option<RowSamples>,
}

/// The samples of one row, which share one copy of their labels.
struct RowSamples {
    line: u64,
    time_ms: i64,
    labels: Labels,
    /// Otherwise, each column names its series.
    is_named: bool,
    /// One for each column of values. The first `taken` are in batches.
    values: Vec<Option<f64>>,
    taken: usize,
}

fn at_line(line: u64, Diagnosis { what, next, .. }: Diagnosis) -> InputError {
    InputError::Line { line, what, next }
}

impl Rows {
    pub fn open(input: Input, args: &TableArgs) -> Result<Rows, InputError> {
        let named = args.time.iter().chain(&args.label).chain(&args.value);
        let names: Vec<&str> = named.map(String::as_str).collect();
        let columns = Columns::Named {
            names: &names,
            advice: "name the columns with --time, --label and --value",
        };
        let source = input.source.clone();
        let recognised = Table::recognise(input.buffer(), &source, columns, args.separator)?;
        let Recognised::Table(table) = recognised else {
            let what = format!("this is not CSV with the columns {names:?}");
            let next = "give a table with a header row, such as time,city,temp";
            return Err(at_line(1, Diagnosis::new(what, next)));
        };
        let layout = Layout::of(&table, args).map_err(|cause| at_line(table.header_line, cause))?;
        Ok(Rows {
            table,
            layout,
            unfinished: None,
        })
    }

    /// It is empty at the end of the input. It does not wait for an idle pipe to fill it.
    pub fn next_batch(&mut self) -> Result<Batch, InputError> {
        let mut batch = Batch::default();
        while !batch.is_full() {
            if self.unfinished.is_none() {
                let read = self.table.next(|row| self.layout.read(&row))?;
                self.unfinished = read.map(|(row, _)| row);
            }
            let Some(mut row) = self.unfinished.take() else {
                break;
            };
            let moved = self.layout.move_samples(&mut row, &mut batch);
            moved.map_err(|cause| at_line(row.line, cause))?;
            if row.taken < row.values.len() {
                self.unfinished = Some(row);
                break;
            }
            batch.rows += 1;
            batch.last_line = row.line;
            if self.table.text.is_idle() {
                break;
            }
        }
        Ok(batch)
    }
}

struct Column {
    number: usize,
    name: String,
}

impl Column {
    fn text(&self, row: &Row<'_>) -> String {
        String::from_utf8_lossy(&row.cell(self.number))
            .trim()
            .to_owned()
    }

    fn bad_cell(&self, row: &Row<'_>, why: &str, next: &str) -> Diagnosis {
        self.bad_text(&self.text(row), why, next)
    }

    fn bad_text(&self, text: &str, why: &str, next: &str) -> Diagnosis {
        let name = shorten(&self.name);
        let text = shorten(text);
        Diagnosis::new(
            format!("the column {name:?} has {text:?}, which is {why}"),
            next,
        )
    }
}

/// What each column means.
struct Layout {
    time: Vec<Column>,
    time_format: TimeFormat,
    /// In an export, this column has all labels.
    series: Option<Column>,
    labels: Vec<Column>,
    values: Vec<Column>,
    args: TableArgs,
}

impl Layout {
    fn of(table: &Table, args: &TableArgs) -> Result<Layout, Diagnosis> {
        let mut unused: BTreeMap<usize, &str> = table.columns().collect();
        let has = |name| table.find_column(name).is_some();
        let is_export =
            has(SERIES_COLUMN) && has(VALUE_COLUMN) && unused.len() == 3 && args.label.is_empty();
        let mut take = |name: &str| {
            let number = table.column(name);
            if unused.remove(&number).is_none() {
                let what = format!("the flags name the column {name:?} twice, or it has no name");
                return Err(Diagnosis::new(what, "check --time, --label and --value"));
            }
            Ok(Column {
                number,
                name: name.trim().to_owned(),
            })
        };
        let time = args
            .time
            .iter()
            .map(|name| take(name))
            .collect::<Result<Vec<_>, _>>()?;
        let series = is_export.then(|| take(SERIES_COLUMN)).transpose()?;
        let labels = args
            .label
            .iter()
            .map(|name| take(name))
            .collect::<Result<Vec<_>, _>>()?;
        let mut values = args
            .value
            .iter()
            .map(|name| take(name))
            .collect::<Result<Vec<_>, _>>()?;
        if values.is_empty() {
            for (number, name) in unused {
                values.push(Column {
                    number,
                    name: name.to_owned(),
                });
            }
        }
        let has_names = labels.iter().any(|label| label.name == Series::NAME_LABEL);
        let most = if has_names { 1 } else { MAX_VALUE_COLUMNS };
        if !(1..=most).contains(&values.len()) {
            let what = format!("there are {} columns of values", values.len());
            let next = format!("name at least one and at most {most} with --value");
            return Err(Diagnosis::new(what, next));
        }
        Ok(Layout {
            time_format: args
                .time_format
                .clone()
                .unwrap_or_else(|| TimeFormat::of_column(&time[0].name)),
            time,
            series,
            labels,
            values,
            args: args.clone(),
        })
    }

    fn read(&self, row: &Row<'_>) -> Result<RowSamples, Diagnosis> {
        let time_ms = self.time_of(row)?;
        let labels = self.labels_of(row)?;
        let values = self.values.iter().map(|column| self.value_of(row, column));
        Ok(RowSamples {
            line: row.line,
            time_ms,
            is_named: self.series.is_some() || labels.contains_key(Series::NAME_LABEL),
            labels,
            values: values.collect::<Result<_, _>>()?,
            taken: 0,
        })
    }

    /// Stops when the batch is full.
    fn move_samples(&self, row: &mut RowSamples, batch: &mut Batch) -> Result<(), Diagnosis> {
        for (column, value) in self.values.iter().zip(&row.values).skip(row.taken) {
            if batch.is_full() {
                break;
            }
            row.taken += 1;
            let Some(value) = *value else {
                batch.missing += 1;
                continue;
            };
            if !row.is_named {
                row.labels
                    .insert(Series::NAME_LABEL.to_owned(), column.name.clone());
            }
            batch.add(&row.labels, row.time_ms, value)?;
        }
        Ok(())
    }

    fn time_of(&self, row: &Row<'_>) -> Result<i64, Diagnosis> {
        let cells: Vec<String> = self.time.iter().map(|column| column.text(row)).collect();
        let text = cells.join(" ");
        let why = match self.time_format.parse(&text, self.args.utc_offset) {
            Some(time_ms) if ALL_TIMES.contains(&time_ms) => return Ok(time_ms),
            Some(_) => "not in the years 0 to 9999",
            None if self.args.time_format.is_some() => "no time in the format of --time-format",
            None => "no time such as 2024-01-31 18:00",
        };
        let next = "correct the cell, or give --time-format: %Y for years, s or ms since 1970, or a \
                    pattern such as '%d.%m.%Y %H:%M' or '%m/%d/%Y %H:%M'";
        Err(self.time[0].bad_text(&text, why, next))
    }

    fn labels_of(&self, row: &Row<'_>) -> Result<Labels, Diagnosis> {
        if let Some(column) = &self.series {
            let text = column.text(row);
            if text.len() > MAX_SERIES_CELL_BYTES {
                return Err(column.bad_text(&text, "too long for a series", "shorten its labels"));
            }
            return selector::parse_labels(&text).map_err(|why| {
                let next = "correct the cell, or take it as plain text with --label series";
                column.bad_cell(row, &format!("no series: {why}"), next)
            });
        }
        let label = |column: &Column| (column.name.clone(), column.text(row));
        Ok(self.labels.iter().map(label).collect())
    }

    fn value_of(&self, row: &Row<'_>, column: &Column) -> Result<Option<f64>, Diagnosis> {
        let mut text = column.text(row);
        if value::is_missing(&text) {
            return Ok(None);
        }
        if self.args.decimal_comma {
            if text.contains('.') {
                let next = "remove the separators of thousands, or leave out --decimal-comma";
                return Err(column.bad_cell(row, "no number with a decimal comma", next));
            }
            text = text.replace(',', ".");
        }
        let unguarded = text.strip_prefix('\'').unwrap_or(&text);
        value::parse(unguarded).map(Some).map_err(|why| {
            let next = if text.contains(',') && !text.contains(char::is_alphabetic) {
                "add --decimal-comma if the comma is one, and remove separators of thousands"
            } else {
                "write only the number; if the column is text, name it with --label, or name only \
                 the others with --value"
            };
            column.bad_cell(row, why, next)
        })
    }
}

#[cfg(test)]
mod tests {
    use clap::{Command, FromArgMatches};

    use super::*;

    #[test]
    fn a_wide_row_with_a_long_label_is_split_into_batches() {
        let names: String = (0..300).map(|number| format!(",v{number}")).collect();
        let row = format!("2024-01,{}{}", "x".repeat(16_000), ",1".repeat(300));
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, format!("time,url{names}\n{row}\n")).unwrap();
        let given = TableArgs::augment_args(Command::new("")).get_matches_from(["", "--label=url"]);
        let args = TableArgs::from_arg_matches(&given).unwrap();
        let mut rows = Rows::open(Input::open(file.path(), "").unwrap(), &args).unwrap();

        let batches = [(); 6].map(|()| rows.next_batch().unwrap());
        let sizes = batches.map(|batch| (batch.samples, batch.rows));
        assert_eq!(sizes, [(66, 0), (66, 0), (66, 0), (66, 0), (36, 1), (0, 0)]);
    }
}
