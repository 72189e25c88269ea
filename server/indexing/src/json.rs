//! Finds the values of fields in a JSON document, without building the document in memory.
//!
//! ```
//! let document = br#"{"name": "Oslo", "stops": [{"line": 1}, {"line": 2.50}]}"#;
//! let found = calamus_indexing::json::fields(document, ["name", "stops.line", "mayor"]).unwrap();
//! assert_eq!(found, [vec![r#""Oslo""#], vec!["1", "2.50"], vec![]]);
//! ```

use std::borrow::Cow;
use std::fmt;

use calamus_replication::leader::execute::text::key_text;
use serde::de::{Error, MapAccess, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer as _};
use serde_json::Deserializer;
use serde_json::value::RawValue;

use crate::Flaw;

const MAX_FIELDS: usize = 8;
pub(crate) const MAX_PATH_BYTES: usize = 255;
const MAX_PATH_NAMES: usize = 16;
/// The most elements of an array on a path, and the most values of a field.
const MAX_VALUES: usize = 10_000;
pub(crate) const PARSED_BYTES_PER_STEP: u64 = 16;
const VALUE_STEPS: u64 = 4;

/// Checks the paths of a definition. The error names the field, and says what to do.
pub fn validate_paths<'a>(paths: impl IntoIterator<Item = &'a str>) -> Result<(), String> {
    let mut earlier = Vec::new();
    for path in paths {
        let field = key_text(path.as_bytes());
        if earlier.len() == MAX_FIELDS {
            return Err(format!(
                "the field {field} is one too many; an index has at most {MAX_FIELDS}"
            ));
        }
        if path.len() > MAX_PATH_BYTES {
            return Err(format!(
                "the field {field} is too long; a path has at most {MAX_PATH_BYTES} bytes"
            ));
        }
        if path.starts_with("$.") || path.contains("[]") || path.contains("[*]") {
            return Err(format!(
                "the field {field} looks like JSONPath; give only names and dots, as in stops.line, also for arrays"
            ));
        }
        let names = names_of(path);
        if names.iter().any(|name| name.is_empty()) || names.len() > MAX_PATH_NAMES {
            return Err(format!(
                "the field {field} is no path; give 1 to {MAX_PATH_NAMES} names with dots between them, as in address.city"
            ));
        }
        if earlier.contains(&names) {
            return Err(format!("the field {field} is given twice; remove one"));
        }
        earlier.push(names);
    }
    Ok(())
}

fn names_of(path: &str) -> Vec<Cow<'_, str>> {
    if !path.contains('\\') {
        return path.split('.').map(Cow::Borrowed).collect();
    }
    let mut names = Vec::new();
    let mut name = String::new();
    let mut letters = path.chars();
    while let Some(letter) = letters.next() {
        match letter {
            '.' => names.push(std::mem::take(&mut name).into()),
            '\\' => name.push(letters.next().unwrap_or('\\')),
            _ => name.push(letter),
        }
    }
    names.push(name.into());
    names
}

/// The values at each path, as JSON texts. An array stands for its elements, but an array directly
/// in an array is one value. Of two members with the same name, the last one counts.
///
/// # Errors
/// If the document is not a JSON object, or a field has more than 10,000 values.
pub fn fields<'a, 'p>(
    document: &'a [u8],
    paths: impl IntoIterator<Item = &'p str>,
) -> Result<Vec<Vec<&'a str>>, Flaw> {
    let not_an_object =
        |why: &dyn fmt::Display| Flaw::OtherValue(format!("it is not a JSON object ({why})"));
    let text = std::str::from_utf8(document).map_err(|error| not_an_object(&error))?;
    let text = text.trim_start_matches('\u{feff}');
    // The parser's message for another type would quote the value.
    if !text.trim_ascii_start().starts_with('{') {
        return Err(not_an_object(&"it does not begin with `{`"));
    }
    let paths: Vec<_> = paths
        .into_iter()
        .map(|path| (path, names_of(path)))
        .collect();
    let first_names: Vec<&str> = paths.iter().map(|(_, names)| &*names[0]).collect();
    let members = members(text, &first_names).map_err(|error| not_an_object(&error))?;

    let mut fields = Vec::with_capacity(paths.len());
    for ((path, names), member) in paths.iter().zip(members) {
        let mut values = Vec::new();
        if let Some(member) = member {
            collect(member, &names[1..], &mut values).map_err(|error| {
                Flaw::Field(format!("its field {path:?} cannot be read: {error}"))
            })?;
        }
        fields.push(values);
    }
    Ok(fields)
}

/// About the most [steps](crate::Work) that it takes to find and encode the values at these paths.
pub fn steps<'p>(document: &[u8], paths: impl IntoIterator<Item = &'p str>) -> u64 {
    // Each further name of a path parses a part of the document again.
    let further_names: usize = paths
        .into_iter()
        .map(|path| path.matches('.').count())
        .sum();
    let passes = 1 + further_names as u64;
    let values = document.iter().filter(|byte| **byte == b',').count() as u64;
    passes * document.len() as u64 / PARSED_BYTES_PER_STEP + values * VALUE_STEPS
}

/// The content of a JSON string.
///
/// # Errors
/// If it is no string, or has half of a surrogate pair.
pub fn string(json: &str) -> Result<Cow<'_, str>, serde_json::Error> {
    let Text(text) = serde_json::from_str(json)?;
    Ok(text)
}

fn collect<'a>(
    value: &'a str,
    names: &[Cow<'_, str>],
    found: &mut Vec<&'a str>,
) -> serde_json::Result<()> {
    if !value.starts_with('[') {
        return descend(value, names, found);
    }
    for element in Deserializer::from_str(value).deserialize_seq(Elements)? {
        descend(element, names, found)?;
    }
    Ok(())
}

fn descend<'a>(
    value: &'a str,
    names: &[Cow<'_, str>],
    found: &mut Vec<&'a str>,
) -> serde_json::Result<()> {
    let Some((name, rest)) = names.split_first() else {
        return push_limited(found, value);
    };
    if value.starts_with('{')
        && let Some(member) = members(value, &[name])?[0]
    {
        collect(member, rest, found)?;
    }
    Ok(())
}

fn push_limited<'a, E: Error>(values: &mut Vec<&'a str>, value: &'a str) -> Result<(), E> {
    if values.len() == MAX_VALUES {
        return Err(E::custom(format!("it has more than {MAX_VALUES} values")));
    }
    values.push(value);
    Ok(())
}

fn members<'a>(object: &'a str, names: &[&str]) -> serde_json::Result<Vec<Option<&'a str>>> {
    let mut parser = Deserializer::from_str(object);
    let members = parser.deserialize_map(Members(names))?;
    parser.end()?;
    Ok(members)
}

/// A string that is copied only if it has escapes.
#[derive(Deserialize)]
struct Text<'a>(#[serde(borrow)] Cow<'a, str>);

struct Members<'n>(&'n [&'n str]);

impl<'a> Visitor<'a> for Members<'_> {
    type Value = Vec<Option<&'a str>>;

    fn expecting(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str("an object")
    }

    fn visit_map<M: MapAccess<'a>>(self, mut object: M) -> Result<Self::Value, M::Error> {
        let mut found = vec![None; self.0.len()];
        while let Some((Text(name), value)) = object.next_entry::<_, &RawValue>()? {
            for (wanted, place) in self.0.iter().zip(&mut found) {
                if *wanted == name {
                    *place = Some(value.get());
                }
            }
        }
        Ok(found)
    }
}

struct Elements;

impl<'a> Visitor<'a> for Elements {
    type Value = Vec<&'a str>;

    fn expecting(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str("an array")
    }

    fn visit_seq<S: SeqAccess<'a>>(self, mut array: S) -> Result<Self::Value, S::Error> {
        let mut elements = Vec::new();
        while let Some(element) = array.next_element::<&RawValue>()? {
            push_limited(&mut elements, element.get())?;
        }
        Ok(elements)
    }
}

#[cfg(test)]
mod tests {
    use calamus_fuzz::Fuzz;
    use serde_json::Value;

    use super::*;

    #[test]
    fn a_path_finds_its_values() {
        let cases: [(&str, &str, &[&str]); 7] = [
            ("\u{feff} {\"a\" : 1 }\r\n", "a", &["1"]),
            (r#"{"a": 1, "\u0061": 2}"#, "a", &["2"]),
            (r#"{"a.b": 1, "a": {"b": 2}}"#, r"a\.b", &["1"]),
            (r#"{"a.b": 1, "a": {"b": 2}}"#, "a.b", &["2"]),
            (
                r#"{"a": [{"b": [1, 2]}, 7, {"b": null}, {}]}"#,
                "a.b",
                &["1", "2", "null"],
            ),
            (r#"{"a": [[1], {}]}"#, "a", &["[1]", "{}"]),
            (r#"{"a": "b"}"#, "a.b", &[]),
        ];
        for (document, path, values) in cases {
            assert_eq!(
                fields(document.as_bytes(), [path]).unwrap(),
                [values],
                "{document}"
            );
        }
    }

    #[test]
    fn other_values_deep_nesting_and_long_arrays_end_quickly() {
        for other in [&b""[..], b"[]", b"\"secret\"", b"{} x", b"{\"a\":", b"\xff"] {
            let flaw = fields(other, ["a"]).unwrap_err();
            assert!(matches!(flaw, Flaw::OtherValue(why) if !why.contains("secret")));
        }
        let deep = format!(
            r#"{{"b": {}{}, "a": 1}}"#,
            "[".repeat(100_000),
            "]".repeat(100_000)
        );
        assert_eq!(fields(deep.as_bytes(), ["a"]).unwrap(), [["1"]]);
        let long = format!(r#"{{"a": [{}0]}}"#, "0,".repeat(MAX_VALUES));
        assert!(matches!(
            fields(long.as_bytes(), ["a"]),
            Err(Flaw::Field(_))
        ));
    }

    /// The values at a path, from a document in memory.
    fn reference<'a>(value: &'a Value, names: &[Cow<'_, str>]) -> Vec<&'a Value> {
        let Some((name, rest)) = names.split_first() else {
            return vec![value];
        };
        let elements = match value.get(&**name) {
            Some(Value::Array(elements)) => elements.iter().collect(),
            member => Vec::from_iter(member),
        };
        elements
            .into_iter()
            .flat_map(|one| reference(one, rest))
            .collect()
    }

    /// The parts are a path and a document.
    #[test]
    fn fuzz_index_path() {
        let samples = [
            r#"a.b<|>{"a": 0, "\u0061": [{"b": [1, [2], "é"]}, 7, {"b": null}, {}]}"#,
            r#"a\.b.\\<|> {"a.b": {"\\": 1.50}}"#,
        ];
        Fuzz::new(samples).max_bytes(8192).run_on_text(|input| {
            let [path, document] = calamus_fuzz::split_text(input).try_into().ok()?;
            validate_paths([path]).ok()?;
            let found = fields(document.as_bytes(), [path]);
            let whole = serde_json::from_str(document)
                .ok()
                .filter(Value::is_object)?;
            let found = found.expect("it is an object").remove(0);
            let parse = |json: &str| serde_json::from_str::<Value>(json).unwrap();
            let found: Vec<_> = found.into_iter().map(parse).collect();
            assert!(found.iter().eq(reference(&whole, &names_of(path))));
            Some(())
        });
    }
}
