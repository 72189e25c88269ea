//! Finds the header of a table, and with it the separator.
//!
//! Nothing is guessed from the shape of the rows. The header is the first row that names the
//! columns which the command needs, under any of the usual separators. Titles, notes and empty rows
//! may come before it.

use super::row::{self, Cell, Dialect};
use crate::bytes::{escape, shorten};
use crate::input::Diagnosis;
use crate::input::json::ScanError;
use crate::spreadsheet::SEPARATORS;

/// How many rows with content are searched.
const MAX_ROWS: usize = 100;

/// A row that may be the header.
#[derive(Debug)]
pub(super) struct Header {
    pub dialect: Dialect,
    /// Its offsets in the text that was searched, with the line break.
    pub start: usize,
    pub end: usize,
    /// The trimmed name of each column; empty if it has none.
    pub names: Vec<String>,
}

impl Header {
    fn new(text: &[u8], start: usize, end: usize, separator: u8, cells: &[Cell]) -> Header {
        let row = &text[start..end];
        let name = |cell: &Cell| {
            String::from_utf8_lossy(&cell.content(row))
                .trim()
                .to_owned()
        };
        let is_spaced = cells.len() > 1 && cells[1..].iter().all(|cell| cell.follows_space(row));
        Header {
            dialect: Dialect {
                separator,
                is_spaced,
            },
            start,
            end,
            names: cells.iter().map(name).collect(),
        }
    }

    /// The names that are not empty.
    pub fn named(&self) -> impl Iterator<Item = &String> {
        self.names.iter().filter(|name| !name.is_empty())
    }

    /// Whether the row has one name only. It may then be a title.
    pub fn is_single(&self) -> bool {
        self.named().count() == 1
    }

    /// The column with this name; failing that, one whose name differs only in case.
    pub fn column(&self, wanted: &str) -> Option<usize> {
        let similar = || {
            self.names
                .iter()
                .position(|name| name.to_lowercase() == wanted.trim().to_lowercase())
        };
        self.names
            .iter()
            .position(|name| name == wanted)
            .or_else(similar)
    }

    /// A name that two columns have.
    pub fn duplicate(&self) -> Option<&String> {
        let mut seen = std::collections::HashSet::new();
        self.named().find(|name| !seen.insert(*name))
    }

    /// The first names, for a message.
    pub fn list(&self) -> String {
        let names: Vec<String> = self
            .named()
            .take(8)
            .map(|name| shorten(&escape(name.as_bytes())))
            .collect();
        names.join(", ")
    }
}

/// The beginning of a text, in which a header is sought.
pub(super) struct Search<'a> {
    pub text: &'a [u8],
    /// Whether the input ends with `text`.
    pub whole: bool,
    /// The separator, if the user has named it.
    pub separator: Option<u8>,
}

impl Search<'_> {
    /// Returns the first row that has all `wanted` columns, preferring one with several names. The
    /// error has an offset.
    pub fn find(&self, wanted: &[&str]) -> Result<Option<Header>, (usize, Diagnosis)> {
        let has_all = |row: &Header| wanted.iter().all(|name| row.column(name).is_some());
        let mut found: Vec<Header> = self.readings().flatten().filter(has_all).collect();
        found.sort_by_key(|row| {
            (
                row.is_single(),
                row.start,
                std::cmp::Reverse(row.names.len()),
            )
        });
        if let [first, second, ..] = &found[..]
            && first.start == second.start
            && !second.is_single()
        {
            let one = escape(&[first.dialect.separator]);
            let other = escape(&[second.dialect.separator]);
            let what = format!("the header fits two separators, `{one}` and `{other}`");
            return Err((
                first.start,
                Diagnosis::new(what, "name the right one with --separator"),
            ));
        }
        let Some(header) = found.into_iter().next() else {
            return Ok(None);
        };
        if let Some(doubt) = self.doubt(&header, wanted) {
            return Err(doubt);
        }
        Ok(Some(header))
    }

    /// Whether the text reaches past the row below `header`, which may yet cast doubt on it.
    pub fn has_row_below(&self, header: &Header) -> bool {
        self.rows(header.dialect.separator)
            .last()
            .is_some_and(|row| row.start > header.start)
    }

    /// Why this row may be data or a title that only mentions the column.
    fn doubt(&self, header: &Header, wanted: &[&str]) -> Option<(usize, Diagnosis)> {
        let rows = self.rows(header.dialect.separator);
        let name = wanted[0];
        let (above, below) = rows.split_at(rows.partition_point(|row| row.start < header.start));
        // An empty line sets a title apart.
        let mut start = header.start;
        let mut rival = None;
        for row in above.iter().rev() {
            if row.end != start {
                break;
            }
            start = row.start;
            if !row.is_single() && row.named().count() >= header.named().count() {
                rival = Some(row);
            }
        }
        if let Some(rival) = rival {
            let what = format!(
                "this looks like the header, but has no column `{name}`; only a later row names it"
            );
            let next = format!(
                "name one of {}; or, if this line is a title, remove it",
                rival.list()
            );
            return Some((rival.start, Diagnosis::new(what, next)));
        }

        if wanted.len() != 1 {
            return None;
        }
        let next_row = below.get(1)?;
        let column_below = next_row.names.iter().position(|cell| cell == name)?;
        if header.column(name) == Some(column_below) {
            return None;
        }
        let what =
            format!("this line and the next both name `{name}`, so either may be the header");
        let next = "if this line is a title, remove it; if it is the header, put another row first";
        Some((header.start, Diagnosis::new(what, next)))
    }

    /// The row that looks most like a header, for a message: the first with several names, and as
    /// many cells as the next.
    pub fn likeliest(&self) -> Option<Header> {
        let ranked = self.readings().flat_map(|rows| {
            let next_widths: Vec<_> = rows
                .iter()
                .skip(1)
                .map(|row| Some(row.names.len()))
                .chain([None])
                .collect();
            rows.into_iter().zip(next_widths).map(|(row, next)| {
                let is_odd = row.is_single() || next.is_some_and(|width| width != row.names.len());
                (is_odd, row)
            })
        });
        ranked
            .min_by_key(|(is_odd, row)| (*is_odd, row.start, std::cmp::Reverse(row.names.len())))
            .map(|(_, row)| row)
    }

    /// The first rows, once for each separator that the text may have.
    fn readings(&self) -> impl Iterator<Item = Vec<Header>> {
        let separators = self
            .separator
            .or_else(|| self.declared())
            .map_or(SEPARATORS.to_vec(), |one| vec![one]);
        separators.into_iter().map(|separator| self.rows(separator))
    }

    /// The separator in a first line such as `sep=;`, which Excel understands.
    fn declared(&self) -> Option<u8> {
        let text = self.text.strip_prefix(b"\"").unwrap_or(self.text);
        let (word, rest) = text.split_at_checked(4)?;
        if !word.eq_ignore_ascii_case(b"sep=") {
            return None;
        }
        let byte = *rest.first()?;
        let is_punctuation = byte.is_ascii_punctuation() && byte != b'"';
        (byte == b'\t' || is_punctuation).then_some(byte)
    }

    /// The first rows with content.
    fn rows(&self, separator: u8) -> Vec<Header> {
        let mut rows = Vec::new();
        let mut cells = Vec::new();
        let mut start = 0;
        while start < self.text.len() && rows.len() < MAX_ROWS {
            let rest = &self.text[start..];
            if self.separator.is_none() && rest.trim_ascii_start().starts_with(b"{") {
                // This is JSON below some other text.
                break;
            }
            let dialect = Dialect {
                separator,
                is_spaced: true,
            };
            match row::split(rest, dialect, self.whole, &mut cells) {
                Ok(length) => {
                    let row = Header::new(self.text, start, start + length, separator, &cells);
                    if row.named().next().is_some() {
                        rows.push(row);
                    }
                    start += length;
                }
                // A title need not be valid CSV.
                Err(ScanError::Bad { .. }) => {
                    start += memchr::memchr2(b'\n', b'\r', rest).unwrap_or(rest.len())
                }
                Err(ScanError::Incomplete) => break,
            }
        }
        rows
    }
}
