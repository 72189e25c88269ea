//! Cuts a text into documents: objects one a line, over several lines, one after the other, or in an array.

use std::io::{self, Read};
use std::ops::Range;

use super::diagnosis::{self, Cause, Wanted};
use super::json::{self, Stop};
use super::{Source, Text, formats};

/// So much is read at once.
const CHUNK_BYTES: usize = 256 << 10;
/// So much of the beginning tells what a file is that holds no JSON.
const BEGINNING_BYTES: usize = 4096;
const MARK: &[u8] = b"\xef\xbb\xbf";
/// Ctrl+Z: DOS and `copy` of Windows end a text with it.
const END_OF_FILE: u8 = 0x1a;

/// A document, as it is in the text.
#[derive(Debug, PartialEq, Eq)]
pub(in crate::cli::data) struct Found {
    /// The line on which it begins; the first is 1.
    pub line: u64,
    /// From `{` to `}`.
    pub text: Vec<u8>,
    /// Where the value of the wanted field is in it.
    pub field: Option<Range<usize>>,
}

/// Where a text was left, so that another run may go on from there.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(in crate::cli::data) struct Place {
    /// Bytes before it.
    pub offset: u64,
    /// Lines that end before it.
    pub lines: u64,
    /// It is in an array, after an element.
    pub in_array: bool,
}

/// Why there is no next document.
#[derive(Debug)]
pub(in crate::cli::data) enum BadText {
    /// What is on this line is no document.
    Line { line: u64, what: String, next: String },
    /// It cannot be read, from this line on.
    Io { line: u64, error: io::Error },
}

/// What may come next.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    /// A document or an array.
    Outside,
    /// The first element of an array, or its end.
    ArrayBegins,
    /// A comma or the end of the array.
    AfterElement,
    /// Another element.
    AfterComma,
}

/// The documents of a text, in order. One is held at a time, never the text.
pub(in crate::cli::data) struct Documents {
    input: Text,
    source: Source,
    /// The longest text that a document may have.
    most_bytes: usize,
    buffer: Vec<u8>,
    /// The first byte of the buffer that is not passed.
    at: usize,
    ended: bool,
    place: Place,
    after_return: bool,
    state: State,
    /// The line of the last document, comma or bracket.
    last_line: u64,
    /// Whether there was anything but blanks.
    pub is_empty: bool,
    /// Whether there was a document.
    any: bool,
}

impl Documents {
    /// `input` is the text from `place` on.
    pub fn new(input: Text, source: Source, place: Place, most_bytes: usize) -> Documents {
        let state = if place.in_array { State::AfterElement } else { State::Outside };
        let (any, is_empty) = (place.offset > 0, place.offset == 0);
        Documents {
            input,
            source,
            most_bytes,
            buffer: Vec::new(),
            at: 0,
            ended: false,
            place,
            after_return: false,
            state,
            last_line: place.lines + 1,
            is_empty,
            any,
        }
    }

    /// Where the text is left: after the last document, and the end of its line if that follows.
    pub fn place(&self) -> Place {
        Place { in_array: self.state != State::Outside, ..self.place }
    }

    /// Whether the rest is still to be written, by whoever writes it, and nothing comes for now.
    pub fn waits(&mut self) -> bool {
        let rest = &self.buffer[self.at..];
        rest.len() < 4096 && !rest.contains(&b'\n') && self.input.waits()
    }

    /// The next document; `None` at the end. `field` is the one to look for in it.
    ///
    /// # Errors
    /// If there is something else; then nothing more comes.
    pub fn next(&mut self, field: &str) -> Result<Option<Found>, BadText> {
        loop {
            if self.at == self.buffer.len() && !self.more()? {
                return self.end();
            }
            let byte = self.buffer[self.at];
            match (byte, self.state) {
                // The separator of records, as `jq --seq` writes it, is blank too.
                (b' ' | b'\t' | b'\n' | b'\r' | 0x1e, _) => {
                    self.pass(1);
                    continue;
                }
                // Also within a text: files that begin with it were put together.
                (0xef, _) if self.begins(MARK)? => {
                    self.pass(MARK.len());
                    continue;
                }
                (0 | END_OF_FILE, State::Outside) => {
                    self.padding()?;
                    continue;
                }
                (b'{', State::Outside | State::ArrayBegins | State::AfterComma) => {
                    return self.document(field).map(Some);
                }
                (b'[', State::Outside) if self.any || !self.is_other_kind()? => self.state = State::ArrayBegins,
                (b']', State::ArrayBegins | State::AfterElement) => self.state = State::Outside,
                (b',', State::AfterElement) => self.state = State::AfterComma,
                _ => {
                    self.is_empty = false;
                    return Err(self.unexpected()?);
                }
            }
            self.is_empty = false;
            self.last_line = self.place.lines + 1;
            self.pass(1);
        }
    }

    fn document(&mut self, field: &str) -> Result<Found, BadText> {
        self.is_empty = false;
        let object = loop {
            let text = &self.buffer[self.at..];
            let (stop, whole) = match json::object(text, field, self.ended) {
                Ok(object) => break object,
                Err(stop) => (stop, text.len() > self.most_bytes || self.ended),
            };
            match stop {
                Stop::Bad { at, cause } => return Err(self.bad(at, cause)),
                Stop::Short if whole => return Err(self.endless()),
                Stop::Short => drop(self.more()?),
            }
        };
        let text = self.buffer[self.at..self.at + object.end].to_vec();
        if let Err(error) = std::str::from_utf8(&text) {
            return Err(self.not_utf8(error.valid_up_to()));
        }
        let line = self.place.lines + 1;
        if text.len() > self.most_bytes {
            return Err(self.endless());
        }
        self.pass(object.end);
        self.last_line = self.place.lines + 1;
        self.any = true;
        self.state = if self.state == State::Outside { State::Outside } else { State::AfterElement };
        // The end of its line belongs to it, if it is at hand.
        let rest = &self.buffer[self.at..];
        let blanks = rest.iter().take_while(|byte| matches!(byte, b' ' | b'\t' | b'\r')).count();
        if rest.get(blanks) == Some(&b'\n') {
            self.pass(blanks + 1);
        }
        Ok(Found { line, text, field: object.field })
    }

    /// Goes over bytes of the buffer.
    fn pass(&mut self, bytes: usize) {
        let passed = &self.buffer[self.at..self.at + bytes];
        self.place.lines += line_ends(passed, self.after_return);
        self.after_return = passed.last().map_or(self.after_return, |last| *last == b'\r');
        self.place.offset += bytes as u64;
        self.at += bytes;
    }

    /// Reads on; whether something came. A long document that comes in parts is looked at again only when twice as much of it
    /// is there, so that the work stays in proportion to its length. A short one is at once: a pipe may fall silent after it.
    fn more(&mut self) -> Result<bool, BadText> {
        self.buffer.drain(..self.at);
        self.at = 0;
        let before = self.buffer.len();
        let enough = if before < CHUNK_BYTES { before + 1 } else { before * 2 };
        while !self.ended && self.buffer.len() < enough {
            let length = self.buffer.len();
            self.buffer.resize(length + CHUNK_BYTES, 0);
            let read = self.input.read(&mut self.buffer[length..]);
            self.buffer.truncate(length + read.as_ref().copied().unwrap_or(0));
            match read {
                Ok(count) => self.ended = count == 0,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(BadText::Io { line: self.place.lines + 1, error }),
            }
        }
        Ok(self.buffer.len() > before)
    }

    /// Reads on until so much is there, or all.
    fn look(&mut self, bytes: usize) -> Result<&[u8], BadText> {
        while self.buffer.len() - self.at < bytes && self.more()? {}
        let end = self.buffer.len().min(self.at + bytes);
        Ok(&self.buffer[self.at..end])
    }

    fn begins(&mut self, with: &[u8]) -> Result<bool, BadText> {
        Ok(self.look(with.len())? == with)
    }

    /// NUL bytes up to the end: some programs and file systems fill the last block with them. Or the end as DOS marks it.
    fn padding(&mut self) -> Result<(), BadText> {
        loop {
            let rest = &self.buffer[self.at..];
            let count =
                rest.iter().take_while(|byte| matches!(**byte, 0 | END_OF_FILE) || byte.is_ascii_whitespace()).count();
            if count < rest.len() {
                return Err(self.unexpected()?);
            }
            self.pass(count);
            if !self.more()? {
                return Ok(());
            }
        }
    }

    fn end(&mut self) -> Result<Option<Found>, BadText> {
        if self.state == State::Outside {
            return Ok(None);
        }
        let what = "the file ends within an array: its end was cut off, or a `]` is missing".to_owned();
        let next = "write or copy the file again, or write the `]`".to_owned();
        Err(BadText::Line { line: self.last_line, what, next })
    }

    /// Whether the text is of a known other kind.
    fn is_other_kind(&mut self) -> Result<bool, BadText> {
        Ok(formats::text(self.look(BEGINNING_BYTES)?).is_some())
    }

    /// What is here, where something else belongs.
    fn unexpected(&mut self) -> Result<BadText, BadText> {
        let (any, state) = (self.any, self.state);
        let beginning = self.look(BEGINNING_BYTES)?.to_vec();
        if !any && state == State::Outside {
            let kind = formats::binary(&beginning).or_else(|| formats::text(&beginning));
            let kind = kind.or_else(|| formats::unknown_binary(&beginning));
            if let Some(kind) = kind {
                let make = if kind.way.contains("FILE") { "make JSON lines of it: " } else { "" };
                let (what, next) = (format!("this is not JSON but {}", kind.what), format!("{make}{}", kind.way));
                return Ok(self.bad_at(0, Cause { what, next }));
            }
        }
        if beginning.starts_with(b"\x1f\x8b") {
            let next = "put the files together uncompressed: zcat -f FILES".to_owned();
            return Ok(self.bad_at(0, Cause { what: "data compressed by gzip after other text".to_owned(), next }));
        }
        if let Err(error) = std::str::from_utf8(&beginning)
            && error.error_len().is_some()
            && error.valid_up_to() < 4
        {
            return Ok(self.not_utf8(error.valid_up_to()));
        }
        let cause = |what: &str, next: &str| Cause { what: what.to_owned(), next: next.to_owned() };
        // These are about what came last, which may be lines before.
        let earlier = match (beginning[0], state) {
            (b']', State::AfterComma) => Some(("a comma before `]`", "remove the comma")),
            (b'{', State::AfterElement) => Some(("a comma is missing after a document", "write it, or the `]`")),
            _ => None,
        };
        if let Some((what, next)) = earlier {
            return Ok(BadText::Line { line: self.last_line, what: what.to_owned(), next: next.to_owned() });
        }
        let first_line = beginning.split(|byte| *byte == b'\n').next().unwrap_or_default();
        let cause = match (beginning[0], state) {
            (b',', State::Outside) => {
                cause("a comma after a document", "remove the comma, or put all documents into [ ]")
            }
            (b';', State::Outside) => cause("a `;` after a document", "remove it"),
            (b'}', _) => cause("a `}` without its `{`", "remove it, or write the `{`"),
            (b']', State::Outside) => cause("a `]` without its `[`", "remove it, or write the `[` at the beginning"),
            (b'"', _) if beginning.starts_with(b"\"{\"\"") => cause(
                "a cell of a spreadsheet that holds JSON, with its quotes doubled",
                r#"sed -E 's/^[^{]*//; s/[^}]*$//; s/""/"/g' FILE"#,
            ),
            (b'"', _) if beginning.starts_with(b"\"{") => {
                cause("a text that holds JSON, where a document belongs", "take it out of its text first: jq -r . FILE")
            }
            (b'"', _) => cause("a text where a document belongs", "a document is an object: { ... }"),
            (b'[', _) => {
                let is_documents = beginning[1..].trim_ascii_start().starts_with(b"{");
                let next = match is_documents {
                    true => "make one array of them: jq -c '.[][]' FILE",
                    false => "give each part its name: jq -c '.[] | {id: .[0], name: .[1]}' FILE",
                };
                cause("an array within an array, where a document belongs", next)
            }
            (b'0'..=b'9', _) if first_line.iter().all(|byte| matches!(byte, b'0'..=b'9' | b'.' | b'\r' | b' ')) => {
                cause("a number where a document belongs", "a document is an object: { ... }")
            }
            _ => diagnosis::unexpected(&beginning, Wanted::Document),
        };
        Ok(self.bad_at(0, cause))
    }

    /// A document that has no end, or too much text.
    fn endless(&self) -> BadText {
        let text = &self.buffer[self.at..];
        if let Err(error) = std::str::from_utf8(text)
            && error.error_len().is_some()
        {
            return self.not_utf8(error.valid_up_to());
        }
        let (what, next) = match text.len() > self.most_bytes {
            true => (
                format!("the document that begins here has more than {} MiB", self.most_bytes >> 20),
                "split it; if it holds the documents in a list: jq -c '.NAME[]' FILE",
            ),
            false => (
                "the document that begins here has no end: the file was cut off, or a bracket is missing".to_owned(),
                "write or copy the file again, or write the bracket",
            ),
        };
        self.bad_at(0, Cause { what, next: next.to_owned() })
    }

    /// A cause within a document; bytes that are no UTF-8 before it come first.
    fn bad(&self, at: usize, cause: Cause) -> BadText {
        let text = &self.buffer[self.at..];
        match std::str::from_utf8(&text[..(at + 4).min(text.len())]) {
            Err(error) if error.error_len().is_some() => self.not_utf8(error.valid_up_to()),
            _ => self.bad_at(at, cause),
        }
    }

    fn not_utf8(&self, at: usize) -> BadText {
        self.bad_at(at, diagnosis::encoding(&self.buffer, self.at + at))
    }

    fn bad_at(&self, at: usize, Cause { what, next }: Cause) -> BadText {
        let lines = self.place.lines + line_ends(&self.buffer[self.at..self.at + at], self.after_return);
        BadText::Line { line: lines + 1, what, next: self.source.way(&next) }
    }
}

/// How many lines end in a text: each with LF, CR or both.
fn line_ends(text: &[u8], mut after_return: bool) -> u64 {
    let ends = text.iter().filter(|byte| {
        let is_end = **byte == b'\r' || (**byte == b'\n' && !after_return);
        after_return = **byte == b'\r';
        is_end
    });
    ends.count() as u64
}
