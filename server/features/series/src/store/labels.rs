//! The labels of a series, and the tags that find it.
//!
//! Labels are stored in the order of their names, as name, value, name, value. Each text follows
//! its length as a varint. A *tag* is the XXH3 hash of one stored label, or of all. Hashes may
//! collide, so a tag only proposes a series, and the reader then checks its labels.

use calamus_replication::layer::LayerError;
use prost::encoding::{decode_varint, encode_varint};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::malformed;

/// Appends one label in its stored form.
pub fn push(stored: &mut Vec<u8>, name: &[u8], value: &[u8]) {
    for text in [name, value] {
        encode_varint(text.len() as u64, stored);
        stored.extend_from_slice(text);
    }
}

/// The names and values of stored labels.
pub fn read(mut stored: &[u8]) -> Result<Vec<(&str, &str)>, LayerError> {
    let mut labels = Vec::new();
    while !stored.is_empty() {
        let name = take_text(&mut stored);
        let value = take_text(&mut stored);
        labels.push(name.zip(value).ok_or_else(|| malformed("a label"))?);
    }
    Ok(labels)
}

fn take_text<'a>(stored: &mut &'a [u8]) -> Option<&'a str> {
    let length = usize::try_from(decode_varint(stored).ok()?).ok()?;
    str::from_utf8(stored.split_off(..length)?).ok()
}

/// The tag of all series that have this label.
pub fn label_tag(name: &str, value: &str) -> u64 {
    let mut stored = Vec::new();
    push(&mut stored, name.as_bytes(), value.as_bytes());
    xxh3_64_with_seed(&stored, 0)
}

/// The tag of the series that has exactly these labels.
pub fn series_tag(stored: &[u8]) -> u64 {
    xxh3_64_with_seed(stored, 1)
}

pub fn all_tags(stored: &[u8]) -> Result<Vec<u64>, LayerError> {
    let mut tags = vec![series_tag(stored)];
    for (name, value) in read(stored)? {
        tags.push(label_tag(name, value));
    }
    Ok(tags)
}
