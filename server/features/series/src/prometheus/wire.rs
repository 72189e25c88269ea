//! The messages of Prometheus' protocols, as far as they are used here. Each body is one protobuf
//! message in one block of Snappy. A label has the same fields as a [`SeriesLabel`].

use calamus_host::service::memory::error_of;
use calamus_memory::{Account, Reservation};
use calamus_proto::v1::SeriesLabel;
use calamus_replication::error::{TxnError, reason};
use prost::Message;
use prost::encoding::{DecodeContext, WireType, decode_key, decode_varint, skip_field};

/// The fields of a write request.
pub const SERIES: u32 = 1;
pub const METADATA: u32 = 3;
/// The fields of a series.
pub const LABEL: u32 = 1;
pub const SAMPLE: u32 = 2;
pub const EXEMPLAR: u32 = 3;
pub const HISTOGRAM: u32 = 4;

/// The type of answer that has plain samples.
pub const SAMPLES_ANSWER: i32 = 0;

#[derive(Message)]
pub struct Sample {
    /// The bits of a `double`. As a float, -0 would equal the default, and be left out.
    #[prost(fixed64, tag = "1")]
    pub value_bits: u64,
    #[prost(int64, tag = "2")]
    pub time_ms: i64,
}

#[derive(Message)]
pub struct Series {
    #[prost(message, repeated, tag = "1")]
    pub labels: Vec<SeriesLabel>,
    #[prost(message, repeated, tag = "2")]
    pub samples: Vec<Sample>,
}

#[derive(Message)]
pub struct ReadRequest {
    #[prost(message, repeated, tag = "1")]
    pub queries: Vec<Query>,
    /// Empty means [`SAMPLES_ANSWER`].
    #[prost(int32, repeated, tag = "2")]
    pub accepted_answers: Vec<i32>,
}

/// Both times are inclusive.
#[derive(Message)]
pub struct Query {
    #[prost(int64, tag = "1")]
    pub first_ms: i64,
    #[prost(int64, tag = "2")]
    pub last_ms: i64,
    #[prost(message, repeated, tag = "3")]
    pub matchers: Vec<Matcher>,
}

#[derive(Message)]
pub struct Matcher {
    /// It has the numbers of Calamus' own operators.
    #[prost(int32, tag = "1")]
    pub operator: i32,
    #[prost(string, tag = "2")]
    pub name: String,
    #[prost(string, tag = "3")]
    pub value: String,
}

#[derive(Message)]
pub struct ReadResponse {
    /// One for each query.
    #[prost(message, repeated, tag = "1")]
    pub results: Vec<QueryResult>,
}

#[derive(Message)]
pub struct QueryResult {
    #[prost(message, repeated, tag = "1")]
    pub series: Vec<Series>,
}

/// A small entry takes this many times its bytes once it is decoded.
const DECODED_FACTOR: usize = 32;
/// No more than this is decoded at once.
const MOST_DECODED_BYTES: usize = 4 << 20;

/// Checks the length that a body announces, and reserves the memory for it: decompressed,
/// translated, sent on to the leader, and a part of it decoded.
///
/// It enlarges the reservation that the port has made for the body. A second one could find the
/// client's share taken by the first, at every attempt.
pub fn reserve(account: &Account, body: &[u8], max_bytes: usize) -> Result<Reservation, TxnError> {
    let bytes = snap::raw::decompress_len(body).map_err(malformed)?;
    if bytes > max_bytes {
        let text =
            format!("the body announces {bytes} bytes, and the limit is {max_bytes}; split it");
        return Err(TxnError::invalid(reason::TXN_TOO_LARGE, text));
    }
    let decoded_bytes = MOST_DECODED_BYTES.min(DECODED_FACTOR * bytes);
    let needed_bytes = 2 * body.len() + 3 * bytes + decoded_bytes;
    let mut memory = account.take_requests().pop().unwrap_or_default();
    account
        .cover_request(&mut memory, needed_bytes)
        .map_err(error_of)?;
    Ok(memory)
}

/// The body must have passed [`reserve`].
pub fn decompress(body: &[u8]) -> Result<Vec<u8>, TxnError> {
    snap::raw::Decoder::new()
        .decompress_vec(body)
        .map_err(malformed)
}

/// Takes the next nested message from `rest`, with the number of its field. So a list can be
/// counted, and refused, before all of it is decoded.
pub fn next_entry<'a>(rest: &mut &'a [u8]) -> Result<Option<(u32, &'a [u8])>, TxnError> {
    while !rest.is_empty() {
        let (field, wire_type) = decode_key(rest).map_err(malformed)?;
        if wire_type != WireType::LengthDelimited {
            skip_field(wire_type, field, rest, DecodeContext::default()).map_err(malformed)?;
            continue;
        }
        let length = decode_varint(rest).map_err(malformed)?;
        let entry = rest.split_off(..length as usize);
        let entry = entry.ok_or_else(|| malformed("a field is cut off"))?;
        return Ok(Some((field, entry)));
    }
    Ok(None)
}

pub fn malformed(why: impl std::fmt::Display) -> TxnError {
    let text = format!("the body is malformed: {why}; send protobuf in Snappy's block format");
    TxnError::invalid(reason::BAD_OPERATION, text)
}
