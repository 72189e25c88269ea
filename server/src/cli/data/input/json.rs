//! Where a JSON object ends in a text, and where the field is that names it; or the first place that is no JSON, and why.
//!
//! A parser of values does neither: it rounds long numbers, and it knows a place but no cause. What is taken here is what
//! `serde_json` takes, which a test compares. The text need not be UTF-8: that is for the caller to check.

use std::ops::Range;

use super::diagnosis::{self, Cause, Wanted};

/// How deep arrays and objects may be within each other, as `serde_json` has it.
pub(in crate::cli::data) const MAX_DEPTH: usize = 127;
/// So much of the text is needed to name a cause.
const LOOK_BYTES: usize = 64;

/// An object at the beginning of a text.
#[derive(Debug, PartialEq, Eq)]
pub(in crate::cli::data) struct Object {
    /// The byte after it.
    pub end: usize,
    /// The value of the field that was asked for; of the last one, if there are more.
    pub field: Option<Range<usize>>,
}

/// Why there is none.
#[derive(Debug)]
pub(in crate::cli::data) enum Stop {
    /// The text ends before the object does.
    Short,
    /// What follows `at` is no JSON.
    Bad { at: usize, cause: Cause },
}

/// Reads the object that `text` begins with. `whole`: nothing comes after this text.
pub(in crate::cli::data) fn object(text: &[u8], field: &str, whole: bool) -> Result<Object, Stop> {
    let mut walk = Walk { text, at: 0, depth: 0, field, whole, found: None };
    if walk.byte()? != b'{' {
        return Err(walk.unexpected(Wanted::Document));
    }
    walk.object()?;
    Ok(Object { end: walk.at, field: walk.found })
}

/// The same object on one line: without what is blank between its parts.
pub(in crate::cli::data) fn on_one_line(text: &[u8]) -> Vec<u8> {
    let mut line = Vec::with_capacity(text.len());
    let (mut quoted, mut escaped) = (false, false);
    for byte in text {
        if quoted || !byte.is_ascii_whitespace() {
            line.push(*byte);
        }
        quoted ^= *byte == b'"' && !escaped;
        escaped = quoted && *byte == b'\\' && !escaped;
    }
    line
}

struct Walk<'a> {
    text: &'a [u8],
    at: usize,
    depth: usize,
    field: &'a str,
    whole: bool,
    found: Option<Range<usize>>,
}

impl Walk<'_> {
    /// The next byte that is not blank; it is not taken.
    fn next(&mut self) -> Result<u8, Stop> {
        while let Some(byte) = self.text.get(self.at) {
            if !matches!(byte, b' ' | b'\t' | b'\n' | b'\r') {
                return Ok(*byte);
            }
            self.at += 1;
        }
        Err(Stop::Short)
    }

    fn byte(&self) -> Result<u8, Stop> {
        self.text.get(self.at).copied().ok_or(Stop::Short)
    }

    fn bad(&self, at: usize, what: impl Into<String>, next: impl Into<String>) -> Stop {
        Stop::Bad { at, cause: Cause { what: what.into(), next: next.into() } }
    }

    /// What is at this place does not belong there.
    fn unexpected(&self, wanted: Wanted) -> Stop {
        let rest = &self.text[self.at..];
        if rest.len() < LOOK_BYTES && !self.whole {
            return Stop::Short;
        }
        Stop::Bad { at: self.at, cause: diagnosis::unexpected(&rest[..rest.len().min(LOOK_BYTES)], wanted) }
    }

    /// Something is missing after the part that ended at `after`; unless what is there instead says more.
    fn missing(&self, after: usize, what: &str) -> Stop {
        match self.unexpected(Wanted::Mark) {
            Stop::Bad { cause, .. } if cause.what.is_empty() => {
                if self.text[after - 1] == b'"' && self.text[self.at].is_ascii_alphabetic() {
                    let what = format!("a text ends before `{}`", char::from(self.text[self.at]));
                    return self.bad(after, what, "write a quote within a text as \\\"; or the missing comma");
                }
                let begin = after.saturating_sub(24);
                let before = String::from_utf8_lossy(&self.text[begin..after]).replace('\u{fffd}', "");
                self.bad(after, format!("{what} is missing after `{}`", before.trim()), format!("write the {what}"))
            }
            other => other,
        }
    }

    fn enter(&mut self) -> Result<(), Stop> {
        self.depth += 1;
        self.at += 1;
        if self.depth > MAX_DEPTH {
            let what = format!("more than {MAX_DEPTH} objects and arrays are within each other");
            return Err(self.bad(self.at - 1, what, "store the inner part as a document of its own"));
        }
        Ok(())
    }

    fn leave(&mut self) {
        self.depth -= 1;
        self.at += 1;
    }

    fn object(&mut self) -> Result<(), Stop> {
        self.enter()?;
        if self.next()? == b'}' {
            self.leave();
            return Ok(());
        }
        loop {
            if self.next()? != b'"' {
                return Err(self.unexpected(Wanted::Name));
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
            if self.ends(b'}')? {
                return Ok(());
            }
        }
    }

    fn array(&mut self) -> Result<(), Stop> {
        self.enter()?;
        if self.next()? == b']' {
            self.leave();
            return Ok(());
        }
        loop {
            self.value()?;
            if self.ends(b']')? {
                return Ok(());
            }
        }
    }

    /// After a part: whether the object or array ends, or another part follows a comma.
    fn ends(&mut self, close: u8) -> Result<bool, Stop> {
        let after = self.at;
        match self.next()? {
            b',' => {
                let comma = self.at;
                self.at += 1;
                if self.next()? == close {
                    let what = format!("a comma before `{}`", char::from(close));
                    return Err(self.bad(comma, what, "remove the comma"));
                }
                Ok(false)
            }
            byte if byte == close => {
                self.leave();
                Ok(true)
            }
            _ => Err(self.missing(after, &format!("`,` or `{}`", char::from(close)))),
        }
    }

    fn value(&mut self) -> Result<(), Stop> {
        let word = match self.next()? {
            b'{' => return self.object(),
            b'[' => return self.array(),
            b'"' => return self.string().map(|_| ()),
            b'-' | b'0'..=b'9' => return self.number(),
            b't' => "true",
            b'f' => "false",
            b'n' => "null",
            _ => return Err(self.unexpected(Wanted::Value)),
        };
        let rest = &self.text[self.at..];
        if rest.starts_with(word.as_bytes()) {
            self.at += word.len();
            return Ok(());
        }
        if word.as_bytes().starts_with(rest) {
            return Err(Stop::Short);
        }
        Err(self.unexpected(Wanted::Value))
    }

    /// Passes a text in quotes; where it is, the quotes included.
    fn string(&mut self) -> Result<Range<usize>, Stop> {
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
                    let what = "a text does not end on its line: a `\"` is missing, or it has a line break";
                    return Err(self.bad(self.at, what, "write the `\"`, or the line break as \\n"));
                }
                b'\t' => return Err(self.bad(self.at, "a tab within a text", "write it as \\t")),
                0 => return Err(self.unexpected(Wanted::Value)),
                byte if byte < 0x20 => {
                    let what = format!("the control character {byte:02x} within a text");
                    return Err(self.bad(self.at, what, format!("write it as \\u{byte:04x}, or remove it")));
                }
                _ => self.at += 1,
            }
        }
    }

    fn escape(&mut self) -> Result<(), Stop> {
        let begin = self.at;
        self.at += 1;
        let kind = self.byte()?;
        self.at += 1;
        match kind {
            b'"' | b'\\' | b'/' | b'b' | b'f' | b'n' | b'r' | b't' => Ok(()),
            b'u' => {
                for _ in 0..4 {
                    if !self.byte()?.is_ascii_hexdigit() {
                        return Err(self.bad(begin, "`\\u` without four hex digits", "write a backslash as \\\\"));
                    }
                    self.at += 1;
                }
                Ok(())
            }
            _ => {
                let what = match kind.is_ascii_graphic() {
                    true => format!("`\\{}` within a text has no meaning in JSON", char::from(kind)),
                    false => "a backslash without a meaning within a text".to_owned(),
                };
                Err(self.bad(begin, what, "write a backslash as \\\\"))
            }
        }
    }

    fn digits(&mut self) -> Result<usize, Stop> {
        let begin = self.at;
        while self.byte()?.is_ascii_digit() {
            self.at += 1;
        }
        Ok(self.at - begin)
    }

    fn number(&mut self) -> Result<(), Stop> {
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
        if good && !matches!(self.byte()?, b'.' | b'_' | b'a'..=b'z' | b'A'..=b'Z' | b'0'..=b'9' | b'-' | b':') {
            return Ok(());
        }
        self.at = begin;
        Err(self.unexpected(Wanted::Value))
    }

    fn is_field(&self, name: Range<usize>) -> bool {
        let quoted = &self.text[name];
        let plain = &quoted[1..quoted.len() - 1];
        match plain.contains(&b'\\') {
            false => plain == self.field.as_bytes(),
            true => serde_json::from_slice::<String>(quoted).is_ok_and(|name| name == self.field),
        }
    }
}

#[cfg(test)]
mod tests {
    use rand::rngs::SmallRng;
    use rand::{Rng, SeedableRng};
    use serde::de::IgnoredAny;

    use super::*;

    fn cause(text: &str) -> (usize, String) {
        match object(text.as_bytes(), "id", true) {
            Err(Stop::Bad { at, cause }) => (at, cause.what),
            other => panic!("{text}: {other:?}"),
        }
    }

    #[test]
    fn the_field_is_found_where_it_is_and_nowhere_else() {
        let cases = [
            (r#"{"id":1}"#, Some("1")),
            (r#"{"a":{"id":2},"id" : "x" }, more"#, Some(r#""x""#)),
            (r#"{"a":[{"id":2}],"ID":3}"#, None),
            (r#"{"i\u0064":184467440737095516160000000000}"#, Some("184467440737095516160000000000")),
            (r#"{"id":1,"id":2.50}"#, Some("2.50")),
            ("{}", None),
        ];
        for (text, field) in cases {
            let found = object(text.as_bytes(), "id", true).expect(text);
            assert_eq!(found.field.map(|at| &text[at]), field, "{text}");
        }
    }

    #[test]
    fn a_text_that_ends_early_is_short_at_every_place() {
        let text = r#"{"id":"a\"é","n":[-1.5e+3,true,null,{}],"o":{"x":false}}"#;
        for end in 0..text.len() {
            assert!(
                matches!(object(&text.as_bytes()[..end], "id", false), Err(Stop::Short)),
                "{}",
                &text[..end.min(9)]
            );
        }
        assert_eq!(object(text.as_bytes(), "id", false).unwrap().end, text.len());
    }

    #[test]
    fn deep_nesting_is_refused_at_once() {
        let deep = |levels: usize| format!("{{\"a\":{}1{}}}", "[".repeat(levels - 1), "]".repeat(levels - 1));
        assert!(object(deep(MAX_DEPTH).as_bytes(), "id", true).is_ok());
        assert!(serde_json::from_str::<serde_json::Value>(&deep(MAX_DEPTH)).is_ok());
        assert!(cause(&deep(MAX_DEPTH + 1)).1.contains("within each other"));
        assert!(cause(&format!("{{\"a\":{}", "[".repeat(1_000_000))).1.contains("within each other"));
    }

    #[test]
    fn one_line_has_the_same_content() {
        let text = "{\r\n  \"a b\" : \"x \\\\\",\n\t\"c\\\"  d\": [ 1.50 , {} ]\n}";
        assert_eq!(on_one_line(text.as_bytes()), br#"{"a b":"x \\","c\"  d":[1.50,{}]}"#);
    }

    /// Any change of some bytes of a document is taken here exactly if `serde_json` takes it.
    #[test]
    fn what_serde_json_takes_is_taken() {
        let sample = r#"{"id":"a\n\u00e9","n":[-1.5e+3,0,10,true,false,null,{},[]],"o":{"x":"/"}}"#.as_bytes();
        let bytes = b"{}[],:\"\\ 01.-+eEtfnu\n\t'/#aN";
        let mut rng = SmallRng::seed_from_u64(7);
        let mut taken = 0;
        for _ in 0..60_000 {
            let mut text = sample.to_vec();
            for _ in 0..rng.random_range(1..3) {
                let (at, byte) = (rng.random_range(1..text.len()), bytes[rng.random_range(0..bytes.len())]);
                match rng.random_range(0..3) {
                    0 => text[at] = byte,
                    1 => text.insert(at, byte),
                    _ => drop(text.remove(at)),
                }
            }
            let mut stream = serde_json::Deserializer::from_slice(&text).into_iter::<IgnoredAny>();
            let theirs = stream.next().is_some_and(|first| first.is_ok()).then(|| stream.byte_offset());
            let ours = object(&text, "id", true).ok().map(|object| object.end);
            assert_eq!(ours, theirs, "{}", String::from_utf8_lossy(&text));
            taken += usize::from(ours.is_some());
        }
        assert!(taken > 5_000, "{taken}");
    }
}
