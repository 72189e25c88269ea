//! Reads entries as `dump` and `scan --json` write them, and checks that a dump is whole.

use calamus_commands::bytes::from_json;
use calamus_commands::input::Diagnosis;
use calamus_engine::tree::btree::TreeKind;
use serde::Deserialize;

use crate::commands::dump::format::{MULTI_VALUE_FORMAT, PLAIN_FORMAT};

const FORM: &str = "with --entries, lines are as `calamus dump` or `calamus scan --json` write \
                    them; load documents with --key FIELD";
const DUMP_AGAIN: &str =
    "dump or copy it again; to load an edited or partial dump, remove its `calamus_dump` lines";

/// An entry, or the first or last line of a dump. The hex fields are exact; `scan` adds text fields
/// for readability.
#[derive(Deserialize)]
pub(super) struct Line {
    key: Option<String>,
    key_hex: Option<String>,
    value: Option<String>,
    value_hex: Option<String>,
    calamus_dump: Option<Begin>,
    calamus_dump_end: Option<End>,
}

#[derive(Deserialize)]
struct Begin {
    format: u32,
}

#[derive(Deserialize)]
struct End {
    entries: u64,
}

/// A key and its value.
pub(super) type Entry = (Vec<u8>, Vec<u8>);

impl Line {
    pub fn parse(text: &[u8]) -> Result<Line, Diagnosis> {
        serde_json::from_slice(text)
            .map_err(|_| Diagnosis::new("this is not an entry of a tree", FORM))
    }

    /// Returns the entry, if the line is one. `in_dump` counts the entries of the dump that has
    /// begun and not ended. A dump must be of the `kind` of tree that is being loaded.
    pub fn entry(
        self,
        in_dump: &mut Option<u64>,
        kind: TreeKind,
    ) -> Result<Option<Entry>, Diagnosis> {
        if let Some(Begin { format }) = self.calamus_dump {
            check_format(format, kind)?;
            let previous_dump = in_dump.replace(0);
            check_ended(previous_dump)?;
            return Ok(None);
        }
        if let Some(End { entries }) = self.calamus_dump_end {
            let what = match in_dump.take() {
                Some(found) if found == entries => return Ok(None),
                Some(found) => {
                    format!("the dump was written with {entries} entries, but has {found}")
                }
                None => "a dump ends here, but its first line is missing".to_owned(),
            };
            return Err(Diagnosis::new(what, DUMP_AGAIN));
        }
        if let Some(entries) = in_dump {
            *entries += 1;
        }
        let key = bytes("key", self.key, self.key_hex)?;
        let value = bytes("value", self.value, self.value_hex)?;
        Ok(Some((key, value)))
    }
}

fn check_format(format: u32, kind: TreeKind) -> Result<(), Diagnosis> {
    match (format, kind == TreeKind::Multi) {
        (PLAIN_FORMAT, false) | (MULTI_VALUE_FORMAT, true) => Ok(()),
        (PLAIN_FORMAT, true) => Err(Diagnosis::new(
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
                 {MULTI_VALUE_FORMAT}"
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
