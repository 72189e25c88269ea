//! Converts bytes to and from arguments, output lines and JSON.

use std::fmt::Write;

use calamus_client::KeyValue;
use calamus_host::failure::{Exit, Failure};
use serde_json::{Map, Value, json};

/// Parses an argument as text or as hex digits. `what` names it in errors.
pub fn parse(text: &str, hex: bool, what: &str) -> Result<Vec<u8>, Failure> {
    if !hex {
        return Ok(text.as_bytes().to_owned());
    }
    from_hex(text).map_err(|why| {
        let what = format!("{what} `{}` is not hex digits", shorten(text));
        Failure::new(
            what,
            why,
            "use two digits per byte, for example 00ff; without --hex it is taken as text",
        )
        .with_exit(Exit::Usage)
    })
}

/// Decodes hex digits. Spaces and a prefix are not allowed.
pub fn from_hex(text: &str) -> Result<Vec<u8>, String> {
    // The library would skip this prefix.
    let has_prefix = text.starts_with("0x") || text.starts_with("0X");
    if has_prefix {
        return Err(why_not_hex(text));
    }
    const_hex::decode(text).map_err(|_| why_not_hex(text))
}

fn why_not_hex(text: &str) -> String {
    let mut characters = text.chars().enumerate();
    match characters.find(|(_, c)| !c.is_ascii_hexdigit()) {
        Some((at, c)) => format!("`{c}` at position {at} is not a hex digit"),
        None => format!("{} digits are not a whole number of bytes", text.len()),
    }
}

pub fn to_hex(bytes: &[u8]) -> String {
    const_hex::encode(bytes)
}

/// Appends the hex digits of `bytes`.
pub fn push_hex(out: &mut Vec<u8>, bytes: &[u8]) {
    let start = out.len();
    out.resize(start + 2 * bytes.len(), 0);
    const_hex::encode_to_slice(bytes, &mut out[start..])
        .expect("each byte has room for two digits");
}

/// Appends `text` as a JSON string.
pub fn push_json_string(out: &mut Vec<u8>, text: &str) {
    serde_json::to_writer(out, text).expect("writing to memory cannot fail");
}

/// Escapes backslashes, control characters and invalid UTF-8, so that distinct byte strings give
/// distinct single lines.
pub fn escape(bytes: &[u8]) -> String {
    let mut line = String::with_capacity(bytes.len());
    let push_escaped = |line: &mut String, bytes: &[u8]| {
        for byte in bytes {
            write!(line, "\\x{byte:02x}").expect("writing to a string cannot fail");
        }
    };
    for chunk in bytes.utf8_chunks() {
        for c in chunk.valid().chars() {
            match c {
                '\\' | '\t' | '\n' | '\r' => line.extend(c.escape_default()),
                c if c.is_control() => {
                    push_escaped(&mut line, c.encode_utf8(&mut [0; 4]).as_bytes())
                }
                c => line.push(c),
            }
        }
        push_escaped(&mut line, chunk.invalid());
    }
    line
}

/// Sets `NAME_hex` to the hex digits. Without `hex`, also sets `NAME` to the text, or to null if
/// the bytes are not UTF-8, so that the set of fields does not depend on the data.
pub fn set_json(object: &mut Map<String, Value>, name: &str, bytes: &[u8], hex: bool) {
    if !hex {
        object.insert(name.to_owned(), std::str::from_utf8(bytes).ok().into());
    }
    object.insert(format!("{name}_hex"), to_hex(bytes).into());
}

/// Returns `object` with the fields of [`set_json`] added.
pub fn with_bytes(mut object: Value, name: &str, bytes: &[u8], hex: bool) -> Value {
    set_json(
        object.as_object_mut().expect("the caller passes an object"),
        name,
        bytes,
        hex,
    );
    object
}

pub fn entry_json(entry: &KeyValue, keys_only: bool, hex: bool) -> Value {
    let object = with_bytes(json!({ "version": entry.version }), "key", &entry.key, hex);
    if keys_only {
        object
    } else {
        with_bytes(object, "value", &entry.value, hex)
    }
}

/// Decodes the fields `NAME` and `NAME_hex`, or returns `None` if both are absent. If both are
/// present, they must agree.
pub fn from_json(
    name: &str,
    text: Option<String>,
    hex: Option<String>,
) -> Result<Option<Vec<u8>>, String> {
    let hex = match hex {
        Some(digits) => Some(from_hex(&digits).map_err(|why| format!("`{name}_hex`: {why}"))?),
        None => None,
    };
    match (text.map(String::into_bytes), hex) {
        (Some(text), Some(hex)) if text != hex => Err(format!(
            "`{name}` and `{name}_hex` differ; remove one of them"
        )),
        (text, hex) => Ok(text.or(hex)),
    }
}

/// Truncates text for a message.
pub fn shorten(text: &str) -> String {
    match text.char_indices().nth(40) {
        Some((at, _)) => format!("{}...", &text[..at]),
        None => text.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hex_round_trips_and_bad_digits_are_named() {
        let all: Vec<u8> = (0..=255).collect();
        assert_eq!(from_hex(&to_hex(&all)).unwrap(), all);
        assert_eq!(from_hex("00Ff").unwrap(), [0, 255]);
        assert!(from_hex("0").unwrap_err().contains("1 digits"));
        assert!(from_hex("0x00").unwrap_err().contains("`x` at position 1"));
        assert!(from_hex("0X").unwrap_err().contains("`X` at position 1"));
        assert!(from_hex("0g").unwrap_err().contains("`g` at position 1"));
        assert!(from_hex("é0").unwrap_err().contains("`é` at position 0"));
        assert_eq!(parse("zz", true, "key").unwrap_err().exit, Exit::Usage);
        assert_eq!(parse("zz", false, "key").unwrap(), b"zz");
    }

    #[test]
    fn different_bytes_have_different_lines_without_control_characters() {
        let samples: [&[u8]; 8] = [
            b"a",
            b"\\x00",
            b"\0",
            b"a\tb",
            b"\xff",
            "caf\u{e9}".as_bytes(),
            b"\xe9",
            "\u{85}".as_bytes(),
        ];
        let lines: Vec<String> = samples.iter().map(|s| escape(s)).collect();
        let distinct: std::collections::BTreeSet<&String> = lines.iter().collect();
        assert_eq!(distinct.len(), samples.len(), "{lines:?}");
        assert!(
            lines.iter().all(|line| !line.contains(char::is_control)),
            "{lines:?}"
        );
        assert_eq!(lines[3], "a\\tb");
        assert_eq!(lines[5], "café");
    }

    #[test]
    fn text_and_hex_fields_must_agree() {
        let read = |text: &str| from_json("key", Some(text.to_owned()), Some("61".to_owned()));
        assert_eq!(read("a"), Ok(Some(b"a".to_vec())));
        assert!(
            read("edited")
                .unwrap_err()
                .contains("`key` and `key_hex` differ")
        );
    }

    #[test]
    fn json_has_the_same_fields_whatever_the_bytes_are() {
        let mut object = Map::new();
        set_json(&mut object, "key", b"a", false);
        set_json(&mut object, "value", b"\xff", false);
        assert_eq!(
            Value::Object(object).to_string(),
            r#"{"key":"a","key_hex":"61","value":null,"value_hex":"ff"}"#
        );
        let mut object = Map::new();
        set_json(&mut object, "key", b"a", true);
        assert_eq!(Value::Object(object).to_string(), r#"{"key_hex":"61"}"#);
    }
}
