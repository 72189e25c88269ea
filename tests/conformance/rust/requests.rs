//! The lines that the driver reads.

use std::io::stdin;
use std::ops::Bound::{Excluded, Included, Unbounded};
use std::str::FromStr;
use std::time::Duration;

use calamus_client::KeyRange;
use serde_json::Value;

/// A call, an operation or a guard. A malformed field is a defect of the scenario, and panics.
pub struct Request(Value);

/// Waits for the next call. Returns `None` at the end of the input.
pub fn read() -> Option<Request> {
    let line = stdin().lines().next()?.expect("the input is text");
    Some(Request(
        serde_json::from_str(&line).expect("a line is JSON"),
    ))
}

impl Request {
    pub fn text(&self, field: &str) -> &str {
        let text = self.0[field].as_str();
        text.unwrap_or_else(|| panic!("{} needs the string `{field}`", self.0))
    }

    pub fn texts(&self, field: &str) -> impl Iterator<Item = &str> {
        self.list(field)
            .map(|item| item.as_str().expect("a list of strings"))
    }

    pub fn requests(&self, field: &str) -> impl Iterator<Item = Request> {
        self.list(field).cloned().map(Request)
    }

    pub fn optional_text(&self, field: &str) -> Option<&str> {
        self.0[field].as_str()
    }

    /// A field of any shape. It is null if it is absent.
    pub fn field(&self, field: &str) -> &Value {
        &self.0[field]
    }

    pub fn bytes(&self, field: &str) -> Vec<u8> {
        from_latin1(self.text(field))
    }

    pub fn decimal<T: FromStr>(&self, field: &str) -> T {
        let parsed = self.text(field).parse();
        parsed.unwrap_or_else(|_| panic!("{} needs the integer `{field}`", self.0))
    }

    pub fn number(&self, field: &str) -> Option<u64> {
        self.0[field].as_u64()
    }

    pub fn duration(&self, field: &str) -> Option<Duration> {
        self.number(field).map(Duration::from_millis)
    }

    pub fn flag(&self, field: &str) -> bool {
        self.0[field] == true
    }

    pub fn tree(&self) -> &str {
        self.text("tree")
    }

    pub fn collection(&self) -> &str {
        self.text("collection")
    }

    pub fn key(&self) -> Vec<u8> {
        self.bytes("key")
    }

    pub fn value(&self) -> Vec<u8> {
        self.bytes("value")
    }

    pub fn ttl(&self) -> Duration {
        self.duration("ttl_ms").expect("the call has `ttl_ms`")
    }

    pub fn range(&self) -> KeyRange {
        let bound = |field: &str| self.0[field].as_str().map(from_latin1);
        if let Some(prefix) = bound("prefix") {
            return KeyRange::prefix(prefix);
        }
        let start = bound("start").map_or(Unbounded, Included);
        let end = bound("end").map_or(Unbounded, Excluded);
        (start, end).into()
    }

    pub fn list(&self, field: &str) -> impl Iterator<Item = &Value> {
        self.0[field].as_array().into_iter().flatten()
    }
}

pub fn from_latin1(text: &str) -> Vec<u8> {
    let to_byte = |character: char| u8::try_from(character).expect("bytes are Latin-1");
    text.chars().map(to_byte).collect()
}
