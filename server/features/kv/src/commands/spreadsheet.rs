//! What `dump` and `load` both know about spreadsheets: their separators, and the cells that they
//! run as formulas.
//!
//! An apostrophe before such a cell makes it text. A cell that already has apostrophes before such
//! a character gets one more, so that [`unguard`] restores every cell exactly.

/// The characters that may separate cells, the most usual first.
pub(super) const SEPARATORS: [u8; 4] = *b",;\t|";

/// Parses `--separator`.
pub(super) fn separator(text: &str) -> Result<u8, String> {
    match text.as_bytes() {
        b"tab" | b"\\t" => Ok(b'\t'),
        [byte] if SEPARATORS.contains(byte) => Ok(*byte),
        _ => Err("one of ',', ';', '|' and tab".to_owned()),
    }
}

/// Whether the cell gets an apostrophe.
pub(super) fn needs_guard(cell: &[u8]) -> bool {
    matches!(
        cell.iter().find(|byte| **byte != b'\''),
        Some(b'=' | b'+' | b'-' | b'@' | b'\t' | b'\r' | b'\n')
    )
}

/// Removes the apostrophe that a guarded cell got.
pub(super) fn unguard(cell: &[u8]) -> &[u8] {
    cell.strip_prefix(b"'")
        .filter(|rest| needs_guard(rest))
        .unwrap_or(cell)
}
