//! Reads entries as `dump` and `scan --json` write them, and checks that a dump is whole.

use std::num::NonZeroU64;

use calamus_commands::bytes::from_json;
use calamus_commands::input::Diagnosis;
use calamus_engine::tree::btree::{MAX_VALUE_BYTES, TreeKind};
use calamus_replication::leader::attached::Lifetimes;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::value::RawValue;

use crate::commands::dump::attached::Attached;
use crate::commands::dump::format::{LIFETIMES_FORMAT, MULTI_VALUE_FORMAT, PLAIN_FORMAT};

/// Enough for the definitions of all indexes of a tree.
const MAX_SHORT_BYTES: usize = 256 << 10;
/// The largest value as text and as hex digits, and space for the rest of its line.
const MAX_DECODED_BYTES: usize = 3 * MAX_VALUE_BYTES + MAX_SHORT_BYTES;
const FORM: &str = "with --entries, lines are as `calamus dump` or `calamus scan --json` write \
                    them; load documents with --key FIELD";
const DUMP_AGAIN: &str =
    "dump or copy it again; to load an edited or partial dump, remove its `calamus_dump` lines";

/// An entry, or the first or last line of a dump. The hex fields are exact; `scan` adds text fields
/// for readability.
///
/// Fields that are not strings are parsed in a second step, if they are short. The error about an
/// unexpected string would quote all of it.
#[derive(Deserialize)]
struct Fields<'a> {
    key: Option<String>,
    key_hex: Option<String>,
    value: Option<String>,
    value_hex: Option<String>,
    #[serde(borrow)]
    lifetime_ms: Option<&'a RawValue>,
    #[serde(borrow)]
    calamus_dump: Option<&'a RawValue>,
    #[serde(borrow)]
    calamus_dump_end: Option<&'a RawValue>,
}

pub(super) enum Line {
    Begin(Begin),
    Entry(Entry),
    End(End),
}

#[derive(Deserialize)]
pub(super) struct Begin {
    format: u32,
}

#[derive(Deserialize)]
pub(super) struct End {
    entries: u64,
    #[serde(default)]
    attached: Attached,
}

pub(super) struct Entry {
    pub key: Vec<u8>,
    pub value: Vec<u8>,
    pub lifetime_ms: Option<NonZeroU64>,
}

impl Line {
    pub fn parse(text: &[u8]) -> Result<Line, Diagnosis> {
        if text.len() > MAX_DECODED_BYTES && least_decoded_bytes(text) > MAX_DECODED_BYTES {
            let what =
                format!("the entry has more than {MAX_VALUE_BYTES} bytes, the limit of a value");
            return Err(Diagnosis::new(what, "split it"));
        }
        let no_entry = || Diagnosis::new("this is not an entry of a tree", FORM);
        let fields: Fields<'_> = serde_json::from_slice(text).map_err(|_| no_entry())?;
        if let Some(begin) = fields.calamus_dump {
            return parse_short(begin).map(Line::Begin).ok_or_else(no_entry);
        }
        if let Some(end) = fields.calamus_dump_end {
            let what = "the last line of the dump is damaged, or from a newer version of calamus";
            let end = parse_short(end).ok_or_else(|| Diagnosis::new(what, DUMP_AGAIN))?;
            return Ok(Line::End(end));
        }
        Ok(Line::Entry(Entry {
            key: bytes("key", fields.key, fields.key_hex)?,
            value: bytes("value", fields.value, fields.value_hex)?,
            lifetime_ms: fields.lifetime_ms.map(lifetime).transpose()?,
        }))
    }

    /// Returns the entry, if the line is one. `in_dump` counts the entries of the dump that has
    /// begun and not ended. A dump must be of the `kind` of tree that is being loaded. Its last line
    /// adds to `attached`.
    pub fn entry(
        self,
        in_dump: &mut Option<u64>,
        attached: &mut Attached,
        kind: TreeKind,
    ) -> Result<Option<Entry>, Diagnosis> {
        match self {
            Line::Begin(Begin { format }) => {
                check_format(format, kind)?;
                let previous_dump = in_dump.replace(0);
                check_ended(previous_dump)?;
                Ok(None)
            }
            Line::End(end) => {
                check_count(in_dump.take(), end.entries)?;
                attached.merge(end.attached);
                Ok(None)
            }
            Line::Entry(entry) if entry.lifetime_ms.is_some() && kind == TreeKind::Multi => {
                Err(Diagnosis::new(
                    "this entry has a lifetime, and keys of a multi-value tree cannot have one",
                    "load it into a plain tree, or remove `lifetime_ms`",
                ))
            }
            Line::Entry(entry) => {
                if let Some(entries) = in_dump {
                    *entries += 1;
                }
                Ok(Some(entry))
            }
        }
    }
}

/// The size of JSON if each escape counts as one byte.
fn least_decoded_bytes(mut json: &[u8]) -> usize {
    let mut bytes = 0;
    while let Some(at) = memchr::memchr(b'\\', json) {
        let escape_bytes = if json.get(at + 1) == Some(&b'u') {
            6
        } else {
            2
        };
        bytes += at + 1;
        json = json.get(at + escape_bytes..).unwrap_or_default();
    }
    bytes + json.len()
}

fn parse_short<T: DeserializeOwned>(field: &RawValue) -> Option<T> {
    if field.get().len() > MAX_SHORT_BYTES {
        return None;
    }
    serde_json::from_str(field.get()).ok()
}

fn lifetime(field: &RawValue) -> Result<NonZeroU64, Diagnosis> {
    match parse_short::<NonZeroU64>(field) {
        Some(millis) if millis.get() <= Lifetimes::MAX_MILLIS => Ok(millis),
        _ => Err(Diagnosis::new(
            "`lifetime_ms` is not a whole number of milliseconds from 1 ms to ten years",
            "correct it, or remove it for a key that never expires",
        )),
    }
}

fn check_count(found: Option<u64>, written: u64) -> Result<(), Diagnosis> {
    let what = match found {
        Some(found) if found == written => return Ok(()),
        Some(found) => format!("the dump was written with {written} entries, but has {found}"),
        None => "a dump ends here, but its first line is missing".to_owned(),
    };
    Err(Diagnosis::new(what, DUMP_AGAIN))
}

fn check_format(format: u32, kind: TreeKind) -> Result<(), Diagnosis> {
    match (format, kind == TreeKind::Multi) {
        (PLAIN_FORMAT | LIFETIMES_FORMAT, false) | (MULTI_VALUE_FORMAT, true) => Ok(()),
        (PLAIN_FORMAT | LIFETIMES_FORMAT, true) => Err(Diagnosis::new(
            "this dump is of a plain tree, and the load is for a multi-value tree",
            "load it by itself, without --multi-value",
        )),
        (MULTI_VALUE_FORMAT, false) => Err(Diagnosis::new(
            "this dump is of a multi-value tree, and the load is for a plain tree",
            "load it by itself, with --multi-value",
        )),
        _ => Err(Diagnosis::new(
            format!(
                "this dump has format {format}, and this program reads formats up to \
                 {LIFETIMES_FORMAT}"
            ),
            "load it with the version of calamus that wrote it",
        )),
    }
}

/// Fails if a dump has begun and not ended.
pub(super) fn check_ended(in_dump: Option<u64>) -> Result<(), Diagnosis> {
    let Some(entries) = in_dump else {
        return Ok(());
    };
    Err(Diagnosis::new(
        format!("the dump is cut off after {entries} entries: its last line is missing"),
        DUMP_AGAIN,
    ))
}

fn bytes(name: &str, text: Option<String>, hex: Option<String>) -> Result<Vec<u8>, Diagnosis> {
    let found = from_json(name, text, hex).map_err(|what| Diagnosis::new(what, FORM))?;
    found.ok_or_else(|| Diagnosis::new(format!("there is neither `{name}` nor `{name}_hex`"), FORM))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::commands::dump::format::escaped_bytes;

    #[test]
    fn texts_are_measured_without_converting_them() {
        let text: String = ('\0'..='é').chain("\\u".chars()).collect();
        let json = serde_json::to_vec(&text).unwrap();
        assert_eq!(escaped_bytes(&text) + 2, json.len());
        assert_eq!(least_decoded_bytes(&json), text.len() + 2);
    }
}
