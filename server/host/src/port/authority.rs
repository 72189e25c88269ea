//! Serves a request whatever its `:authority` is.
//!
//! gRPC makes no use of that header, and Go's server takes any value. So clients send URLs, lists
//! of addresses and other texts there. The crate `h2` resets the stream of such a request before a
//! service sees it, and has no setting against that. This module therefore reads a connection's
//! frames before `h2` does, and lets [`super::hpack`] leave the header out. All other frames pass
//! unchanged, and so does HTTP/1.

use std::borrow::Cow;
use std::collections::VecDeque;
use std::io;

use tokio::io::ReadBuf;

use super::hpack::{Blocks, MAX_BLOCK_BYTES, Malformed};

const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
const FRAME_HEADER_BYTES: usize = 9;
/// The most frames of one header block. `h2` allows fewer.
const MAX_BLOCK_FRAMES: usize = 32;

/// Kinds of frames.
const HEADERS: u8 = 0x1;
const CONTINUATION: u8 = 0x9;

/// Flags of HEADERS.
const END_STREAM: u8 = 0x1;
const END_HEADERS: u8 = 0x4;
const PADDED: u8 = 0x8;
const PRIORITY: u8 = 0x20;
const PRIORITY_BYTES: usize = 5;

/// Filters the bytes that one connection receives.
#[derive(Default)]
pub struct Mender {
    frames: Frames,
    /// Received bytes that end within a frame's header or within a header block.
    held: Vec<u8>,
    /// Filtered bytes that the server has yet to read.
    ready: VecDeque<u8>,
}

impl Mender {
    /// Takes the bytes of each read, in order. Returns how many of them the server may read where
    /// they are. The rest follows through [`Self::take_ready`], which must have nothing left before
    /// the next call.
    pub fn mend(&mut self, received: &[u8]) -> io::Result<usize> {
        let continues_held = !self.held.is_empty();
        if continues_held {
            self.held.extend_from_slice(received);
        }
        let mut rest = if continues_held {
            &self.held[..]
        } else {
            received
        };
        let mut in_place = 0;
        while !rest.is_empty() {
            let step = self.frames.next(rest).map_err(|Malformed| {
                io::Error::new(
                    io::ErrorKind::InvalidData,
                    "a header block is malformed or too large",
                )
            })?;
            let Some(Step { bytes, replacement }) = step else {
                break;
            };
            match replacement {
                Some(frame) => self.ready.extend(&frame),
                None if continues_held || !self.ready.is_empty() => {
                    self.ready.extend(&rest[..bytes])
                }
                None => in_place += bytes,
            }
            rest = &rest[bytes..];
        }
        if !continues_held || rest.len() < self.held.len() {
            self.held = rest.to_vec();
        }
        Ok(in_place)
    }

    /// Moves filtered bytes into `buffer`. Returns `false` if there are none.
    pub fn take_ready(&mut self, buffer: &mut ReadBuf<'_>) -> bool {
        if self.ready.is_empty() {
            return false;
        }
        let first = self.ready.as_slices().0;
        let count = first.len().min(buffer.remaining());
        buffer.put_slice(&first[..count]);
        self.ready.drain(..count);
        if self.ready.is_empty() {
            // An idle connection keeps no buffer.
            self.ready = VecDeque::new();
        }
        true
    }
}

/// What happens to the next bytes.
struct Step {
    bytes: usize,
    replacement: Option<Vec<u8>>,
}

impl Step {
    fn pass(bytes: usize) -> Option<Step> {
        Some(Step {
            bytes,
            replacement: None,
        })
    }
}

#[derive(Default)]
enum Position {
    #[default]
    AtStart,
    /// The next frame begins after so many bytes.
    Before(usize),
    NotHttp2,
}

#[derive(Default)]
struct Frames {
    position: Position,
    blocks: Blocks,
}

impl Frames {
    /// Decides about the first of `bytes`. Returns `None` if that needs more of them.
    fn next(&mut self, bytes: &[u8]) -> Result<Option<Step>, Malformed> {
        let unchanged = match self.position {
            Position::AtStart if bytes.starts_with(PREFACE) => PREFACE.len(),
            Position::AtStart if PREFACE.starts_with(bytes) => return Ok(None),
            Position::AtStart | Position::NotHttp2 => {
                self.position = Position::NotHttp2;
                return Ok(Step::pass(bytes.len()));
            }
            Position::Before(0) => match Head::parse(bytes) {
                None => return Ok(None),
                Some(head) if head.kind == HEADERS => return self.header_block(&head, bytes),
                Some(head) => FRAME_HEADER_BYTES + head.payload_bytes,
            },
            Position::Before(remaining) => remaining,
        };
        let passing = unchanged.min(bytes.len());
        self.position = Position::Before(unchanged - passing);
        Ok(Step::pass(passing))
    }

    /// `bytes` begin with the frame of `first`.
    fn header_block(&mut self, first: &Head, bytes: &[u8]) -> Result<Option<Step>, Malformed> {
        let Some(length) = length_of_block_frames(first, bytes)? else {
            return Ok(None);
        };
        let block = block_in(first, &bytes[..length])?;
        let replacement = self.blocks.read(&block)?.map(|block| {
            let head = Head {
                payload_bytes: block.len(),
                kind: HEADERS,
                flags: (first.flags & END_STREAM) | END_HEADERS,
                stream: first.stream,
            };
            head.frame_with(&block)
        });
        Ok(Some(Step {
            bytes: length,
            replacement,
        }))
    }
}

/// The length of a HEADERS frame with its continuations, or `None` if `bytes` end before them.
fn length_of_block_frames(first: &Head, bytes: &[u8]) -> Result<Option<usize>, Malformed> {
    let mut length = 0;
    for number in 0..MAX_BLOCK_FRAMES {
        let Some(head) = Head::parse(&bytes[length..]) else {
            return Ok(None);
        };
        let is_continuation = head.kind == CONTINUATION && head.stream == first.stream;
        let belongs = number == 0 || is_continuation;
        length += FRAME_HEADER_BYTES + head.payload_bytes;
        if !belongs || length > MAX_BLOCK_BYTES {
            return Err(Malformed);
        }
        if length > bytes.len() {
            return Ok(None);
        }
        if head.flags & END_HEADERS != 0 {
            return Ok(Some(length));
        }
    }
    Err(Malformed)
}

/// Joins the header block in a HEADERS frame and its continuations.
fn block_in<'a>(first: &Head, frames: &'a [u8]) -> Result<Cow<'a, [u8]>, Malformed> {
    let (mut payload, mut rest) = frames[FRAME_HEADER_BYTES..].split_at(first.payload_bytes);
    if first.flags & PADDED != 0 {
        let padding_bytes = *payload.split_off_first().ok_or(Malformed)?;
        let end = payload
            .len()
            .checked_sub(padding_bytes.into())
            .ok_or(Malformed)?;
        payload = &payload[..end];
    }
    if first.flags & PRIORITY != 0 {
        payload = payload.get(PRIORITY_BYTES..).ok_or(Malformed)?;
    }
    let mut block = Cow::Borrowed(payload);
    while let Some(head) = Head::parse(rest) {
        (payload, rest) = rest[FRAME_HEADER_BYTES..].split_at(head.payload_bytes);
        block.to_mut().extend_from_slice(payload);
    }
    Ok(block)
}

/// The header of a frame (RFC 9113, section 4.1).
struct Head {
    payload_bytes: usize,
    kind: u8,
    flags: u8,
    stream: u32,
}

impl Head {
    fn parse(bytes: &[u8]) -> Option<Head> {
        let &[high, middle, low, kind, flags, stream @ ..] =
            bytes.first_chunk::<FRAME_HEADER_BYTES>()?;
        let payload_bytes = u32::from_be_bytes([0, high, middle, low]) as usize;
        // The highest bit is reserved.
        let stream = u32::from_be_bytes(stream) & (u32::MAX >> 1);
        Some(Head {
            payload_bytes,
            kind,
            flags,
            stream,
        })
    }

    fn frame_with(&self, payload: &[u8]) -> Vec<u8> {
        let length = (self.payload_bytes as u32).to_be_bytes();
        [
            &length[1..],
            &[self.kind, self.flags],
            &self.stream.to_be_bytes(),
            payload,
        ]
        .concat()
    }
}

#[cfg(test)]
#[path = "authority_test.rs"]
mod authority_test;
