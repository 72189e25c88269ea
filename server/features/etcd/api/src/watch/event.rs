//! A change that all its watchers share, and that is encoded once for all of them.

use std::sync::OnceLock;

use calamus_proto::etcd::mvccpb::KeyValue;
use prost::Message;

use crate::store::{Change, Record};

/// The keys of the length-delimited fields `WatchResponse.events`, `Event.kv`, `Event.prev_kv` and
/// `KeyValue.value`.
const EVENTS_KEY: u8 = 11 << 3 | 2;
const PAIR_KEY: u8 = 2 << 3 | 2;
const PREVIOUS_KEY: u8 = 3 << 3 | 2;
const VALUE_KEY: u8 = 5 << 3 | 2;

/// The memory of a shared change and its two encodings, without keys and values.
const OVERHEAD_BYTES: usize = 512;

pub(super) struct SharedChange {
    pub change: Change,
    /// Without and with the previous value.
    encodings: [OnceLock<Encoding>; 2],
}

/// An event as a field of its response, without its values. Protobuf allows each value to come last
/// in its pair, so the values are sent from the change, and are not copied here.
struct Encoding {
    heads: Vec<u8>,
    /// The new value belongs at this offset of `heads`, and the previous value at the end.
    new_value_at: usize,
}

impl SharedChange {
    pub fn new(change: Change) -> SharedChange {
        SharedChange {
            change,
            encodings: Default::default(),
        }
    }

    pub fn revision(&self) -> i64 {
        self.change.at.revision
    }

    /// The most memory that it takes, in bytes. The two encodings hold the key three times.
    pub fn memory_bytes(&self) -> usize {
        self.change.bytes() + 3 * self.change.key.len() + OVERHEAD_BYTES
    }

    /// Together, these are the event as a field of its response.
    pub fn segments(&self, wants_previous: bool) -> [&[u8]; 4] {
        let change = &self.change;
        let with_previous = wants_previous && change.previous.is_some();
        let encoding = self.encodings[usize::from(with_previous)]
            .get_or_init(|| Encoding::new(change, with_previous));
        let (before, after) = encoding.heads.split_at(encoding.new_value_at);
        let previous = if with_previous {
            value_of(&change.previous)
        } else {
            &[]
        };
        [before, value_of(&change.new), after, previous]
    }

    /// The size of the event as a field of its response.
    pub fn encoded_bytes(&self, wants_previous: bool) -> usize {
        let segments = self.segments(wants_previous);
        segments.iter().map(|segment| segment.len()).sum()
    }
}

fn value_of(record: &Option<Record>) -> &[u8] {
    match record {
        Some(record) => &record.value,
        None => &[],
    }
}

impl Encoding {
    fn new(change: &Change, with_previous: bool) -> Encoding {
        let mut event = change.to_event(with_previous);
        let event_bytes = event.encoded_len();
        let pair = event.kv.take().expect("each event has a pair");
        let previous = event.prev_kv.take();

        let pairs = 1 + usize::from(with_previous);
        let mut heads = Vec::with_capacity(pairs * (change.key.len() + 48));
        begin_field(&mut heads, EVENTS_KEY, event_bytes);
        event.encode(&mut heads).expect("a vector grows");
        begin_pair(&mut heads, PAIR_KEY, pair);
        let new_value_at = heads.len();
        if let Some(previous) = previous {
            begin_pair(&mut heads, PREVIOUS_KEY, previous);
        }
        Encoding {
            heads,
            new_value_at,
        }
    }
}

/// Encodes all of a pair but the bytes of its value.
fn begin_pair(heads: &mut Vec<u8>, field_key: u8, mut pair: KeyValue) {
    begin_field(heads, field_key, pair.encoded_len());
    let value = std::mem::take(&mut pair.value);
    pair.encode(heads).expect("a vector grows");
    if !value.is_empty() {
        begin_field(heads, VALUE_KEY, value.len());
    }
}

fn begin_field(heads: &mut Vec<u8>, field_key: u8, length: usize) {
    heads.push(field_key);
    prost::encode_length_delimiter(length, heads).expect("a vector grows");
}
