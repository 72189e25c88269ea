//! Reserves the memory of a request before the decoder takes it.
//!
//! A message says its length first. But a small operation takes many times its encoded size once it
//! is decoded, so the entries of a transaction are counted as its bytes pass. Nothing is copied or
//! kept here.

use std::task::{Context, Poll, ready};

use bytes::Bytes;
use calamus_memory::{Account, FREE_BYTES, Reservation, Shortage};
use calamus_proto::MAX_MESSAGE_BYTES;
use futures::FutureExt;
use futures::future::BoxFuture;

use crate::access::calls::{Call, Shape};

const HEADER_BYTES: usize = 5;
/// The entries of a smaller message are not counted.
const WALKED_BYTES: usize = 4 << 10;
/// What a decoded guard or operation takes, with its result.
const ENTRY_BYTES: usize = 256;
/// A valid transaction has no more entries.
const MOST_ENTRIES: usize = 1 << 18;
/// Few entries are smaller on the wire.
const SMALL_ENTRY_BYTES: usize = 16;
/// The decoder refuses a message that is nested deeper.
const DEEPEST: usize = 100;
/// What each byte of JSON takes: as it is received, parsed, and turned into a message.
const JSON_FACTOR: usize = 4;

/// What the next byte of a message is.
#[derive(Clone, Copy, Default)]
enum Expect {
    #[default]
    Key,
    Number,
    /// The length of the field with this number.
    Length(u64),
    /// A byte before this offset, which says nothing.
    Until(usize),
}

/// Counts the entries of one message. The decoder reports a malformed one.
#[derive(Default)]
struct Walk {
    length: usize,
    offset: usize,
    /// The open messages, each with the offset of its end.
    open: Vec<(&'static Shape, usize)>,
    expect: Expect,
    varint: u64,
    varint_bits: u32,
    entries: usize,
}

impl Walk {
    fn new(shape: &'static Shape, length: usize) -> Walk {
        if (WALKED_BYTES..=MAX_MESSAGE_BYTES).contains(&length) {
            return Walk {
                length,
                open: vec![(shape, length)],
                ..Walk::default()
            };
        }
        Walk {
            length,
            ..Walk::default()
        }
    }

    /// Passes some bytes, which must belong to the message.
    fn pass(&mut self, mut bytes: &[u8]) {
        while let Some(&(shape, end)) = self.open.last()
            && let Some(&byte) = bytes.first()
        {
            let mut count = 1;
            if let Expect::Until(until) = self.expect {
                count = bytes.len().min(until.min(end) - self.offset);
                self.offset += count;
                if self.offset == until {
                    self.expect = Expect::Key;
                }
            } else {
                self.offset += 1;
                self.pass_varint_byte(byte, shape, end);
            }
            bytes = &bytes[count..];
            while self.open.pop_if(|(_, end)| *end == self.offset).is_some() {
                self.expect = Expect::Key;
                self.varint = 0;
                self.varint_bits = 0;
            }
        }
        self.offset += bytes.len();
    }

    fn pass_varint_byte(&mut self, byte: u8, shape: &'static Shape, end: usize) {
        self.varint |= u64::from(byte & 0x7f)
            .checked_shl(self.varint_bits)
            .unwrap_or(0);
        self.varint_bits += 7;
        if byte >= 0x80 {
            return;
        }
        let value = std::mem::take(&mut self.varint);
        self.varint_bits = 0;
        self.expect = match (self.expect, value & 7) {
            (Expect::Key, 0) => Expect::Number,
            (Expect::Key, 1) => Expect::Until(self.offset + 8),
            (Expect::Key, 2) => Expect::Length(value >> 3),
            (Expect::Key, 5) => Expect::Until(self.offset + 4),
            (Expect::Length(number), _) => {
                self.entries += usize::from(shape.has_entries);
                let left_bytes = (end - self.offset) as u64;
                let field_end = self.offset + value.min(left_bytes) as usize;
                match (shape.of_field)(number) {
                    Some(inner) if self.open.len() <= DEEPEST => {
                        self.open.push((inner, field_end));
                        Expect::Key
                    }
                    _ => Expect::Until(field_end),
                }
            }
            _ => Expect::Key,
        };
    }

    /// The memory of the message with so many entries: as it is received, as it is sent on, and
    /// decoded.
    fn memory_with(&self, entries: usize) -> usize {
        // The decoder refuses a longer one without reading it.
        if self.length > MAX_MESSAGE_BYTES {
            0
        } else {
            2 * self.length + entries * ENTRY_BYTES
        }
    }
}

/// Passes the data of one request body, and reserves the memory of its messages.
pub struct Incoming {
    account: Account,
    /// `None` for JSON.
    shape: Option<&'static Shape>,
    /// Its messages carry calls of their own, which must not wait behind a large one.
    is_multiplexed: bool,
    header: [u8; HEADER_BYTES],
    /// How much of the header has come. For JSON, how much of the body.
    received_bytes: usize,
    walk: Walk,
    memory: Reservation,
    /// Data that is counted, and that the decoder gets once there is memory for it.
    waiting: Option<(Bytes, BoxFuture<'static, Reservation>)>,
    /// Data that is not counted yet.
    unread: Bytes,
}

impl Incoming {
    /// A compressed message holds memory already, so it must never wait for more.
    pub fn of_call(account: Account, call: &Call, is_compressed: bool) -> Incoming {
        Incoming {
            shape: Some(call.shape),
            is_multiplexed: call.drains_itself && !is_compressed,
            ..Incoming::of_json(account)
        }
    }

    /// For a request of a foreign API over HTTP.
    pub fn of_json(account: Account) -> Incoming {
        Incoming {
            account,
            shape: None,
            is_multiplexed: false,
            header: [0; HEADER_BYTES],
            received_bytes: 0,
            walk: Walk::default(),
            memory: Reservation::default(),
            waiting: None,
            unread: Bytes::new(),
        }
    }

    pub fn has_data(&self) -> bool {
        self.waiting.is_some() || !self.unread.is_empty()
    }

    /// Takes the next data of the transport. There must be no other.
    pub fn push(&mut self, data: Bytes) {
        self.unread = data;
    }

    /// Notes whether the transport had anything.
    pub fn set_starved(&self, is_starved: bool) {
        if !self.memory.is_empty() {
            self.account.set_starved(is_starved);
        }
    }

    /// The next data for the decoder. A single call is refused if its memory is not there. A stream
    /// of calls waits.
    pub fn poll_data(&mut self, cx: &mut Context<'_>) -> Poll<Result<Bytes, Shortage>> {
        let Some(shape) = self.shape else {
            self.received_bytes += self.unread.len();
            self.account
                .cover_request(&mut self.memory, JSON_FACTOR * self.received_bytes)?;
            return Poll::Ready(Ok(std::mem::take(&mut self.unread)));
        };
        if self.waiting.is_none() {
            let data = self.count(shape);
            let likely_entries = MOST_ENTRIES.min(self.walk.length / SMALL_ENTRY_BYTES);
            let entries = if self.is_complete() {
                self.walk.entries
            } else {
                self.walk.entries.max(likely_entries)
            };
            let bytes = self.walk.memory_with(entries);
            let must_wait = self.is_multiplexed && bytes > FREE_BYTES && self.memory.is_empty();
            if !must_wait {
                return Poll::Ready(self.cover().map(|()| data));
            }
            let account = self.account.clone();
            let turn = async move { account.wait_for_request(bytes).await };
            self.waiting = Some((data, turn.boxed()));
        }
        let (_, turn) = self.waiting.as_mut().expect("it was set");
        self.memory = ready!(turn.poll_unpin(cx));
        let (data, _) = self.waiting.take().expect("it was set");
        Poll::Ready(self.cover().map(|()| data))
    }

    /// For the end of a body: the call keeps the memory of its JSON.
    pub fn finish(&mut self) {
        self.account.keep_request(std::mem::take(&mut self.memory));
    }

    fn is_complete(&self) -> bool {
        self.received_bytes == 0
    }

    /// Counts and returns the unread data, up to the end of the first message that needs a
    /// reservation. So a stream never waits for a later message's memory while it holds that of an
    /// earlier one.
    fn count(&mut self, shape: &'static Shape) -> Bytes {
        let mut rest = &self.unread[..];
        while !rest.is_empty() {
            if self.received_bytes == 0 {
                self.walk = Walk::default();
            }
            if self.received_bytes < HEADER_BYTES {
                let missing_bytes = HEADER_BYTES - self.received_bytes;
                let (part, later) = rest.split_at(rest.len().min(missing_bytes));
                self.header[self.received_bytes..][..part.len()].copy_from_slice(part);
                self.received_bytes += part.len();
                rest = later;
                if self.received_bytes < HEADER_BYTES {
                    break;
                }
                let [_, length @ ..] = self.header;
                self.walk = Walk::new(shape, u32::from_be_bytes(length) as usize);
            }

            let missing_bytes = self.walk.length - self.walk.offset;
            let (part, later) = rest.split_at(rest.len().min(missing_bytes));
            self.walk.pass(part);
            rest = later;
            if self.walk.offset == self.walk.length {
                self.received_bytes = 0;
                let is_large = self.walk.memory_with(self.walk.entries) > FREE_BYTES;
                if is_large || !self.memory.is_empty() {
                    break;
                }
            }
        }
        if rest.is_empty() {
            return std::mem::take(&mut self.unread);
        }
        let counted = self.unread.len() - rest.len();
        self.unread.split_to(counted)
    }

    /// Reserves what the current message has shown so far. If it is complete, the call keeps that.
    fn cover(&mut self) -> Result<(), Shortage> {
        let bytes = self.walk.memory_with(self.walk.entries);
        self.account.cover_request(&mut self.memory, bytes)?;
        if self.is_complete() && !self.memory.is_empty() {
            self.memory.shrink(bytes);
            self.finish();
            self.walk = Walk::default();
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use calamus_client::Txn;
    use calamus_fuzz::Fuzz;
    use calamus_proto::v1::{StreamCall, TxnStreamRequest, stream_call};
    use prost::Message;
    use prost::encoding::{WireType, decode_key, decode_varint, skip_field};

    use super::*;
    use crate::access::calls::FLAT;

    static STREAM: Shape = Shape {
        has_entries: true,
        of_field: |number| (number == 1).then_some(&STREAM_CALL),
    };
    static STREAM_CALL: Shape = Shape {
        has_entries: false,
        of_field: |number| (number == 2).then_some(&FLAT),
    };
    static NESTED_TXN: Shape = Shape {
        has_entries: true,
        of_field: |number| matches!(number, 2 | 3).then_some(&OPERATION),
    };
    static OPERATION: Shape = Shape {
        has_entries: false,
        of_field: |number| (number == 4).then_some(&NESTED_TXN),
    };

    fn entries_of(shape: &'static Shape, message: &[u8]) -> usize {
        let counts = [1, 3, 1000, message.len()].map(|step| {
            let mut walk = Walk::new(shape, message.len());
            message.chunks(step).for_each(|chunk| walk.pass(chunk));
            assert_eq!(walk.offset, message.len());
            walk.entries
        });
        assert_eq!(counts, [counts[0]; 4]);
        counts[0]
    }

    #[test]
    fn entries_are_counted_at_every_depth_however_the_bytes_arrive() {
        let txn = (0..500)
            .fold(Txn::new(), |txn, n| {
                txn.put("t", format!("{n}"), vec![0x12; n])
            })
            .request()
            .clone();
        assert_eq!(entries_of(&FLAT, &txn.encode_to_vec()), 500);

        let call = StreamCall {
            number: 300,
            request: Some(stream_call::Request::Txn(txn)),
        };
        let calls = TxnStreamRequest {
            calls: vec![call.clone(), StreamCall::default(), call],
        };
        assert_eq!(entries_of(&STREAM, &calls.encode_to_vec()), 1003);

        let field = |number, content: Vec<u8>| {
            let mut encoded = Vec::new();
            prost::encoding::bytes::encode(number, &content, &mut encoded);
            encoded
        };
        let put = field(2, vec![0x12; 100]);
        let inner = field(3, put).repeat(60);
        let outer = field(2, field(4, inner)).repeat(2);
        assert_eq!(entries_of(&NESTED_TXN, &outer), 122);
    }

    #[test]
    fn a_malformed_message_is_passed_to_its_end() {
        for pattern in [
            &[0xff][..],
            &[0x12, 0xff, 0x7f, 0x22],
            &[0x12, 1, 0x09],
            &[0x0a, 0],
            &[0x12, 2, 0x0d, 0x80],
        ] {
            let message: Vec<u8> = pattern
                .iter()
                .copied()
                .cycle()
                .take(2 * WALKED_BYTES)
                .collect();
            assert!(entries_of(&NESTED_TXN, &message) <= WALKED_BYTES);
        }
    }

    /// Counts with prost's functions. `None` if the message is malformed, or has a group.
    fn reference_count(shape: &Shape, mut message: &[u8], depth: usize) -> Option<usize> {
        let mut entries = 0;
        while !message.is_empty() {
            let (number, wire_type) = decode_key(&mut message).ok()?;
            if wire_type == WireType::StartGroup || depth == DEEPEST {
                return None;
            }
            if wire_type != WireType::LengthDelimited {
                skip_field(wire_type, number, &mut message, Default::default()).ok()?;
                continue;
            }
            let length = decode_varint(&mut message).ok()?;
            let content = message.split_off(..length as usize)?;
            entries += usize::from(shape.has_entries);
            if let Some(inner) = (shape.of_field)(number.into()) {
                entries += reference_count(inner, content, depth + 1)?;
            }
        }
        Some(entries)
    }

    #[test]
    fn fuzz_entry_count() {
        let nested =
            b"\x12\x0a\x22\x08\x1a\x02\x12\x00\x0a\x02\x08\x01\x08\x96\x01\x0d1234\x0912345678";
        Fuzz::new([nested]).max_bytes(8192).run(|message| {
            let [at_once, bytewise] = [message.len().max(1), 1].map(|step| {
                // `Walk::new` would not count a message as short as this.
                let mut walk = Walk {
                    length: message.len(),
                    open: vec![(&NESTED_TXN, message.len())],
                    ..Walk::default()
                };
                message.chunks(step).for_each(|chunk| walk.pass(chunk));
                assert_eq!(walk.offset, message.len());
                walk.entries
            });
            assert_eq!(at_once, bytewise);
            assert_eq!(reference_count(&NESTED_TXN, message, 0)?, at_once);
            Some(())
        });
    }
}
