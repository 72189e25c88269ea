//! Extracts the key and value of a document, and suggests a fix if it has no usable key.

use calamus_commands::bytes::shorten;
use calamus_commands::input::{Diagnosis, RawDocument, json};
use calamus_engine::tree::btree::MAX_KEY_BYTES;
use serde_json::{Map, Value};

use super::outline;
use crate::commands::dump::format::LONG_TEXT_BYTES;

/// A byte-order mark. Some converters mistake it for part of the first field name.
const BOM: char = '\u{feff}';
const ANOTHER_KEY: &str = "give the document a key, or name another field with --key";

/// Returns the key and value to write. The key is in `field`.
pub(super) fn entry(field: &str, found: RawDocument) -> Result<(Vec<u8>, Vec<u8>), Diagnosis> {
    let missing = || {
        Diagnosis::new(
            format!("there is no field `{field}`"),
            missing_key_advice(field, &found.text),
        )
    };
    let at = found.field.ok_or_else(missing)?;
    Ok((key(field, &found.text[at])?, json::on_one_line(found.text)))
}

/// Converts a field's JSON to a key: the content of a string, or the exact digits of an integer.
fn key(field: &str, raw: &[u8]) -> Result<Vec<u8>, Diagnosis> {
    let is = match raw[0] {
        b'"' | b'-' | b'0'..=b'9' if raw.len() > LONG_TEXT_BYTES => {
            let bytes = raw.len();
            let what = format!(
                "field `{field}` takes {bytes} bytes, the limit of a key is {MAX_KEY_BYTES}"
            );
            return Err(Diagnosis::new(what, "name another field with --key"));
        }
        b'"' => {
            let text = serde_json::from_slice::<String>(raw).map(String::into_bytes);
            let next = "complete the surrogate pair, or name another field with --key";
            return text.map_err(|_| {
                Diagnosis::new(format!("field `{field}` has half a character"), next)
            });
        }
        b'-' | b'0'..=b'9' if raw.iter().all(|byte| matches!(byte, b'-' | b'0'..=b'9')) => {
            return Ok(raw.to_vec());
        }
        b'-' | b'0'..=b'9' => {
            let number = String::from_utf8_lossy(raw);
            let what = format!(
                "field `{field}` is {}, a number with a fraction or an exponent",
                shorten(&number)
            );
            // Floating point represents integers exactly only up to about 9e15.
            let is_integer = number
                .parse::<f64>()
                .is_ok_and(|number| number.fract() == 0.0 && number.abs() < 9e15);
            if is_integer {
                let filter = "(if . == floor and fabs < 9e15 then floor else . end)";
                return Err(Diagnosis::new(
                    what,
                    format!(
                        "write it as an integer: jq -c '{} |= {filter}' FILE",
                        path(field)
                    ),
                ));
            }
            return Err(Diagnosis::new(what, ANOTHER_KEY));
        }
        b't' | b'f' => "true or false",
        b'n' => "null",
        b'[' => "an array",
        _ => "an object",
    };
    let what = format!("field `{field}` is {is}, not a string or an integer");
    let next = match outline::of(raw) {
        // A wrapper such as MongoDB's {"$oid": "..."}.
        Value::Object(inner) if inner.len() == 1 => {
            let name = path(inner.keys().next().expect("the object has one field"));
            format!("unwrap it: jq -c '{0} = {0}{name}' FILE", path(field))
        }
        Value::Object(inner) if inner.contains_key("0") => {
            "this is a table by columns: write it by rows, in pandas with \
             to_json(orient=\"records\", lines=True)"
                .to_owned()
        }
        _ => ANOTHER_KEY.to_owned(),
    };
    Err(Diagnosis::new(what, next))
}

/// Formats a field as a `jq` path, escaped for a shell's single quotes.
fn path(field: &str) -> String {
    let is_plain = field.chars().all(|c| c.is_ascii_alphanumeric() || c == '_')
        && !field.starts_with(|c: char| c.is_ascii_digit());
    if is_plain && !field.is_empty() {
        return format!(".{field}");
    }
    format!(".{}", Value::from(field)).replace('\'', "'\\''")
}

fn is_key(value: &Value) -> bool {
    value.is_string() || value.is_u64() || value.is_i64()
}

/// Returns the `jq` path of the first array of objects, searching up to `depth` nested objects.
fn list(fields: &Map<String, Value>, depth: u32) -> Option<String> {
    let is_list = |value: &Value| {
        value
            .as_array()
            .is_some_and(|list| list.first().is_some_and(Value::is_object))
    };
    if let Some((name, _)) = fields.iter().find(|(_, value)| is_list(value)) {
        return Some(path(name));
    }
    if depth == 0 {
        return None;
    }
    fields.iter().find_map(|(name, value)| {
        let inner = list(value.as_object()?, depth - 1)?;
        Some(path(name) + &inner)
    })
}

/// Guesses why the key field is missing: the documents or the key are nested, or the name is
/// spelled differently.
fn missing_key_advice(field: &str, text: &[u8]) -> String {
    let Value::Object(fields) = outline::of(text) else {
        return "name another field with --key".to_owned();
    };
    if fields.contains_key("calamus_dump") {
        return "this is a dump: load it with --entries instead of --key".to_owned();
    }
    let has = |name: &str| fields.contains_key(name) || fields.contains_key(&format!("{name}_hex"));
    if has("key") && has("value") {
        return "these are entries of a tree: load them with --entries; to keep each whole line, \
                use --key key"
            .to_owned();
    }
    let in_list =
        |path: String| format!("if the documents are in the list `{path}`: jq -c '{path}[]' FILE");
    if let Some(path) = list(&fields, 0) {
        return in_list(path);
    }
    let bare = |name: &str| {
        name.trim_matches(|c: char| c.is_whitespace() || matches!(c, '.' | BOM))
            .to_lowercase()
    };
    if let Some(same) = fields.keys().find(|name| bare(name) == bare(field)) {
        if same.contains(BOM) {
            return "its name begins with an invisible byte-order mark: \
                    sed 's/\\xef\\xbb\\xbf//g' FILE"
                .to_owned();
        }
        return format!(
            "there is `{same}`: use --key '{same}' if all documents have it, or rename it here"
        );
    }
    if let Some((outer, _)) = fields
        .iter()
        .find(|(_, value)| value.get(field).is_some_and(is_key))
    {
        return format!(
            "there is one in `{outer}`: jq -c '{0} = {1}{0}' FILE",
            path(field),
            path(outer)
        );
    }
    if let Some((outer, inner)) = field.split_once('.')
        && fields
            .get(outer)
            .is_some_and(|value| value.get(inner).is_some_and(is_key))
    {
        let copy = format!("jq -c '{1} = {0}{1}' FILE", path(outer), path(inner));
        return format!(
            "the key must be a top-level field; copy it there, and use --key {inner}: {copy}"
        );
    }
    if let Some(path) = list(&fields, 3) {
        return in_list(path);
    }
    if fields.len() > 1 && fields.values().all(Value::is_object) {
        let id = Value::from(field);
        return format!(
            "if its fields are the documents: jq -c 'to_entries[] | .value + {{{id}: .key}}' FILE"
        );
    }
    let names: Vec<&str> = fields.keys().take(8).map(String::as_str).collect();
    if names.is_empty() && text.contains(&b'"') {
        return ANOTHER_KEY.to_owned();
    }
    if names.is_empty() {
        return "the document is empty: remove it".to_owned();
    }
    format!(
        "name another one with --key, or add it; there are: {}",
        names.join(", ")
    )
}
