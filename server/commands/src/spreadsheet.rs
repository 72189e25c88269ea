//! What exports and imports know about spreadsheets: their separators, and the cells that they
//! run as formulas.
//!
//! An apostrophe before such a cell makes it text. A cell that already has apostrophes before such
//! a character gets one more, so that [`unguard`] restores every cell exactly.

use memchr::{memchr, memchr_iter, memchr3};

/// The name of the second column of a dump, for a plain tree and for a multi-value tree.
pub const PLAIN_COLUMN: &str = "value";
pub const MULTI_VALUE_COLUMN: &str = "multi_value";

/// The characters that may separate cells, the most usual first.
pub const SEPARATORS: [u8; 4] = *b",;\t|";

/// Parses `--separator`.
pub fn separator(text: &str) -> Result<u8, String> {
    match text.as_bytes() {
        b"tab" | b"\\t" => Ok(b'\t'),
        [byte] if SEPARATORS.contains(byte) => Ok(*byte),
        _ => Err("one of ',', ';', '|' and tab".to_owned()),
    }
}

/// Whether the cell gets an apostrophe.
pub fn needs_guard(cell: &[u8]) -> bool {
    matches!(
        cell.iter().find(|byte| **byte != b'\''),
        Some(b'=' | b'+' | b'-' | b'@' | b'\t' | b'\r' | b'\n')
    )
}

/// Removes the apostrophe that a guarded cell got.
pub fn unguard(cell: &[u8]) -> &[u8] {
    cell.strip_prefix(b"'")
        .filter(|rest| needs_guard(rest))
        .unwrap_or(cell)
}

/// Whether a reader could split or trim the cell. Every usual separator counts, because a
/// spreadsheet may assume any.
pub fn needs_quotes(cell: &[u8]) -> bool {
    let [comma, semicolon, tab, bar] = SEPARATORS;
    let edges = [cell.first(), cell.last()];
    let has_blank_edge = edges.into_iter().flatten().any(|edge| *edge <= b' ');
    has_blank_edge
        || memchr3(comma, semicolon, tab, cell).is_some()
        || memchr3(b'"', b'\n', b'\r', cell).is_some()
        || memchr(bar, cell).is_some()
}

/// Appends a cell of CSV. `for_spreadsheet` guards it, if it needs that.
pub fn push_cell(out: &mut Vec<u8>, cell: &[u8], for_spreadsheet: bool, is_quoted: bool) {
    if is_quoted {
        out.push(b'"');
    }
    if for_spreadsheet && needs_guard(cell) {
        out.push(b'\'');
    }
    let mut start = 0;
    for quote in memchr_iter(b'"', cell) {
        // The quote ends this piece and begins the next, so it is written twice.
        out.extend_from_slice(&cell[start..=quote]);
        start = quote;
    }
    out.extend_from_slice(&cell[start..]);
    if is_quoted {
        out.push(b'"');
    }
}
