//! Splits one row of CSV into cells, as RFC 4180 describes them.
//!
//! The usual parsers accept any input, so a missing quote silently joins rows. This one reports it.

use std::borrow::Cow;
use std::ops::Range;

use memchr::{memchr, memchr3};

use crate::input::Diagnosis;
use crate::input::json::ScanError;

/// Each cell takes memory, even an empty one. A header within its size limit has fewer.
const MAX_CELLS: usize = 1 << 19;

/// How a file separates its cells.
#[derive(Clone, Copy, Debug)]
pub(super) struct Dialect {
    pub separator: u8,
    /// Whether the spaces after a separator belong to it, as in `id, name`.
    pub is_spaced: bool,
}

/// The location of a cell in its row.
#[derive(Clone, Debug)]
pub(super) struct Cell {
    /// Without the surrounding quotes.
    range: Range<usize>,
    is_quoted: bool,
    has_doubled_quotes: bool,
}

impl Cell {
    /// The content. `row` is the text that was split.
    pub fn content<'a>(&self, row: &'a [u8]) -> Cow<'a, [u8]> {
        let mut rest = &row[self.range.clone()];
        if !self.has_doubled_quotes {
            return rest.into();
        }
        let mut content = Vec::with_capacity(rest.len());
        while let Some(quote) = memchr(b'"', rest) {
            content.extend_from_slice(&rest[..=quote]);
            rest = &rest[quote + 2..];
        }
        content.extend_from_slice(rest);
        content.into()
    }

    /// Whether the cell is empty, or has only whitespace without quotes.
    pub fn is_blank(&self, row: &[u8]) -> bool {
        self.range.is_empty()
            || (!self.is_quoted && row[self.range.clone()].trim_ascii_start().is_empty())
    }

    /// Whether a space was skipped before the cell.
    pub fn follows_space(&self, row: &[u8]) -> bool {
        row[..self.range.start - usize::from(self.is_quoted)].ends_with(b" ")
    }
}

/// Splits the row at the start of `text` into `cells`, and returns its length with the line break.
/// `whole` means that no more input follows.
pub(super) fn split(
    text: &[u8],
    dialect: Dialect,
    whole: bool,
    cells: &mut Vec<Cell>,
) -> Result<usize, ScanError> {
    let after_spaces = |at: usize| at + text[at..].iter().take_while(|byte| **byte == b' ').count();
    cells.clear();
    let mut at = 0;
    loop {
        if cells.len() == MAX_CELLS {
            return Err(too_many_cells());
        }
        let begin = at;
        if text.get(at) == Some(&b'"') {
            let cell = quoted(text, at, whole)?;
            at = after_spaces(cell.range.end + 1);
            cells.push(cell);
        } else {
            at = memchr3(dialect.separator, b'\n', b'\r', &text[at..])
                .map_or(text.len(), |length| at + length);
            cells.push(Cell {
                range: begin..at,
                is_quoted: false,
                has_doubled_quotes: false,
            });
        }
        match text[at..] {
            [] | [b'\r'] if !whole => return Err(ScanError::Incomplete),
            [] => return Ok(at),
            [b'\r', b'\n', ..] => return Ok(at + 2),
            [b'\r' | b'\n', ..] => return Ok(at + 1),
            [byte, ..] if byte == dialect.separator => {
                at = if dialect.is_spaced {
                    after_spaces(at + 1)
                } else {
                    at + 1
                };
            }
            _ => {
                let what = "the quoted cell that begins here is not closed, or has text after its \
                     closing quote";
                let next = "end the cell with a quote, and write each quote within it twice: \"say \
                     \"\"hi\"\"\"";
                return Err(ScanError::Bad {
                    at: begin,
                    cause: Diagnosis::new(what, next),
                });
            }
        }
    }
}

fn too_many_cells() -> ScanError {
    let what = format!("the row that begins here has more than {MAX_CELLS} cells");
    let next = "check that the rows end with line breaks, and put quotes around a long list";
    ScanError::Bad {
        at: 0,
        cause: Diagnosis::new(what, next),
    }
}

/// Finds the end of the cell whose opening quote is at `begin`.
fn quoted(text: &[u8], begin: usize, whole: bool) -> Result<Cell, ScanError> {
    let mut at = begin + 1;
    let mut has_doubled_quotes = false;
    while let Some(length) = memchr(b'"', &text[at..]) {
        at += length;
        if text.get(at + 1) != Some(&b'"') {
            return Ok(Cell {
                range: begin + 1..at,
                is_quoted: true,
                has_doubled_quotes,
            });
        }
        at += 2;
        has_doubled_quotes = true;
    }
    if !whole {
        return Err(ScanError::Incomplete);
    }
    let what = "the quoted cell that begins here is not closed: the file was cut off, or a quote \
                is missing";
    Err(ScanError::Bad {
        at: begin,
        cause: Diagnosis::new(what, "write or copy the file again, or add the quote"),
    })
}
