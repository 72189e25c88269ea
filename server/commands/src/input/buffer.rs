//! Holds the part of the input that is being parsed, and counts the bytes and lines before it.

use std::fs::File;
use std::io::{self, Read, Seek, SeekFrom};

use super::Text;
use super::diagnosis::{self, Diagnosis};

const CHUNK_BYTES: usize = 256 << 10;
/// One call reads at most about this much, so the buffer hardly exceeds its caller's size limit.
const MAX_GROWTH_BYTES: usize = 8 << 20;

/// A point in the text from which reading can resume.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct TextOffset {
    /// The number of preceding bytes.
    pub offset: u64,
    /// The number of preceding line breaks.
    pub lines: u64,
    /// Whether the point follows an element of an open array.
    pub in_array: bool,
    /// Between the first and last lines of a dump: the number of its entries before the point.
    pub in_dump: Option<u64>,
}

/// Why reading stopped early.
#[derive(Debug)]
pub enum InputError {
    /// This line is invalid.
    Line {
        line: u64,
        what: String,
        next: String,
    },
    /// Reading failed at this line.
    Io { line: u64, error: io::Error },
}

/// A window on the text. It never holds the whole input in memory.
pub struct Buffer {
    input: Text,
    /// The file, if offsets in the text are offsets in it.
    plain: Option<File>,
    bytes: Vec<u8>,
    /// The first unconsumed byte.
    at: usize,
    ended: bool,
    place: TextOffset,
    after_return: bool,
}

impl Buffer {
    /// `input` must be at its start. With `plain`, skipping seeks in that file.
    pub fn new(input: Text, plain: Option<File>) -> Buffer {
        Buffer {
            input,
            plain,
            bytes: Vec::new(),
            at: 0,
            ended: false,
            place: TextOffset::default(),
            after_return: false,
        }
    }

    /// A buffer for a text in memory.
    pub fn of(text: &[u8]) -> Buffer {
        Buffer::new(
            Text::Whole(Box::new(io::Cursor::new(text.to_owned()))),
            None,
        )
    }

    /// The bytes that are read but not consumed.
    pub fn rest(&self) -> &[u8] {
        &self.bytes[self.at..]
    }

    /// Whether nothing follows [`Buffer::rest`].
    pub fn has_ended(&self) -> bool {
        self.ended
    }

    /// The point before [`Buffer::rest`].
    pub fn place(&self) -> TextOffset {
        self.place
    }

    /// The line of byte `at` of the rest, counted from 1.
    pub fn line_at(&self, at: usize) -> u64 {
        self.place.lines + line_ends(&self.rest()[..at], self.after_return) + 1
    }

    /// Explains the invalid UTF-8 at byte `at` of the rest.
    pub fn encoding_at(&self, at: usize) -> Diagnosis {
        diagnosis::encoding(&self.bytes, self.at + at)
    }

    /// Whether the input is an idle pipe, and no further line is buffered.
    pub fn is_idle(&mut self) -> bool {
        self.rest().len() < 4096 && !self.rest().contains(&b'\n') && self.would_block()
    }

    /// Whether the input is an idle pipe.
    pub fn would_block(&mut self) -> bool {
        self.input.is_idle()
    }

    pub fn consume(&mut self, bytes: usize) {
        let passed = &self.bytes[self.at..self.at + bytes];
        self.place.lines += line_ends(passed, self.after_return);
        if let Some(last) = passed.last() {
            self.after_return = *last == b'\r';
        }
        self.place.offset += bytes as u64;
        self.at += bytes;
    }

    /// Moves forward to `place`, unless that is already passed.
    pub fn skip_to(&mut self, place: TextOffset) -> Result<(), InputError> {
        if place.offset <= self.place.offset {
            return Ok(());
        }
        if let Some(mut file) = self.plain.take() {
            let sought = file.seek(SeekFrom::Start(place.offset));
            sought.map_err(|error| InputError::Io {
                line: place.lines + 1,
                error,
            })?;
            *self = Buffer {
                place,
                ..Buffer::new(Text::Whole(Box::new(file)), None)
            };
        }
        while self.place.offset < place.offset && !self.peek(1)?.is_empty() {
            let missing = place.offset - self.place.offset;
            let buffered = self.rest().len() as u64;
            self.consume(missing.min(buffered) as usize);
        }
        self.place = place;
        Ok(())
    }

    /// Reads more input, and returns whether there was any. For a long rest it doubles the buffer,
    /// by up to 8 MiB, which keeps the cost of reparsing low. For a short one it returns after one
    /// read, because a pipe may then go idle.
    pub fn read_more(&mut self) -> Result<bool, InputError> {
        self.bytes.drain(..self.at);
        self.at = 0;
        let before = self.bytes.len();
        let enough = if before < CHUNK_BYTES {
            before + 1
        } else {
            before + before.min(MAX_GROWTH_BYTES)
        };
        while !self.ended && self.bytes.len() < enough {
            // Without optimisation, `resize` would take milliseconds for each chunk.
            let mut chunk = vec![0; CHUNK_BYTES];
            match self.input.read(&mut chunk) {
                Ok(count) => {
                    self.bytes.extend_from_slice(&chunk[..count]);
                    self.ended = count == 0;
                }
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => {
                    return Err(InputError::Io {
                        line: self.place.lines + 1,
                        error,
                    });
                }
            }
        }
        Ok(self.bytes.len() > before)
    }

    /// As [`Buffer::read_more`], for a caller that gives up once the rest exceeds `max_bytes`. A
    /// long rest gets all its memory at once, because each move would hold it twice.
    pub(super) fn read_towards(&mut self, max_bytes: usize) -> Result<bool, InputError> {
        if self.rest().len() > MAX_GROWTH_BYTES {
            let capacity = max_bytes + MAX_GROWTH_BYTES + CHUNK_BYTES;
            self.bytes
                .reserve_exact(capacity.saturating_sub(self.bytes.len()));
        }
        self.read_more()
    }

    /// Returns the next `bytes` bytes, or fewer at the end, without consuming them.
    pub fn peek(&mut self, bytes: usize) -> Result<&[u8], InputError> {
        while self.rest().len() < bytes && self.read_more()? {}
        Ok(&self.rest()[..bytes.min(self.rest().len())])
    }
}

/// Counts line breaks: LF, CR or CRLF.
fn line_ends(text: &[u8], after_return: bool) -> u64 {
    let follows_return = |at: usize| {
        if at == 0 {
            after_return
        } else {
            text[at - 1] == b'\r'
        }
    };
    memchr::memchr2_iter(b'\n', b'\r', text)
        .filter(|at| text[*at] == b'\r' || !follows_return(*at))
        .count() as u64
}
