//! The bytes of records, changes and marks. All numbers are big endian.
//!
//! ```text
//! position   revision 8 | sub 4
//! record     value | create revision 8 | position 12 | version 8 | lease 8
//! change     flags 1 | key length 2 | new record's length 4 | key | new record | previous record
//! mark       key, with 00 as 00 FF | 00 01 | position
//! ```
//!
//! A missing record has length 0. The flag 1 says that the change has a mark, and 2 that it is a
//! [delta](super::delta).

use bytes::{Buf, BufMut, Bytes};
use calamus_engine::MAX_KEY_BYTES;
use calamus_engine::tree::btree::TAIL_BYTES;
use calamus_proto::etcd::mvccpb::event::EventType;
use calamus_proto::etcd::mvccpb::{Event, KeyValue};
use calamus_replication::layer::LayerError;

use super::{KEYS, LOG, MARKS};

/// The bytes of a record that follow its value.
pub(crate) const TRAILER_BYTES: usize = 36;
const _: () = assert!(TRAILER_BYTES <= TAIL_BYTES, "the engine reads it alone");
pub(super) const CHANGE_HEADER_BYTES: usize = 7;
/// Of a key's versions, one in so many has a mark.
pub(super) const MARK_EVERY: i64 = 32;

/// Whether a key may be stored: up to 2,032 bytes, of which zero bytes count twice.
#[must_use]
pub fn key_fits(key: &[u8]) -> bool {
    const LONGEST: usize = MAX_KEY_BYTES - 16;
    key.len() <= LONGEST / 2 || key.len() + key.iter().filter(|byte| **byte == 0).count() <= LONGEST
}

/// The place of a change in the history.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Position {
    pub revision: i64,
    /// The number of the change within its revision.
    pub sub: u32,
}

impl Position {
    pub const BYTES: usize = 12;

    pub fn start_of(revision: i64) -> Position {
        Position { revision, sub: 0 }
    }

    pub fn encode(self) -> [u8; Self::BYTES] {
        let mut bytes = [0; Self::BYTES];
        bytes[..8].copy_from_slice(&self.revision.to_be_bytes());
        bytes[8..].copy_from_slice(&self.sub.to_be_bytes());
        bytes
    }

    pub fn decode(mut bytes: &[u8]) -> Result<Position, LayerError> {
        if bytes.len() != Self::BYTES {
            return Err(LayerError::unreadable(
                LOG,
                "a position is not 12 bytes long",
            ));
        }
        Ok(Position {
            revision: bytes.get_i64(),
            sub: bytes.get_u32(),
        })
    }
}

/// One version of a key.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Record {
    pub value: Bytes,
    pub created: i64,
    pub at: Position,
    pub version: i64,
    pub lease: i64,
}

impl Record {
    pub fn bytes(&self) -> usize {
        self.value.len() + TRAILER_BYTES
    }

    pub fn encode(&self, to: &mut Vec<u8>) {
        self.encode_with(&self.value, to);
    }

    /// Like [`Self::encode`], with other bytes in place of its value.
    fn encode_with(&self, value: &[u8], to: &mut Vec<u8>) {
        to.put_slice(value);
        to.put_i64(self.created);
        to.put_slice(&self.at.encode());
        to.put_i64(self.version);
        to.put_i64(self.lease);
    }

    /// The length of the value in a record of `record_bytes`.
    pub fn value_bytes(record_bytes: usize) -> Result<usize, LayerError> {
        let bytes = record_bytes.checked_sub(TRAILER_BYTES);
        bytes.ok_or_else(|| LayerError::unreadable(KEYS, "a record is too short"))
    }

    pub fn decode(mut bytes: Bytes) -> Result<Record, LayerError> {
        let trailer = Record::decode_trailer(&bytes)?;
        bytes.truncate(bytes.len() - TRAILER_BYTES);
        Ok(Record {
            value: bytes,
            ..trailer
        })
    }

    /// Like [`Self::decode`], for bytes that it must copy.
    pub fn copied_from(bytes: &[u8]) -> Result<Record, LayerError> {
        let trailer = Record::decode_trailer(bytes)?;
        let value = &bytes[..bytes.len() - TRAILER_BYTES];
        Ok(Record {
            value: Bytes::copy_from_slice(value),
            ..trailer
        })
    }

    /// The record that ends with these bytes, without its value.
    pub fn decode_trailer(bytes: &[u8]) -> Result<Record, LayerError> {
        let mut trailer = &bytes[Record::value_bytes(bytes.len())?..];
        let created = trailer.get_i64();
        let at = Position {
            revision: trailer.get_i64(),
            sub: trailer.get_u32(),
        };
        let version = trailer.get_i64();
        let lease = trailer.get_i64();
        Ok(Record {
            value: Bytes::new(),
            created,
            at,
            version,
            lease,
        })
    }

    pub fn into_pair(self, key: Bytes) -> KeyValue {
        let Record {
            value,
            created,
            at,
            version,
            lease,
        } = self;
        KeyValue {
            key,
            create_revision: created,
            mod_revision: at.revision,
            version,
            value,
            lease,
        }
    }
}

/// A put, or a delete if it has no new record.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Change {
    pub at: Position,
    pub key: Bytes,
    pub new: Option<Record>,
    pub previous: Option<Record>,
}

impl Change {
    pub fn bytes(&self) -> usize {
        let new_bytes = self.new.as_ref().map_or(0, Record::bytes);
        let previous_bytes = self.previous.as_ref().map_or(0, Record::bytes);
        CHANGE_HEADER_BYTES + self.key.len() + new_bytes + previous_bytes
    }

    pub fn has_mark(&self) -> bool {
        self.new
            .as_ref()
            .is_none_or(|new| new.version % MARK_EVERY == 0)
    }

    pub fn new_value(&self) -> &[u8] {
        self.new.as_ref().map_or(&[], |record| &record.value)
    }

    pub fn previous_value(&self) -> &[u8] {
        self.previous.as_ref().map_or(&[], |record| &record.value)
    }

    pub fn encode(&self) -> Vec<u8> {
        self.encode_with(self.new_value(), self.previous_value())
    }

    /// Like [`Self::encode`], with other bytes in place of the values of its records.
    pub(super) fn encode_with(&self, new_value: &[u8], previous_value: &[u8]) -> Vec<u8> {
        let new_bytes = match self.new {
            Some(_) => new_value.len() + TRAILER_BYTES,
            None => 0,
        };
        let most_previous_bytes = previous_value.len() + TRAILER_BYTES;
        let most_bytes = CHANGE_HEADER_BYTES + self.key.len() + new_bytes + most_previous_bytes;
        let mut to = Vec::with_capacity(most_bytes);
        to.put_u8(self.has_mark().into());
        to.put_u16(u16::try_from(self.key.len()).expect("the key fits"));
        to.put_u32(u32::try_from(new_bytes).expect("a value fits a message"));
        to.put_slice(&self.key);
        if let Some(new) = &self.new {
            new.encode_with(new_value, &mut to);
        }
        if let Some(previous) = &self.previous {
            previous.encode_with(previous_value, &mut to);
        }
        to
    }

    pub fn decode(at: Position, mut bytes: Bytes) -> Result<Change, LayerError> {
        let short = || LayerError::unreadable(LOG, "a change is too short");
        let mut header = bytes.get(1..CHANGE_HEADER_BYTES).ok_or_else(short)?;
        let key_bytes = usize::from(header.get_u16());
        let new_bytes = header.get_u32() as usize;
        bytes.advance(CHANGE_HEADER_BYTES);
        if bytes.len() < key_bytes + new_bytes {
            return Err(short());
        }
        let record = |bytes: Bytes| {
            if bytes.is_empty() {
                Ok(None)
            } else {
                Record::decode(bytes).map(Some)
            }
        };
        let key = bytes.split_to(key_bytes);
        let new = bytes.split_to(new_bytes);
        Ok(Change {
            at,
            key,
            new: record(new)?,
            previous: record(bytes)?,
        })
    }

    pub fn to_event(&self, with_previous: bool) -> Event {
        let pair = |record: &Record| record.clone().into_pair(self.key.clone());
        let deleted = || KeyValue {
            key: self.key.clone(),
            mod_revision: self.at.revision,
            ..KeyValue::default()
        };
        let kind = if self.new.is_some() {
            EventType::Put
        } else {
            EventType::Delete
        };
        let kv = Some(self.new.as_ref().map_or_else(deleted, pair));
        let prev_kv = if with_previous {
            self.previous.as_ref().map(pair)
        } else {
            None
        };
        Event {
            r#type: kind.into(),
            kv,
            prev_kv,
        }
    }
}

/// Marks sort by key, and then by position.
pub(crate) fn mark(key: &[u8], at: Position) -> Vec<u8> {
    let mut mark = Vec::with_capacity(key.len() + 16);
    for byte in key {
        mark.push(*byte);
        if *byte == 0 {
            mark.push(0xFF);
        }
    }
    mark.put_slice(&[0, 1]);
    mark.put_slice(&at.encode());
    mark
}

pub(crate) fn decode_mark(mark: &[u8]) -> Result<(Bytes, Position), LayerError> {
    let end = mark
        .len()
        .checked_sub(14)
        .ok_or_else(|| LayerError::unreadable(MARKS, "a mark is too short"))?;
    let mut key = Vec::with_capacity(end);
    let mut escaped = mark[..end].iter();
    while let Some(byte) = escaped.next() {
        key.push(*byte);
        if *byte == 0 {
            escaped.next();
        }
    }
    Ok((key.into(), Position::decode(&mark[end + 2..])?))
}

/// The entry of `$etcd.leased`.
pub(crate) fn leased(lease: i64, key: &[u8]) -> Vec<u8> {
    [&lease.to_be_bytes(), key].concat()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Stored data must stay readable, so these bytes never change.
    #[test]
    fn a_change_has_its_documented_bytes() {
        let at = Position {
            revision: 5,
            sub: 1,
        };
        let new = Record {
            value: "v".into(),
            created: 2,
            at,
            version: 32,
            lease: 7,
        };
        let change = Change {
            at,
            key: "k".into(),
            new: Some(new),
            previous: None,
        };
        let number = |last: u8| [0, 0, 0, 0, 0, 0, 0, last];
        let bytes = [
            &[1, 0, 1, 0, 0, 0, 37][..],
            b"kv",
            &number(2),
            &number(5),
            &[0, 0, 0, 1],
            &number(32),
            &number(7),
        ]
        .concat();
        assert_eq!(change.encode(), bytes);
        assert_eq!(Change::decode(at, bytes.clone().into()).unwrap(), change);
        assert!(
            (0..bytes.len())
                .all(|length| Change::decode(at, bytes[..length].to_vec().into()).is_err())
        );
    }

    #[test]
    fn marks_sort_as_their_keys_and_the_longest_fits() {
        let keys: [&[u8]; 6] = [b"\0", b"a", b"a\0", b"a\0\0", b"a\0\xff", b"a\x01"];
        let positions = [Position::start_of(1), Position::start_of(1 << 60)];
        let marks: Vec<_> = keys
            .iter()
            .flat_map(|key| positions.map(|at| mark(key, at)))
            .collect();
        assert!(marks.is_sorted());
        assert_eq!(
            decode_mark(&marks[9]).unwrap(),
            (keys[4].into(), positions[1])
        );
        assert!(
            key_fits(&[0; 1016])
                && !key_fits(&[0; 1017])
                && key_fits(&[1; 2032])
                && !key_fits(&[1; 2033])
        );
        assert!(mark(&[0; 1016], positions[1]).len() <= MAX_KEY_BYTES);
    }
}
