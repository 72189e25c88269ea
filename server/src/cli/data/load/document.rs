//! A document of the file as the key and value that are put.

use bytes::Bytes;
use calamus_engine::btree::{MAX_KEY_BYTES, MAX_VALUE_BYTES};
use serde::Deserialize;
use serde_json::{Map, Value};

use crate::cli::data::bytes::{from_json, shorten};
use crate::cli::data::input::{Found, json};

/// What the lines of the file are.
#[derive(Clone, Debug)]
pub(super) enum Form {
    /// Documents; this field is the key.
    Documents { key: String },
    /// Entries, as `scan --json` prints them.
    Entries,
}

/// An entry in that form. Text is there for people; the hex digits say every byte.
#[derive(Deserialize)]
struct Entry {
    key: Option<String>,
    key_hex: Option<String>,
    value: Option<String>,
    value_hex: Option<String>,
}

/// A byte-order mark. Programs that do not know it take it for a part of the first name.
const MARK: char = '\u{feff}';
const ANOTHER_KEY: &str = "give the document a key, or name another field with --key";

/// Why a document cannot be put, and what to do. An advice may name `FILE`.
pub(super) type Unfit = (String, String);

impl Form {
    /// The field to look for in each document.
    pub fn field(&self) -> &str {
        match self {
            Form::Documents { key } => key,
            Form::Entries => "key",
        }
    }

    /// The most text that one may have: much of it can be blanks, or hex digits.
    pub fn most_bytes(&self) -> usize {
        match self {
            Form::Documents { .. } => 4 * MAX_VALUE_BYTES,
            Form::Entries => 9 * MAX_VALUE_BYTES,
        }
    }

    /// The key and the value.
    pub fn entry(&self, found: Found) -> Result<(Bytes, Bytes), Unfit> {
        let (name, key, value) = match self {
            Form::Documents { key: field } => {
                let key = match &found.field {
                    Some(at) => key(field, &found.text[at.clone()])?,
                    None => return Err(no_field(field, &found.text)),
                };
                // Whatever has line ends has them between its parts: in a text they are escaped.
                let is_one_line = !found.text.iter().any(|byte| matches!(byte, b'\n' | b'\r'));
                let value = if is_one_line { found.text } else { json::on_one_line(&found.text) };
                (field.as_str(), key, value)
            }
            Form::Entries => {
                let (key, value) = entry(&found.text)?;
                ("key", key, value)
            }
        };
        let another = || "shorten it, or name another field with --key".to_owned();
        if key.is_empty() {
            return Err((
                format!("field `{name}` is empty"),
                "give the document a key, or name another field".to_owned(),
            ));
        }
        if key.len() > MAX_KEY_BYTES {
            let what = format!("field `{name}` has {} bytes, the limit of a key is {MAX_KEY_BYTES}", key.len());
            return Err((what, another()));
        }
        if value.len() > MAX_VALUE_BYTES {
            let what = format!("the document has more than {MAX_VALUE_BYTES} bytes, the limit of a value");
            return Err((what, "split it; if it holds the documents in a list: jq -c '.NAME[]' FILE".to_owned()));
        }
        Ok((key.into(), value.into()))
    }
}

/// A text as it is, or the digits of an integer as they are in the file.
fn key(field: &str, raw: &[u8]) -> Result<Vec<u8>, Unfit> {
    let is = match raw[0] {
        b'"' => {
            let text = serde_json::from_slice::<String>(raw);
            let half = "write the character whole, or name another field with --key";
            return text
                .map(String::into_bytes)
                .map_err(|_| (format!("field `{field}` has half a character"), half.into()));
        }
        b'-' | b'0'..=b'9' if raw.iter().all(|byte| matches!(byte, b'-' | b'0'..=b'9')) => return Ok(raw.to_vec()),
        b'-' | b'0'..=b'9' => {
            let what = format!("field `{field}` is {}, a number with a fraction or an exponent", shown(raw));
            let is_whole = std::str::from_utf8(raw).is_ok_and(|text| text.parse::<f64>().is_ok_and(is_exact));
            let next = match is_whole {
                true => format!(
                    "write it as an integer: jq -c '{0} |= (if . == floor and fabs < 9e15 then floor else . end)' FILE",
                    path(field)
                ),
                false => ANOTHER_KEY.to_owned(),
            };
            return Err((what, next));
        }
        b't' | b'f' => "true or false",
        b'n' => "null",
        b'[' => "an array",
        _ => "an object",
    };
    let what = format!("field `{field}` is {is}, not a string or an integer");
    let next = match serde_json::from_slice(raw) {
        // As MongoDB has it: {"$oid": "..."}.
        Ok(Value::Object(inner)) if inner.len() == 1 => {
            let name = path(inner.keys().next().expect("it has one"));
            format!("take it out of there: jq -c '{0} = {0}{name}' FILE", path(field))
        }
        Ok(Value::Object(inner)) if inner.contains_key("0") => {
            "this is a table by columns: write it by rows, in pandas with to_json(orient=\"records\", lines=True)"
                .to_owned()
        }
        _ => ANOTHER_KEY.to_owned(),
    };
    Err((what, next))
}

/// Whether a number is an integer that a program with floating-point numbers has kept.
fn is_exact(number: f64) -> bool {
    number.fract() == 0.0 && number.abs() < 9e15
}

/// A field in the language of `jq`, within single quotes of a shell.
fn path(field: &str) -> String {
    let is_plain = field.chars().all(|c| c.is_ascii_alphanumeric() || c == '_')
        && !field.starts_with(|c: char| c.is_ascii_digit());
    match is_plain && !field.is_empty() {
        true => format!(".{field}"),
        false => format!(".{}", Value::from(field)).replace('\'', "'\\''"),
    }
}

fn shown(raw: &[u8]) -> String {
    shorten(&String::from_utf8_lossy(raw))
}

fn is_key(value: &Value) -> bool {
    value.is_string() || value.is_u64() || value.is_i64()
}

/// The first list of documents that is in these fields or in an object within them.
fn list(fields: &Map<String, Value>, depth: u32) -> Option<String> {
    let is_list = |value: &Value| value.as_array().is_some_and(|list| list.first().is_some_and(Value::is_object));
    if let Some((name, _)) = fields.iter().find(|(_, value)| is_list(value)) {
        return Some(path(name));
    }
    let inner = |(name, value): (&String, &Value)| Some(path(name) + &list(value.as_object()?, depth - 1)?);
    if depth == 0 { None } else { fields.iter().find_map(inner) }
}

/// Names the fields that are there, or where the documents may be.
fn no_field(field: &str, text: &[u8]) -> Unfit {
    let what = format!("there is no field `{field}`");
    let Ok(Value::Object(fields)) = serde_json::from_slice(text) else {
        return (what, "name another field with --key".to_owned());
    };
    let in_list = |path: String| format!("if the documents are in the list `{path}`: jq -c '{path}[]' FILE");
    if let Some(path) = list(&fields, 0) {
        return (what, in_list(path));
    }
    let bare = |name: &str| name.trim_matches(|c: char| c.is_whitespace() || matches!(c, '.' | MARK)).to_lowercase();
    if let Some(same) = fields.keys().find(|name| bare(name) == bare(field)) {
        let next = match same.contains(MARK) {
            true => "its name begins with a byte-order mark, which is not to be seen: sed 's/\\xef\\xbb\\xbf//g' FILE"
                .to_owned(),
            false => format!("there is `{same}`: use --key '{same}' if all documents have it so, or rename it here"),
        };
        return (what, next);
    }
    if let Some((outer, _)) = fields.iter().find(|(_, value)| value.get(field).is_some_and(is_key)) {
        let next = format!("there is one in `{outer}`: jq -c '{0} = {1}{0}' FILE", path(field), path(outer));
        return (what, next);
    }
    if let Some((outer, inner)) = field.split_once('.')
        && fields.get(outer).is_some_and(|value| value.get(inner).is_some_and(is_key))
    {
        let copy = format!("jq -c '{1} = {0}{1}' FILE", path(outer), path(inner));
        return (what, format!("a key is not within another field; put it beside them, and use --key {inner}: {copy}"));
    }
    if let Some(path) = list(&fields, 3) {
        return (what, in_list(path));
    }
    if fields.len() > 1 && fields.values().all(Value::is_object) {
        let id = Value::from(field);
        return (what, format!("if its fields are the documents: jq -c 'to_entries[] | .value + {{{id}: .key}}' FILE"));
    }
    let names: Vec<&str> = fields.keys().take(8).map(String::as_str).collect();
    match names.is_empty() {
        true => (what, "the document is empty: remove it".to_owned()),
        false => (what, format!("name another one with --key, or add it; there are: {}", names.join(", "))),
    }
}

fn entry(text: &[u8]) -> Result<(Vec<u8>, Vec<u8>), Unfit> {
    let form = "with --entries, lines are as `calamus scan --json` prints them; load documents with --key FIELD";
    let unfit = |what: String| (what, form.to_owned());
    let entry: Entry = serde_json::from_slice(text).map_err(|_| unfit("this is no entry of a tree".to_owned()))?;
    let bytes = |name: &str, text: Option<String>, hex: Option<String>| {
        from_json(name, text, hex)
            .map_err(unfit)?
            .ok_or_else(|| unfit(format!("there is neither `{name}` nor `{name}_hex`")))
    };
    Ok((bytes("key", entry.key, entry.key_hex)?, bytes("value", entry.value, entry.value_hex)?))
}
