//! Splits a text into documents. It accepts JSON lines, multi-line or concatenated objects, and
//! arrays of objects.

use std::ops::Range;

use super::diagnosis::{self, Diagnosis, Expected, Finding};
use super::json::{self, ScanError};
use super::{Buffer, InputError, InputSource, TextOffset, formats};

/// How much of the input is examined to recognise another format.
const BEGINNING_BYTES: usize = 4096;
pub(super) const BOM: &[u8] = b"\xef\xbb\xbf";
/// Ctrl+Z, with which DOS and the `copy` command of Windows end a text file.
pub(super) const END_OF_FILE: u8 = 0x1a;

/// A document as it appears in the input.
#[derive(Debug, PartialEq, Eq)]
pub struct RawDocument {
    /// Its first line, counted from 1.
    pub line: u64,
    /// From `{` to `}`.
    pub text: Vec<u8>,
    /// The location of the key field's value in `text`.
    pub field: Option<Range<usize>>,
}

/// The tokens that may come next.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ArrayState {
    /// A document or an array.
    Outside,
    /// The first element of an array, or its end.
    ArrayBegins,
    /// A comma or the end of the array.
    AfterElement,
    /// Another element.
    AfterComma,
}

/// A streaming reader of documents. It never holds the whole input in memory.
pub struct Documents {
    text: Buffer,
    source: InputSource,
    /// The size limit of a document.
    max_bytes: usize,
    state: ArrayState,
    /// The line of the last document, comma or bracket.
    pub last_line: u64,
    /// Whether the input has had only whitespace so far.
    pub is_empty: bool,
    has_document: bool,
}

impl Documents {
    /// Reads from the current place of `text`.
    pub fn new(text: Buffer, source: InputSource, max_bytes: usize) -> Documents {
        let place = text.place();
        Documents {
            text,
            source,
            max_bytes,
            state: if place.in_array {
                ArrayState::AfterElement
            } else {
                ArrayState::Outside
            },
            last_line: place.lines + 1,
            is_empty: place.offset == 0,
            has_document: place.offset > 0,
        }
    }

    /// The point after the last document, and after its line break if one follows.
    pub fn place(&self) -> TextOffset {
        TextOffset {
            in_array: self.state != ArrayState::Outside,
            ..self.text.place()
        }
    }

    /// Whether the input is an idle pipe, and no further line is buffered.
    pub fn is_idle(&mut self) -> bool {
        self.text.is_idle()
    }

    /// The error for a well-formed document that cannot be loaded.
    pub fn invalid(&self, line: u64, mut cause: Diagnosis) -> InputError {
        // The suggested filter applies to one document, so map it over the array.
        if self.place().in_array {
            cause.next = cause.next.replace("jq -c '", "jq -c '.[] | ");
        }
        let next = self.source.advice(&cause);
        InputError::Line {
            line,
            what: cause.what,
            next,
        }
    }

    /// A shortcut for a caller that parses documents itself, so that each is scanned only once. If
    /// a whole line is buffered and `parse` accepts it as one object, returns its number and the
    /// result. Otherwise use [`Documents::next`].
    pub fn next_line<T>(&mut self, parse: impl FnOnce(&[u8]) -> Option<T>) -> Option<(u64, T)> {
        let rest = self.text.rest();
        if self.state != ArrayState::Outside || !self.has_document || !rest.starts_with(b"{") {
            return None;
        }
        let length = memchr::memchr2(b'\n', b'\r', rest).filter(|end| rest[*end] == b'\n')?;
        let parsed = parse(&rest[..length])?;
        self.last_line = self.text.line_at(0);
        self.text.consume(length + 1);
        Some((self.last_line, parsed))
    }

    /// Returns the next document with `field` located in it, or `None` at the end.
    ///
    /// # Errors
    /// If the input is invalid or unreadable. The caller must then stop.
    pub fn next(&mut self, field: &str) -> Result<Option<RawDocument>, InputError> {
        loop {
            if self.text.rest().is_empty() && !self.text.read_more()? {
                return self.end();
            }
            let byte = self.text.rest()[0];
            match (byte, self.state) {
                // The record separator of `jq --seq` counts as whitespace.
                (b' ' | b'\t' | b'\n' | b'\r' | 0x1e, _) => {
                    self.text.consume(1);
                    continue;
                }
                // Concatenated files may each start with a byte-order mark.
                (0xef, _) if self.text.peek(BOM.len())? == BOM => {
                    self.text.consume(BOM.len());
                    continue;
                }
                (0 | END_OF_FILE, ArrayState::Outside) => {
                    self.skip_padding()?;
                    continue;
                }
                (b'{', ArrayState::Outside | ArrayState::ArrayBegins | ArrayState::AfterComma) => {
                    return self.document(field).map(Some);
                }
                (b'[', ArrayState::Outside) if self.has_document || !self.is_other_format()? => {
                    self.state = ArrayState::ArrayBegins
                }
                (b']', ArrayState::ArrayBegins | ArrayState::AfterElement) => {
                    self.state = ArrayState::Outside
                }
                (b',', ArrayState::AfterElement) => self.state = ArrayState::AfterComma,
                _ => {
                    self.is_empty = false;
                    return Err(self.unexpected()?);
                }
            }
            self.is_empty = false;
            self.last_line = self.text.line_at(0);
            self.text.consume(1);
        }
    }

    fn document(&mut self, field: &str) -> Result<RawDocument, InputError> {
        self.is_empty = false;
        let object = loop {
            let text = self.text.rest();
            match json::object(text, field, self.text.has_ended()) {
                Ok(object) => break object,
                Err(ScanError::Bad { at, cause }) => return Err(self.bad(at, cause)),
                Err(ScanError::Incomplete)
                    if text.len() > self.max_bytes || self.text.has_ended() =>
                {
                    return Err(self.unterminated());
                }
                Err(ScanError::Incomplete) => {
                    self.text.read_towards(self.max_bytes)?;
                }
            }
        };
        if object.end > self.max_bytes {
            return Err(self.unterminated());
        }
        let text = self.text.rest()[..object.end].to_vec();
        if let Err(error) = std::str::from_utf8(&text) {
            return Err(self.not_utf8(error.valid_up_to()));
        }
        let line = self.text.line_at(0);
        self.text.consume(object.end);
        self.last_line = self.text.line_at(0);
        self.has_document = true;
        if self.state != ArrayState::Outside {
            self.state = ArrayState::AfterElement;
        }

        // Consume the line break too, if it is already buffered.
        let rest = self.text.rest();
        let blanks = rest
            .iter()
            .take_while(|byte| matches!(byte, b' ' | b'\t' | b'\r'))
            .count();
        if rest.get(blanks) == Some(&b'\n') {
            self.text.consume(blanks + 1);
        }
        Ok(RawDocument {
            line,
            text,
            field: object.field,
        })
    }

    /// Skips trailing Ctrl+Z and NUL bytes. Some programs and file systems pad the last block with
    /// NULs.
    fn skip_padding(&mut self) -> Result<(), InputError> {
        loop {
            let rest = self.text.rest();
            let count = rest
                .iter()
                .take_while(|byte| matches!(**byte, 0 | END_OF_FILE) || byte.is_ascii_whitespace())
                .count();
            if count < rest.len() {
                return Err(self.unexpected()?);
            }
            self.text.consume(count);
            if !self.text.read_more()? {
                return Ok(());
            }
        }
    }

    fn end(&mut self) -> Result<Option<RawDocument>, InputError> {
        if self.state == ArrayState::Outside {
            return Ok(None);
        }
        let what =
            "the file ends within an array: its end was cut off, or a `]` is missing".to_owned();
        let next = "write or copy the file again, or add the `]`".to_owned();
        Err(InputError::Line {
            line: self.last_line,
            what,
            next,
        })
    }

    /// Whether the input has a recognised format other than JSON.
    fn is_other_format(&mut self) -> Result<bool, InputError> {
        Ok(formats::text(self.text.peek(BEGINNING_BYTES)?).is_some())
    }

    /// Diagnoses unexpected text between documents.
    fn unexpected(&mut self) -> Result<InputError, InputError> {
        let has_document = self.has_document;
        let state = self.state;
        let beginning = self.text.peek(BEGINNING_BYTES)?.to_vec();
        if !has_document && state == ArrayState::Outside {
            let format = formats::binary(&beginning).or_else(|| formats::text(&beginning));
            let format = format.or_else(|| formats::unknown_binary(&beginning));
            if let Some(format) = format {
                let (make, finding) = if format.next.contains("FILE") {
                    ("make JSON lines of it: ", Finding::Convertible)
                } else {
                    ("", format.finding)
                };
                let what = format!("this is not JSON but {}", format.what);
                let next = format!("{make}{}", format.next);
                return Ok(self.bad_at(0, Diagnosis::new(what, next).found(finding)));
            }
        }
        if beginning.starts_with(b"\x1f\x8b") {
            let next = "decompress the parts while joining them: zcat -f PART1 PART2".to_owned();
            return Ok(self.bad_at(
                0,
                Diagnosis::new("data compressed by gzip after other text", next),
            ));
        }
        if let Some(at @ 0..4) = invalid_utf8(&beginning) {
            return Ok(self.not_utf8(at));
        }

        // These errors belong to the previous token, which may be on an earlier line.
        let earlier = match (beginning[0], state) {
            (b']', ArrayState::AfterComma) => Some(("a comma before `]`", "remove the comma")),
            (b'{', ArrayState::AfterElement) => Some((
                "a comma is missing after a document",
                "write it, or the `]`",
            )),
            _ => None,
        };
        if let Some((what, next)) = earlier {
            return Ok(InputError::Line {
                line: self.last_line,
                what: what.to_owned(),
                next: next.to_owned(),
            });
        }
        Ok(self.bad_at(0, diagnose_stray(&beginning, state)))
    }

    /// The error for a document that is unterminated or too large.
    fn unterminated(&self) -> InputError {
        let text = self.text.rest();
        let cause = if text.len() > self.max_bytes {
            let what = format!(
                "the document that begins here has more than {} MiB",
                self.max_bytes >> 20
            );
            Diagnosis::new(
                what,
                "split it; if it holds the documents in a list: jq -c '.NAME[]' FILE",
            )
        } else {
            let what = "the document that begins here has no end: the file was cut off, or a \
                        bracket is missing";
            Diagnosis::new(what, "write or copy the file again, or add the bracket")
        };
        match invalid_utf8(text) {
            Some(invalid) => self.not_utf8(invalid),
            None => self.bad_at(0, cause),
        }
    }

    /// The error for a syntax problem within a document. Invalid UTF-8 before it takes precedence.
    fn bad(&self, at: usize, cause: Diagnosis) -> InputError {
        let text = self.text.rest();
        let end = (at + 4).min(text.len());
        match invalid_utf8(&text[..end]) {
            Some(invalid) => self.not_utf8(invalid),
            None => self.bad_at(at, cause),
        }
    }

    fn not_utf8(&self, at: usize) -> InputError {
        self.bad_at(at, self.text.encoding_at(at))
    }

    fn bad_at(&self, at: usize, cause: Diagnosis) -> InputError {
        self.source.bad_line(&self.text, at, cause)
    }
}

/// Diagnoses the text that stands where a document belongs.
fn diagnose_stray(beginning: &[u8], state: ArrayState) -> Diagnosis {
    const NESTED: &str = "an array within an array, where a document belongs";
    let cause = Diagnosis::new;
    let first_line = beginning
        .split(|byte| *byte == b'\n')
        .next()
        .unwrap_or_default();
    match (beginning[0], state) {
        (b',', ArrayState::Outside) => cause(
            "a comma after a document",
            "remove the comma, or put all documents into [ ]",
        ),
        (b';', ArrayState::Outside) => cause("a `;` after a document", "remove it"),
        (b'}', _) => cause("a `}` without its `{`", "remove it, or add the `{`"),
        (b']', ArrayState::Outside) => cause(
            "a `]` without its `[`",
            "remove it, or add the `[` at the beginning",
        ),
        (b'"', _) if beginning.starts_with(b"\"{\"\"") => cause(
            "a cell of a spreadsheet that holds JSON, with its quotes doubled",
            r#"sed -E 's/^[^{]*//; s/[^}]*$//; s/""/"/g' FILE"#,
        ),
        (b'"', _) if beginning.starts_with(b"\"{") => cause(
            "a string that holds JSON, where a document belongs",
            "unquote it first: jq -r . FILE",
        ),
        (b'"', _) => cause(
            "a string where a document belongs",
            "a document is an object: { ... }",
        ),
        (b'[', _) if beginning[1..].trim_ascii_start().starts_with(b"{") => {
            cause(NESTED, "flatten the arrays: jq -c '.[][]' FILE")
        }
        (b'[', _) => cause(
            NESTED,
            "name the elements: jq -c '.[] | {id: .[0], name: .[1]}' FILE",
        ),
        (b'0'..=b'9', _)
            if first_line
                .iter()
                .all(|byte| matches!(byte, b'0'..=b'9' | b'.' | b'\r' | b' ')) =>
        {
            cause(
                "a number where a document belongs",
                "a document is an object: { ... }",
            )
        }
        _ => diagnosis::unexpected(beginning, Expected::Document),
    }
}

/// The offset of the first invalid UTF-8 sequence. An incomplete character at the end does not
/// count.
pub(super) fn invalid_utf8(text: &[u8]) -> Option<usize> {
    std::str::from_utf8(text)
        .err()
        .filter(|error| error.error_len().is_some())
        .map(|error| error.valid_up_to())
}
