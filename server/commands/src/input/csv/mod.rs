//! Reads CSV as spreadsheets and programs save it. What could be read in two ways is an error that
//! names the line.

#[cfg(test)]
mod csv_test;
mod header;
mod row;

use std::borrow::Cow;

use calamus_engine::tree::btree::MAX_VALUE_BYTES;

use self::header::{Header, Search};
use self::row::Cell;
use super::documents::{BOM, END_OF_FILE, invalid_utf8};
use super::json::ScanError;
use super::{Buffer, Diagnosis, InputError, InputSource, TextOffset, formats};
use crate::bytes::{escape, shorten};
use crate::spreadsheet::{MULTI_VALUE_COLUMN, PLAIN_COLUMN};

/// The header must end within this many bytes.
const SEARCH_BYTES: usize = 256 << 10;
/// The size limit of a row. It exceeds the value limit to allow for doubled quotes.
const MAX_ROW_BYTES: usize = 4 * MAX_VALUE_BYTES;

/// The columns that a table must have. Their names may differ in case.
#[derive(Clone, Copy, Debug)]
pub enum Columns<'a> {
    /// This one, and any others.
    Including(&'a str),
    /// These, which must be at least one, and any others. `advice` is for a table that lacks one.
    Named {
        names: &'a [&'a str],
        advice: &'a str,
    },
    /// `key` and `value`, and no others.
    KeyAndValue,
    /// `key` and `multi_value`, and no others.
    KeyAndMultiValue,
}

impl Columns<'_> {
    fn names(&self) -> &[&str] {
        match self {
            Columns::Including(name) => std::slice::from_ref(name),
            Columns::Named { names, .. } => names,
            Columns::KeyAndValue => &["key", PLAIN_COLUMN],
            Columns::KeyAndMultiValue => &["key", MULTI_VALUE_COLUMN],
        }
    }

    /// Explains why a header does not serve, if so.
    fn objection(self, header: &Header) -> Option<Diagnosis> {
        let list = header.list();
        let has_all = self
            .names()
            .iter()
            .all(|name| header.column(name).is_some());
        let has_two = header.named().count() == 2;
        let has = |name: &str| header.column(name).is_some();
        let is_of_dump = has_two && has("key") && (has(PLAIN_COLUMN) || has(MULTI_VALUE_COLUMN));
        let (what, next) = match self {
            Columns::Named { names, advice } => {
                let missing = names.iter().find(|name| !has(name))?;
                (
                    format!("there is no column `{missing}`"),
                    format!("{advice}; this row has: {list}"),
                )
            }
            Columns::Including(_) if has_all => return None,
            Columns::Including(key) if is_of_dump => (
                format!("there is no column `{key}`"),
                format!(
                    "this is a dump, with the columns {list}: load it with --entries instead of \
                     --key"
                ),
            ),
            Columns::Including(key) => (
                format!("there is no column `{key}`"),
                format!("name another one with --key, or add a header row; this row has: {list}"),
            ),
            Columns::KeyAndValue | Columns::KeyAndMultiValue if has_all && has_two => return None,
            Columns::KeyAndValue | Columns::KeyAndMultiValue => (
                format!(
                    "entries need the columns `key` and `{}` and no others, but this row has: \
                     {list}",
                    self.names()[1]
                ),
                "load a table with --key COLUMN, or add the header row key,value".to_owned(),
            ),
        };
        Some(Diagnosis::new(what, next))
    }
}

/// What an input turns out to be.
pub enum Recognised {
    Table(Table),
    /// JSON, or a format that the reader of JSON will name. Nothing of the buffer is consumed.
    Other(Buffer),
}

/// A row with content.
pub struct Row<'a> {
    /// Its first line, counted from 1.
    pub line: u64,
    text: &'a [u8],
    cells: &'a [Cell],
}

impl Row<'_> {
    /// The content of a named column. It is UTF-8.
    pub fn cell(&self, column: usize) -> Cow<'_, [u8]> {
        self.cells[column].content(self.text)
    }
}

/// A streaming reader of the rows below a header.
pub struct Table {
    pub text: Buffer,
    source: InputSource,
    header: Header,
    /// The header as the file has it, without its line break.
    header_text: Vec<u8>,
    /// The line of the header.
    pub header_line: u64,
    /// The number of columns up to the last one with a name.
    width: usize,
    cells: Vec<Cell>,
}

impl Table {
    /// Decides whether the text is a table, and reads its header. With a `separator`, any text
    /// counts as one.
    ///
    /// # Errors
    /// If the text is unreadable, or is a table without a usable header.
    pub fn recognise(
        mut text: Buffer,
        source: &InputSource,
        columns: Columns<'_>,
        separator: Option<u8>,
    ) -> Result<Recognised, InputError> {
        if separator.is_none() && may_be_json(&mut text)? {
            return Ok(Recognised::Other(text));
        }
        let mark = if text.peek(BOM.len())? == BOM {
            BOM.len()
        } else {
            0
        };
        let found = loop {
            let found = search(&text, mark, separator).find(columns.names());
            let found = found.map_err(|(at, cause)| source.bad_line(&text, mark + at, cause))?;
            let is_final = match &found {
                Some(header) => {
                    let is_sure =
                        !header.is_single() && search(&text, mark, separator).has_row_below(header);
                    is_sure || text.would_block()
                }
                None => false,
            };
            if is_final || text.has_ended() || text.rest().len() >= SEARCH_BYTES {
                break found;
            }
            text.read_more()?;
        };

        let is_declared = separator.is_some() || source.is_named_csv();
        let search = search(&text, mark, separator);
        let end = match &found {
            Some(header) => header.end,
            None => search.text.len().min(4096),
        };
        let beginning = &search.text[..end];
        let is_table = match (formats::text(beginning), found.is_some()) {
            (Some(format), is_found) => formats::is_table(&format) || (is_found && is_declared),
            (None, is_found) => {
                is_found || (is_declared && formats::unknown_binary(beginning).is_none())
            }
        };
        if !is_table {
            return Ok(Recognised::Other(text));
        }

        let Some(header) = found.or_else(|| search.likeliest()) else {
            return Ok(Recognised::Other(text));
        };
        text.consume(mark + header.start);
        Table::below(header, text, source.clone(), columns).map(Recognised::Table)
    }

    /// Checks and consumes the header, with which `text` begins.
    fn below(
        header: Header,
        mut text: Buffer,
        source: InputSource,
        columns: Columns<'_>,
    ) -> Result<Table, InputError> {
        let row = &text.rest()[..header.end - header.start];
        if let Some(at) = invalid_utf8(row) {
            return Err(source.bad_line(&text, at, text.encoding_at(at)));
        }
        let duplicate = header.duplicate().map(|name| {
            let what = format!(
                "two columns are named `{}`",
                shorten(&escape(name.as_bytes()))
            );
            Diagnosis::new(what, "rename or remove one of them")
        });
        if let Some(cause) = columns.objection(&header).or(duplicate) {
            return Err(source.bad_line(&text, 0, cause));
        }
        let header_text = row.trim_ascii_end().to_vec();
        let header_line = text.line_at(0);
        let width = header
            .names
            .iter()
            .rposition(|name| !name.is_empty())
            .map_or(0, |last| last + 1);
        text.consume(row.len());
        Ok(Table {
            text,
            source,
            header,
            header_text,
            header_line,
            width,
            cells: Vec::new(),
        })
    }

    /// The columns that have a name, each with its number.
    pub fn columns(&self) -> impl Iterator<Item = (usize, &str)> {
        self.header
            .names
            .iter()
            .map(String::as_str)
            .enumerate()
            .filter(|(_, name)| !name.is_empty())
    }

    /// The character between its cells.
    pub fn separator(&self) -> u8 {
        self.header.dialect.separator
    }

    /// The number of the column with this name; failing that, of one that differs only in case.
    pub fn find_column(&self, name: &str) -> Option<usize> {
        self.header.column(name)
    }

    /// The number of a column that [`Table::recognise`] has required.
    pub fn column(&self, name: &str) -> usize {
        self.header
            .column(name)
            .expect("the header has the required columns")
    }

    /// Converts the next row with content, and returns it with the point after it; `None` at the
    /// end.
    ///
    /// # Errors
    /// If the input is invalid or unreadable, or `convert` fails. The caller must then stop.
    pub fn next<T>(
        &mut self,
        convert: impl FnOnce(Row<'_>) -> Result<T, Diagnosis>,
    ) -> Result<Option<(T, TextOffset)>, InputError> {
        while let Some(length) = self.split()? {
            let text = &self.text.rest()[..length];
            if self.cells.iter().all(|cell| cell.is_blank(text)) {
                self.text.consume(length);
                continue;
            }
            let bad = |at, cause| self.source.bad_line(&self.text, at, cause);
            if let Err(error) = std::str::from_utf8(text) {
                return Err(bad(
                    error.valid_up_to(),
                    self.text.encoding_at(error.valid_up_to()),
                ));
            }
            let row = Row {
                line: self.text.line_at(0),
                text,
                cells: &self.cells,
            };
            let converted = self
                .check(text)
                .and_then(|()| convert(row))
                .map_err(|cause| bad(0, cause))?;
            self.text.consume(length);
            return Ok(Some((converted, self.text.place())));
        }
        Ok(None)
    }

    /// Splits the next row into `cells`, and returns its length; `None` at the end.
    fn split(&mut self) -> Result<Option<usize>, InputError> {
        loop {
            let rest = unpadded(&self.text);
            let whole = self.text.has_ended();
            let (at, cause) = match row::split(rest, self.header.dialect, whole, &mut self.cells) {
                Ok(length) => return Ok((length > 0).then_some(length)),
                Err(ScanError::Bad { at, cause }) => (at, cause),
                Err(ScanError::Incomplete) if rest.len() > MAX_ROW_BYTES => {
                    let what = format!(
                        "the row that begins here has more than {} MiB",
                        MAX_ROW_BYTES >> 20
                    );
                    (
                        0,
                        Diagnosis::new(
                            what,
                            "add the closing quote if one is missing, or shorten the row",
                        ),
                    )
                }
                Err(ScanError::Incomplete) => {
                    self.text.read_towards(MAX_ROW_BYTES)?;
                    continue;
                }
            };
            return Err(self.source.bad_line(&self.text, at, cause));
        }
    }

    /// Checks that the row fits the header.
    fn check(&self, row: &[u8]) -> Result<(), Diagnosis> {
        let names = &self.header.names;
        let separator = || escape(&[self.header.dialect.separator]);
        let is_stray = |(column, cell): (usize, &Cell)| {
            names.get(column).is_none_or(String::is_empty) && !cell.is_blank(row)
        };
        let (what, next) = match self.cells.iter().enumerate().position(is_stray) {
            Some(column) if column < names.len() => (
                format!("column {} has text, but no name in the header", column + 1),
                format!(
                    "name the column or remove it; a cell that contains `{}` needs quotes",
                    separator()
                ),
            ),
            Some(_) => (
                format!(
                    "this row has {} cells, but the header has {}",
                    self.cells.len(),
                    self.width
                ),
                format!(
                    "put quotes around a cell that contains `{}`, or add the column to the header",
                    separator()
                ),
            ),
            None if self.cells.len() < self.width && row.starts_with(b"```") => (
                "a code fence".to_owned(),
                "remove the lines that begin with ```".to_owned(),
            ),
            None if self.cells.len() < self.width => (
                format!(
                    "this row has only {} of the header's {} cells",
                    self.cells.len(),
                    self.width
                ),
                "add the missing cells, put quotes around a cell with a line break, or remove the \
                 row"
                .to_owned(),
            ),
            None if row.strip_prefix(BOM).unwrap_or(row).trim_ascii_end() == self.header_text => (
                "this row repeats the header".to_owned(),
                "remove it; when you join files, keep only the first header".to_owned(),
            ),
            None => return Ok(()),
        };
        Err(Diagnosis::new(what, next))
    }
}

/// Whether the text begins as JSON does, or is blank. Reads no more than it must, because a pipe
/// may go idle.
fn may_be_json(text: &mut Buffer) -> Result<bool, InputError> {
    loop {
        let is_last = text.has_ended() || text.rest().len() >= SEARCH_BYTES;
        let unmarked = text.rest().strip_prefix(BOM).unwrap_or(text.rest());
        match unmarked.trim_ascii_start() {
            [] | [b'['] | [0xef] | [0xef, 0xbb] if !is_last => text.read_more()?,
            [b'[', second, ..] => return Ok(!second.is_ascii_alphabetic()),
            rest => return Ok(matches!(rest, [] | [b'{' | b'[' | 0x1e, ..])),
        };
    }
}

/// A search in what the buffer holds after its byte-order mark of `mark` bytes.
fn search(text: &Buffer, mark: usize, separator: Option<u8>) -> Search<'_> {
    Search {
        text: &unpadded(text)[mark..],
        whole: text.has_ended(),
        separator,
    }
}

/// The rest of the buffer, without the Ctrl+Z or NUL bytes with which some programs end a file.
fn unpadded(text: &Buffer) -> &[u8] {
    let rest = text.rest();
    if !text.has_ended() {
        return rest;
    }
    let padding = rest
        .iter()
        .rev()
        .take_while(|byte| matches!(**byte, 0 | END_OF_FILE))
        .count();
    &rest[..rest.len() - padding]
}
