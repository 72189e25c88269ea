//! Scans a JSON object for its end and its key field, or diagnoses its first syntax error.
//!
//! `serde_json` is not suitable here: it rounds long numbers, and reports where an error is but not
//! its likely cause. A test checks that both accept the same input. The caller must check that the
//! text is UTF-8.

use std::ops::Range;

use super::diagnosis::{self, Diagnosis, Expected};

/// The nesting limit, as in `serde_json`.
pub const MAX_DEPTH: usize = 127;
/// How much text after an error the diagnosis needs.
const DIAGNOSIS_BYTES: usize = 64;

/// The result of scanning an object.
#[derive(Debug, PartialEq, Eq)]
pub struct Object {
    /// The offset after the closing brace.
    pub end: usize,
    /// The value of the requested field. If the field is repeated, the last one counts.
    pub field: Option<Range<usize>>,
}

/// Why scanning failed.
#[derive(Debug)]
pub enum ScanError {
    /// The text ends before the object does.
    Incomplete,
    /// There is a syntax error at `at`.
    Bad { at: usize, cause: Diagnosis },
}

/// Scans the object at the start of `text`. `whole` means that no more input follows.
pub fn object(text: &[u8], field: &str, whole: bool) -> Result<Object, ScanError> {
    let mut scanner = Scanner {
        text,
        at: 0,
        depth: 0,
        field,
        whole,
        found: None,
    };
    if scanner.byte()? != b'{' {
        return Err(scanner.unexpected(Expected::Document));
    }
    scanner.value()?;
    Ok(Object {
        end: scanner.at,
        field: scanner.found,
    })
}

/// Removes the whitespace between the tokens of a multi-line object. Returns a one-line object
/// unchanged.
pub fn on_one_line(mut text: Vec<u8>) -> Vec<u8> {
    if memchr::memchr2(b'\n', b'\r', &text).is_some() {
        let mut quoted = false;
        let mut escaped = false;
        text.retain(|byte| {
            quoted ^= *byte == b'"' && !escaped;
            escaped = quoted && *byte == b'\\' && !escaped;
            quoted || !byte.is_ascii_whitespace()
        });
        text.shrink_to_fit();
    }
    text
}

struct Scanner<'a> {
    text: &'a [u8],
    at: usize,
    depth: usize,
    field: &'a str,
    whole: bool,
    found: Option<Range<usize>>,
}

impl Scanner<'_> {
    /// Skips whitespace, and returns the next byte without consuming it.
    fn next(&mut self) -> Result<u8, ScanError> {
        while matches!(self.byte()?, b' ' | b'\t' | b'\n' | b'\r') {
            self.at += 1;
        }
        self.byte()
    }

    fn byte(&self) -> Result<u8, ScanError> {
        self.text.get(self.at).copied().ok_or(ScanError::Incomplete)
    }

    fn bad(&self, at: usize, what: impl Into<String>, next: impl Into<String>) -> ScanError {
        ScanError::Bad {
            at,
            cause: Diagnosis::new(what, next),
        }
    }

    /// Diagnoses the token at the current offset.
    fn unexpected(&self, wanted: Expected) -> ScanError {
        let rest = &self.text[self.at..];
        if rest.len() < DIAGNOSIS_BYTES && !self.whole {
            return ScanError::Incomplete;
        }
        ScanError::Bad {
            at: self.at,
            cause: diagnosis::unexpected(&rest[..rest.len().min(DIAGNOSIS_BYTES)], wanted),
        }
    }

    /// Reports that `what` is missing at offset `after`, unless the next token is a recognised
    /// mistake.
    fn missing(&self, after: usize, what: &str) -> ScanError {
        match self.unexpected(Expected::Punctuation) {
            ScanError::Bad { cause, .. } if cause.what.is_empty() => {
                if self.text[after - 1] == b'"' && self.text[self.at].is_ascii_alphabetic() {
                    let what = format!("a string ends before `{}`", char::from(self.text[self.at]));
                    return self.bad(
                        after,
                        what,
                        "write a quote within a string as \\\", or add the missing comma",
                    );
                }
                let begin = after.saturating_sub(24);
                let before =
                    String::from_utf8_lossy(&self.text[begin..after]).replace('\u{fffd}', "");
                self.bad(
                    after,
                    format!("{what} is missing after `{}`", before.trim()),
                    format!("add the {what}"),
                )
            }
            other => other,
        }
    }

    /// Scans the comma-separated elements of an object or array, from its opening bracket to
    /// `close`.
    fn elements(
        &mut self,
        close: u8,
        element: impl Fn(&mut Self) -> Result<(), ScanError>,
    ) -> Result<(), ScanError> {
        if self.depth == MAX_DEPTH {
            let what = format!("objects and arrays are nested more than {MAX_DEPTH} levels deep");
            return Err(self.bad(self.at, what, "store the inner part as a separate document"));
        }
        self.depth += 1;
        self.at += 1;
        while self.next()? != close {
            element(self)?;
            let after = self.at;
            match self.next()? {
                b',' => {}
                byte if byte == close => break,
                _ => return Err(self.missing(after, &format!("`,` or `{}`", char::from(close)))),
            }
            let comma = self.at;
            self.at += 1;
            if self.next()? == close {
                return Err(self.bad(
                    comma,
                    format!("a comma before `{}`", char::from(close)),
                    "remove the comma",
                ));
            }
        }
        self.depth -= 1;
        self.at += 1;
        Ok(())
    }

    /// Scans `"name": value`.
    fn member(&mut self) -> Result<(), ScanError> {
        if self.byte()? != b'"' {
            return Err(self.unexpected(Expected::Name));
        }
        let name = self.string()?;
        if self.next()? != b':' {
            return Err(self.missing(name.end, "`:`"));
        }
        self.at += 1;
        self.next()?;
        let begin = self.at;
        self.value()?;
        if self.depth == 1 && self.is_field(name) {
            self.found = Some(begin..self.at);
        }
        Ok(())
    }

    fn value(&mut self) -> Result<(), ScanError> {
        let word = match self.next()? {
            b'{' => return self.elements(b'}', Self::member),
            b'[' => return self.elements(b']', Self::value),
            b'"' => return self.string().map(|_| ()),
            b'-' | b'0'..=b'9' => return self.number(),
            b't' => "true",
            b'f' => "false",
            b'n' => "null",
            _ => return Err(self.unexpected(Expected::Value)),
        };
        let rest = &self.text[self.at..];
        if rest.starts_with(word.as_bytes()) {
            self.at += word.len();
            return Ok(());
        }
        if word.as_bytes().starts_with(rest) {
            return Err(ScanError::Incomplete);
        }
        Err(self.unexpected(Expected::Value))
    }

    /// Scans a string, and returns its location including the quotes.
    fn string(&mut self) -> Result<Range<usize>, ScanError> {
        let begin = self.at;
        self.at += 1;
        loop {
            match self.byte()? {
                b'"' => {
                    self.at += 1;
                    return Ok(begin..self.at);
                }
                b'\\' => self.escape()?,
                b'\n' | b'\r' => {
                    let what = "a string does not end on its line: a `\"` is missing, or it has \
                                a line break";
                    return Err(self.bad(
                        self.at,
                        what,
                        "write the `\"`, or the line break as \\n",
                    ));
                }
                b'\t' => return Err(self.bad(self.at, "a tab within a string", "write it as \\t")),
                0 => return Err(self.unexpected(Expected::Value)),
                byte if byte < 0x20 => {
                    let what = format!("the control character {byte:02x} within a string");
                    return Err(self.bad(
                        self.at,
                        what,
                        format!("write it as \\u{byte:04x}, or remove it"),
                    ));
                }
                _ => self.at += 1,
            }
        }
    }

    fn escape(&mut self) -> Result<(), ScanError> {
        let begin = self.at;
        self.at += 1;
        let kind = self.byte()?;
        self.at += 1;
        match kind {
            b'"' | b'\\' | b'/' | b'b' | b'f' | b'n' | b'r' | b't' => Ok(()),
            b'u' => {
                for _ in 0..4 {
                    if !self.byte()?.is_ascii_hexdigit() {
                        return Err(self.bad(
                            begin,
                            "`\\u` without four hex digits",
                            "write a backslash as \\\\",
                        ));
                    }
                    self.at += 1;
                }
                Ok(())
            }
            _ => {
                let what = if kind.is_ascii_graphic() {
                    format!(
                        "`\\{}` within a string has no meaning in JSON",
                        char::from(kind)
                    )
                } else {
                    "an invalid backslash escape within a string".to_owned()
                };
                Err(self.bad(begin, what, "write a backslash as \\\\"))
            }
        }
    }

    fn digits(&mut self) -> Result<usize, ScanError> {
        let begin = self.at;
        while self.byte()?.is_ascii_digit() {
            self.at += 1;
        }
        Ok(self.at - begin)
    }

    fn number(&mut self) -> Result<(), ScanError> {
        let begin = self.at;
        self.at += usize::from(self.byte()? == b'-');
        let first = self.byte()?;
        let whole = self.digits()?;
        let mut good = whole == 1 || (whole > 1 && first != b'0');
        if good && self.byte()? == b'.' {
            self.at += 1;
            good = self.digits()? > 0;
        }
        if good && matches!(self.byte()?, b'e' | b'E') {
            self.at += 1;
            self.at += usize::from(matches!(self.byte()?, b'+' | b'-'));
            good = self.digits()? > 0;
        }
        let continues =
            |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'.' | b'_' | b'-' | b':');
        if good && !continues(self.byte()?) {
            return Ok(());
        }
        self.at = begin;
        Err(self.unexpected(Expected::Value))
    }

    fn is_field(&self, name: Range<usize>) -> bool {
        let quoted = &self.text[name];
        let plain = &quoted[1..quoted.len() - 1];
        if !plain.contains(&b'\\') {
            return plain == self.field.as_bytes();
        }
        serde_json::from_slice::<String>(quoted).is_ok_and(|name| name == self.field)
    }
}

#[cfg(test)]
mod tests {
    use rand::rngs::SmallRng;
    use rand::{RngExt, SeedableRng};
    use serde::de::IgnoredAny;

    use super::*;

    fn cause(text: &str) -> (usize, String) {
        match object(text.as_bytes(), "id", true) {
            Err(ScanError::Bad { at, cause }) => (at, cause.what),
            other => panic!("{text}: {other:?}"),
        }
    }

    #[test]
    fn only_a_top_level_field_is_found() {
        let cases = [
            (r#"{"id":1}"#, Some("1")),
            (r#"{"a":{"id":2},"id" : "x" }, more"#, Some(r#""x""#)),
            (r#"{"a":[{"id":2}],"ID":3}"#, None),
            (
                r#"{"i\u0064":184467440737095516160000000000}"#,
                Some("184467440737095516160000000000"),
            ),
            (r#"{"id":1,"id":2.50}"#, Some("2.50")),
            ("{}", None),
        ];
        for (text, field) in cases {
            let found = object(text.as_bytes(), "id", true).expect(text);
            assert_eq!(found.field.map(|at| &text[at]), field, "{text}");
        }
    }

    #[test]
    fn every_prefix_of_an_object_is_incomplete() {
        let text = r#"{"id":"a\"é","n":[-1.5e+3,true,null,{}],"o":{"x":false}}"#;
        for end in 0..text.len() {
            assert!(
                matches!(
                    object(&text.as_bytes()[..end], "id", false),
                    Err(ScanError::Incomplete)
                ),
                "{}",
                &text[..end.min(9)]
            );
        }
        assert_eq!(
            object(text.as_bytes(), "id", false).unwrap().end,
            text.len()
        );
    }

    #[test]
    fn deep_nesting_is_refused_at_once() {
        let deep = |levels: usize| {
            format!(
                "{{\"a\":{}1{}}}",
                "[".repeat(levels - 1),
                "]".repeat(levels - 1)
            )
        };
        assert!(object(deep(MAX_DEPTH).as_bytes(), "id", true).is_ok());
        assert!(serde_json::from_str::<serde_json::Value>(&deep(MAX_DEPTH)).is_ok());
        assert!(cause(&deep(MAX_DEPTH + 1)).1.contains("levels deep"));
        assert!(
            cause(&format!("{{\"a\":{}", "[".repeat(1_000_000)))
                .1
                .contains("levels deep")
        );
    }

    #[test]
    fn one_line_has_the_same_content() {
        let text = "{\r\n  \"a b\" : \"x \\\\\",\n\t\"c\\\"  d\": [ 1.50 , {} ]\n}";
        assert_eq!(
            on_one_line(text.into()),
            br#"{"a b":"x \\","c\"  d":[1.50,{}]}"#
        );
    }

    /// Mutates a document at random, and compares the result with `serde_json`.
    #[test]
    fn the_scanner_accepts_the_same_input_as_serde_json() {
        let sample = r#"{"id":"a\n\u00e9","n":[-1.5e+3,0,10,true,false,null,{},[]],"o":{"x":"/"}}"#
            .as_bytes();
        let bytes = b"{}[],:\"\\ 01.-+eEtfnu\n\t'/#aN";
        let mut rng = SmallRng::seed_from_u64(7);
        let mut taken = 0;
        for _ in 0..60_000 {
            let mut text = sample.to_vec();
            for _ in 0..rng.random_range(1..3) {
                let at = rng.random_range(1..text.len());
                let byte = bytes[rng.random_range(0..bytes.len())];
                match rng.random_range(0..3) {
                    0 => text[at] = byte,
                    1 => text.insert(at, byte),
                    _ => drop(text.remove(at)),
                }
            }
            let mut stream = serde_json::Deserializer::from_slice(&text).into_iter::<IgnoredAny>();
            let theirs = stream
                .next()
                .is_some_and(|first| first.is_ok())
                .then(|| stream.byte_offset());
            let ours = object(&text, "id", true).ok().map(|object| object.end);
            assert_eq!(ours, theirs, "{}", String::from_utf8_lossy(&text));
            taken += usize::from(ours.is_some());
        }
        assert!(taken > 5_000, "{taken}");
    }
}
