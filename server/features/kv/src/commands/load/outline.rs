//! The shape of a JSON value, for advice. A parsed `Value` can take ninety times the size of its
//! text, so an outline has only the first fields of the first levels, and no content.

use std::fmt;

use serde::Deserializer;
use serde::de::{MapAccess, Visitor};
use serde_json::value::RawValue;
use serde_json::{Map, Value, json};

const MAX_LEVELS: u32 = 4;
const MAX_FIELDS: usize = 10_000;
/// Advice quotes names, so a field with a longer one is left out.
const MAX_NAME_BYTES: usize = 200;

/// The outline of valid JSON. Strings are empty, and an array shows only whether it begins with an
/// object.
pub(super) fn of(json: &[u8]) -> Value {
    let mut fields_left = MAX_FIELDS;
    outline(json, MAX_LEVELS, &mut fields_left)
}

fn outline(json: &[u8], levels: u32, fields_left: &mut usize) -> Value {
    match json {
        [b'"', ..] => json!(""),
        [b'[', rest @ ..] if rest.trim_ascii_start().starts_with(b"{") => json!([{}]),
        [b'[', ..] => json!([]),
        [b'{', ..] if levels == 0 => json!({}),
        [b'{', ..] => {
            let mut parser = serde_json::Deserializer::from_slice(json);
            let fields = parser.deserialize_map(FirstFields(*fields_left));
            let fields = fields.unwrap_or_default();
            *fields_left -= fields.len();
            let mut object = Map::new();
            for (name, value) in fields {
                object.insert(
                    name,
                    outline(value.get().as_bytes(), levels - 1, fields_left),
                );
            }
            object.into()
        }
        _ => serde_json::from_slice(json).unwrap_or_default(),
    }
}

/// Collects at most so many fields of an object.
struct FirstFields(usize);

impl<'a> Visitor<'a> for FirstFields {
    type Value = Vec<(String, &'a RawValue)>;

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("an object")
    }

    fn visit_map<M: MapAccess<'a>>(self, mut object: M) -> Result<Self::Value, M::Error> {
        let mut fields = Vec::new();
        while let Some((name, value)) = object.next_entry::<&RawValue, &RawValue>()? {
            if fields.len() < self.0
                && name.get().len() <= MAX_NAME_BYTES
                && let Ok(name) = serde_json::from_str::<String>(name.get())
                && !name.contains(char::is_control)
            {
                fields.push((name, value));
            }
        }
        Ok(fields)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_outline_is_small_whatever_the_document() {
        let long = "x".repeat(1000);
        let document = json!({
            "list": [{ "a": 0 }, { "a": 1 }],
            "text": long,
            (&long): 1,
            "a": { "n": 7, "b": { "c": { "d": { "e": 1 } } } },
        });
        assert_eq!(
            of(document.to_string().as_bytes()),
            json!({ "list": [{}], "text": "", "a": { "n": 7, "b": { "c": { "d": {} } } } })
        );

        let field = |number: usize| (number.to_string(), json!({ "a": 0 }));
        let wide: Value = (0..2 * MAX_FIELDS).map(field).collect();
        let kept = of(wide.to_string().as_bytes()).to_string();
        assert_eq!(kept.matches(':').count(), MAX_FIELDS);
    }
}
