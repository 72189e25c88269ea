//! Collects the pairs of a response: as messages, or directly in their encoded form.

use std::ops::Range;

use calamus_memory::message_header;
use calamus_proto::etcd::etcdserverpb::RangeResponse;
use calamus_proto::etcd::mvccpb::KeyValue;
use calamus_replication::layer::LayerError;
use prost::Message;
use prost::encoding::{encode_varint, encoded_len_varint};

use super::{Found, Record};

/// Takes the pairs that a read returns.
pub(crate) trait Pairs {
    fn add(&mut self, found: &mut Found<'_>, with_value: bool) -> Result<(), LayerError>;
    /// Frees their memory.
    fn discard(&mut self);
}

impl Pairs for Vec<KeyValue> {
    fn add(&mut self, found: &mut Found<'_>, with_value: bool) -> Result<(), LayerError> {
        self.push(found.pair(with_value)?);
        Ok(())
    }

    fn discard(&mut self) {
        *self = Vec::new();
    }
}

/// The bytes that gRPC puts before a message.
pub(crate) const MESSAGE_HEADER_BYTES: usize = 5;
/// The tag and the length of the only field of a `RangeStreamResponse` of 16 KiB to 2 MiB.
const USUAL_PART_PREFIX_BYTES: usize = 4;
/// The most bytes of a pair besides its key and value.
const PAIR_FRAMING_BYTES: usize = 3 * 6 + 4 * 11;
/// The most bytes of a response besides its pairs.
const REST_BYTES: usize = 64;
/// A buffer grows towards its expected size by this factor, so that growing copies little.
const GROWTH: usize = 16;

/// The first byte of a field, which holds its number and its wire type.
const fn bytes_tag(field: u8) -> u8 {
    field << 3 | 2
}

const fn number_tag(field: u8) -> u8 {
    field << 3
}

/// The gRPC message of a `RangeResponse`, or of a `RangeStreamResponse` that holds one. Keys and
/// values are copied straight into it, so a pair needs no allocation.
pub(crate) struct EncodedPairs {
    /// Space for what precedes the response, and then its field `kvs`.
    bytes: Vec<u8>,
    is_part: bool,
    expected_bytes: usize,
    count: usize,
    last_key: Range<usize>,
}

impl EncodedPairs {
    /// For a `RangeResponse` whose pairs will take about `expected_bytes`.
    pub fn for_range(expected_bytes: usize) -> EncodedPairs {
        EncodedPairs::new(false, expected_bytes)
    }

    /// The same for a `RangeStreamResponse`.
    pub fn for_part(expected_bytes: usize) -> EncodedPairs {
        EncodedPairs::new(true, expected_bytes)
    }

    fn new(is_part: bool, expected_bytes: usize) -> EncodedPairs {
        let prefix_bytes = if is_part { USUAL_PART_PREFIX_BYTES } else { 0 };
        let start = MESSAGE_HEADER_BYTES + prefix_bytes;
        EncodedPairs {
            bytes: vec![0; start],
            is_part,
            expected_bytes: start + expected_bytes + PAIR_FRAMING_BYTES + REST_BYTES,
            count: 0,
            last_key: 0..0,
        }
    }

    pub fn count(&self) -> usize {
        self.count
    }

    /// It is empty if there is no pair.
    pub fn last_key(&self) -> &[u8] {
        &self.bytes[self.last_key.clone()]
    }

    /// Appends the fields of `rest`, and returns the message with its gRPC header.
    pub fn finish(self, rest: &RangeResponse) -> Vec<u8> {
        let mut bytes = self.bytes;
        rest.encode(&mut bytes).expect("a vector grows");
        if self.is_part {
            let start = MESSAGE_HEADER_BYTES + USUAL_PART_PREFIX_BYTES;
            let mut prefix = vec![bytes_tag(1)];
            encode_varint((bytes.len() - start) as u64, &mut prefix);
            bytes.splice(MESSAGE_HEADER_BYTES..start, prefix);
        }
        let header = message_header(bytes.len() - MESSAGE_HEADER_BYTES);
        let header = header.expect("a response has at most 2 GiB");
        bytes[..MESSAGE_HEADER_BYTES].copy_from_slice(&header);
        // The memory budget counts only the length of a message that waits for its client.
        if bytes.len() < bytes.capacity() / 2 {
            bytes.shrink_to_fit();
        }
        bytes
    }

    /// Grows only with the pairs, because the memory budget has granted no more.
    fn make_room(&mut self, pair_bytes: usize) {
        let needed = self.bytes.len() + pair_bytes + REST_BYTES;
        if needed <= self.bytes.capacity() {
            return;
        }
        if needed > self.expected_bytes {
            self.bytes.reserve(needed - self.bytes.len());
            return;
        }
        let mut capacity = self.expected_bytes;
        while capacity / GROWTH >= needed {
            capacity /= GROWTH;
        }
        self.bytes.reserve_exact(capacity - self.bytes.len());
    }

    /// Appends a `KeyValue`. As in any protobuf message, empty fields are left out.
    fn append(&mut self, key: &[u8], trailer: &Record, value: &[u8]) {
        let length = bytes_field_length(key)
            + number_field_length(trailer.created)
            + number_field_length(trailer.at.revision)
            + number_field_length(trailer.version)
            + bytes_field_length(value)
            + number_field_length(trailer.lease);
        self.make_room(1 + encoded_len_varint(length as u64) + length);

        let to = &mut self.bytes;
        to.push(bytes_tag(2));
        encode_varint(length as u64, to);
        put_bytes(1, key, to);
        self.last_key = to.len() - key.len()..to.len();
        put_number(2, trailer.created, to);
        put_number(3, trailer.at.revision, to);
        put_number(4, trailer.version, to);
        put_bytes(5, value, to);
        put_number(6, trailer.lease, to);
        self.count += 1;
    }
}

impl Pairs for EncodedPairs {
    fn add(&mut self, found: &mut Found<'_>, with_value: bool) -> Result<(), LayerError> {
        let key = found.key();
        if with_value {
            let (trailer, value) = found.trailer_and_value()?;
            self.append(key, trailer, value);
        } else {
            self.append(key, found.trailer()?, &[]);
        }
        Ok(())
    }

    fn discard(&mut self) {
        if self.count > 0 {
            *self = EncodedPairs::new(self.is_part, 0);
        }
    }
}

fn bytes_field_length(bytes: &[u8]) -> usize {
    if bytes.is_empty() {
        return 0;
    }
    1 + encoded_len_varint(bytes.len() as u64) + bytes.len()
}

fn number_field_length(number: i64) -> usize {
    if number == 0 {
        return 0;
    }
    1 + encoded_len_varint(number as u64)
}

#[inline]
fn put_bytes(field: u8, bytes: &[u8], to: &mut Vec<u8>) {
    if !bytes.is_empty() {
        to.push(bytes_tag(field));
        encode_varint(bytes.len() as u64, to);
        to.extend_from_slice(bytes);
    }
}

#[inline]
fn put_number(field: u8, number: i64, to: &mut Vec<u8>) {
    if number != 0 {
        to.push(number_tag(field));
        encode_varint(number as u64, to);
    }
}
