//! Writes entries in the formats of `dump`.
//!
//! The lossless format has a JSON object per line. A key or value is text if it is UTF-8, and hex
//! digits otherwise. The first and last lines let `load` tell a whole dump from a part of one:
//!
//! ```text
//! {"calamus_dump":{"format":1,"tree":"t"}}
//! {"key":"a","value_hex":"00ff"}
//! {"calamus_dump_end":{"entries":1,"timeline":1,"txn_id":7}}
//! ```
//!
//! A multi-value tree has a line or row for each value. Its first line and its CSV header differ,
//! so that no version of `load` takes it for a plain tree, in which only the last value of each key
//! would remain.
//!
//! An entry that expires also has `"lifetime_ms"`, the time that it has left. Such a dump has a
//! format number of its own, so an older `load` refuses it, and makes no key permanent. If the tree
//! has anything [`Attached`], the last line has it as `"attached"`, which an older `load` ignores.

use calamus_client::Position;
use calamus_commands::bytes::{push_hex, push_json_string};
use calamus_commands::spreadsheet::{MULTI_VALUE_COLUMN, PLAIN_COLUMN, needs_quotes, push_cell};
use calamus_engine::tree::btree::TreeKind;
use serde_json::json;

use super::attached::Attached;
use crate::commands::scan;

/// The number of the lossless format, for a plain tree and for a multi-value tree.
pub(in crate::commands) const PLAIN_FORMAT: u32 = 1;
pub(in crate::commands) const MULTI_VALUE_FORMAT: u32 = 2;
/// That for a plain tree with keys that expire.
pub(in crate::commands) const LIFETIMES_FORMAT: u32 = 3;

/// Escapes can make a text six times as long. A longer one than this is measured first.
pub(in crate::commands) const LONG_TEXT_BYTES: usize = 256 << 10;

/// How entries are written.
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
#[serde(rename_all = "snake_case")]
pub(in crate::commands) enum Format {
    Entries,
    Jsonl,
    Csv {
        separator: u8,
        for_spreadsheet: bool,
    },
}

impl Format {
    /// Appends what precedes the entries.
    pub fn begin(self, out: &mut Vec<u8>, tree: &str, kind: TreeKind, has_lifetimes: bool) {
        let (format, column) = match kind {
            TreeKind::Multi => (MULTI_VALUE_FORMAT, MULTI_VALUE_COLUMN),
            TreeKind::Plain if has_lifetimes => (LIFETIMES_FORMAT, PLAIN_COLUMN),
            TreeKind::Plain => (PLAIN_FORMAT, PLAIN_COLUMN),
        };
        let text = match self {
            Format::Entries => format!(
                "{}\n",
                json!({ "calamus_dump": { "format": format, "tree": tree } })
            ),
            Format::Jsonl => String::new(),
            Format::Csv {
                separator,
                for_spreadsheet,
            } => {
                // Without the byte-order mark, Excel assumes a legacy encoding.
                let mark = if for_spreadsheet { "\u{feff}" } else { "" };
                format!("{mark}key{}{column}\r\n", char::from(separator))
            }
        };
        out.extend_from_slice(text.as_bytes());
    }

    /// Appends an entry. If the format cannot hold it, appends nothing and says why. Only
    /// [`Format::Entries`] writes the lifetime.
    pub fn entry(
        self,
        out: &mut Vec<u8>,
        key: &[u8],
        value: &[u8],
        lifetime_ms: Option<u64>,
    ) -> Result<(), &'static str> {
        match self {
            Format::Entries => {
                push_field(out, b"{\"key", key);
                push_field(out, b",\"value", value);
                if let Some(millis) = lifetime_ms {
                    out.extend_from_slice(format!(",\"lifetime_ms\":{millis}").as_bytes());
                }
                out.extend_from_slice(b"}\n");
            }
            Format::Jsonl => {
                out.extend(scan::document(value).ok_or("its value is not a JSON object")?)
            }
            Format::Csv {
                separator,
                for_spreadsheet,
            } => {
                str::from_utf8(key).map_err(|_| "CSV holds only text, and the key is not UTF-8")?;
                str::from_utf8(value)
                    .map_err(|_| "CSV holds only text, and its value is not UTF-8")?;
                // Without quotes, this key could look like the header of an appended file.
                let is_like_header = key.ends_with(b"key")
                    && [PLAIN_COLUMN, MULTI_VALUE_COLUMN]
                        .map(str::as_bytes)
                        .contains(&value);
                push_cell(
                    out,
                    key,
                    for_spreadsheet,
                    is_like_header || needs_quotes(key),
                );
                out.push(separator);
                push_cell(out, value, for_spreadsheet, needs_quotes(value));
                out.extend_from_slice(b"\r\n");
            }
        }
        Ok(())
    }

    /// Appends what follows the entries.
    pub fn end(self, out: &mut Vec<u8>, entries: u64, snapshot: &Position, attached: &Attached) {
        if self == Format::Entries {
            let mut end = json!({
                "entries": entries,
                "timeline": snapshot.timeline,
                "txn_id": snapshot.txn_id,
            });
            if *attached != Attached::default() {
                end["attached"] = json!(attached);
            }
            out.extend_from_slice(format!("{}\n", json!({ "calamus_dump_end": end })).as_bytes());
        }
    }
}

/// The size of a text within a JSON string.
pub(in crate::commands) fn escaped_bytes(text: &str) -> usize {
    let size = |byte| match byte {
        b'"' | b'\\' | b'\x08' | b'\t' | b'\n' | b'\x0c' | b'\r' => 2,
        ..b' ' => 6,
        _ => 1,
    };
    text.bytes().map(size).sum()
}

/// Appends a JSON field whose name begins with `opening`.
fn push_field(out: &mut Vec<u8>, opening: &[u8], bytes: &[u8]) {
    out.extend_from_slice(opening);
    if let Ok(text) = str::from_utf8(bytes) {
        if text.len() > LONG_TEXT_BYTES {
            // With space for the rest of the line. Doubling would take several times as much.
            out.reserve_exact(escaped_bytes(text) + 64);
        }
        out.extend_from_slice(b"\":");
        push_json_string(out, text);
    } else {
        out.extend_from_slice(b"_hex\":\"");
        push_hex(out, bytes);
        out.push(b'"');
    }
}
