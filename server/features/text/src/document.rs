//! What an index takes from a value: its terms, in their order.
//!
//! The terms follow each other directly. The byte 2 ends each value of a field, and 3 ends the field.
//! In English, the fields `["Cats", "a"]` and `"b"` become `cats 1 cat 0 2 a 0 2 3 b 0 2 3`.

use std::borrow::Cow;

use calamus_indexing::{Flaw, json};
use calamus_proto::v1::TextIndexDefinition;

use crate::analysis::{Analysis, STEM, WHOLE};

const END_OF_VALUE: u8 = 2;
const END_OF_FIELD: u8 = 3;

/// A document is folded in one step, so its size is limited.
const MAX_TEXT_BYTES: usize = 1 << 20;
const MAX_WORDS: u64 = 100_000;
/// Only a text of ligatures reaches this, because each stands for many letters.
const MAX_TERM_BYTES: usize = 3 * MAX_TEXT_BYTES;

/// Any bytes are a valid document.
#[derive(Debug, PartialEq, Eq)]
pub struct Document(pub Vec<u8>);

/// The distance between the positions of two adjacent words, which is the number of fields. The
/// remainder of a position by it is the word's field.
pub fn stride(definition: &TextIndexDefinition) -> u64 {
    definition.fields.len().max(1) as u64
}

impl Document {
    pub fn parse(
        definition: &TextIndexDefinition,
        version: u32,
        value: &[u8],
    ) -> Result<Document, Flaw> {
        let analysis = Analysis::new(version, &definition.language).map_err(Flaw::Field)?;
        let mut document = Document(Vec::with_capacity(256));
        let mut text_bytes = 0;
        for (field, texts) in texts(definition, value)?.iter().enumerate() {
            text_bytes += texts.iter().map(|text| text.len()).sum::<usize>();
            if text_bytes > MAX_TEXT_BYTES {
                return Err(too_long(definition, field));
            }
            for text in texts {
                analysis.append_terms(text, &mut document.0);
                document.0.push(END_OF_VALUE);
            }
            document.0.push(END_OF_FIELD);
            if document.length() > MAX_WORDS || document.0.len() > MAX_TERM_BYTES {
                return Err(too_long(definition, field));
            }
        }
        Ok(document)
    }

    /// The number of its words.
    pub fn length(&self) -> u64 {
        self.0.iter().filter(|byte| **byte == STEM).count() as u64
    }

    /// Its terms with their positions. There is a gap after each value, which no phrase can cross.
    pub fn terms(&self, stride: u64) -> impl Iterator<Item = (&[u8], u64)> {
        let mut next_position = 0;
        let pieces = self.0.split_inclusive(|byte| *byte <= END_OF_FIELD);
        pieces.filter_map(move |piece| {
            let position = next_position;
            let last_byte = *piece.last()?;
            next_position += match last_byte {
                STEM | END_OF_VALUE => stride,
                END_OF_FIELD => 1,
                _ => 0,
            };
            matches!(last_byte, STEM | WHOLE).then_some((piece, position))
        })
    }
}

/// The texts of each field.
fn texts<'a>(
    definition: &TextIndexDefinition,
    value: &'a [u8],
) -> Result<Vec<Vec<Cow<'a, str>>>, Flaw> {
    if definition.fields.is_empty() {
        let text = str::from_utf8(value)
            .map_err(|error| Flaw::OtherValue(format!("it is not UTF-8 text ({error})")))?;
        return Ok(vec![vec![text.into()]]);
    }
    let paths = definition.fields.iter().map(String::as_str);
    let fields = json::fields(value, paths.clone())?;
    paths
        .zip(fields)
        .map(|(path, values)| {
            values
                .into_iter()
                .map(|value| text_of(path, value))
                .collect()
        })
        .collect()
}

fn text_of<'a>(path: &str, value: &'a str) -> Result<Cow<'a, str>, Flaw> {
    match value.as_bytes() {
        b"null" => Ok("".into()),
        [b'"', ..] => json::string(value).map_err(|error| {
            Flaw::Field(format!(
                "its field {path:?} is not valid Unicode ({error}); correct it"
            ))
        }),
        [b'{' | b'[', ..] => Err(Flaw::Field(format!(
            "its field {path:?} holds an object or a nested array; give it a text, or index a field inside it"
        ))),
        _ => Ok(value.into()),
    }
}

fn too_long(definition: &TextIndexDefinition, field: usize) -> Flaw {
    let subject = match definition.fields.get(field) {
        Some(path) => format!("with its field {path:?}, it"),
        None => "it".to_owned(),
    };
    Flaw::Field(format!(
        "{subject} has more than {MAX_WORDS} words or {MAX_TEXT_BYTES} bytes of text; divide it among several keys"
    ))
}
