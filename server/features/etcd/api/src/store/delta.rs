//! Changes that hold only what differs between two values.
//!
//! Kubernetes' objects have from a few hundred bytes to many KiB, and an update changes a few bytes.
//! Such a change is stored as a *delta*:
//! - The previous value is a block of LZ4, with the new value as its dictionary. Its length precedes
//!   it, in 4 little-endian bytes.
//! - The new value is left out, unless the change has a mark. It is either the key's newest value,
//!   or the previous value of the key's next change.
//!
//! So values are found from the present backwards, as for any read in the past: from the next mark
//! or the newest record, in at most 32 steps. No change depends on an older one, and compaction
//! stays a cut at the beginning of the log.

mod aligned;

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use bytes::Bytes;
use calamus_replication::layer::LayerError;
use lz4_flex::block;

use super::{Change, LOG, Position, Record};

/// In the first byte of a change.
const FLAG: u8 = 2;
/// The sizes of new values that get a delta. A shorter one gains too little, and LZ4 looks back no
/// further.
pub(super) const VALUE_BYTES: RangeInclusive<usize> = 256..=60_000;
/// Below this size, the library's search costs more than the bytes that it could save.
const SEARCHED_BYTES: usize = 512;

/// Encodes a change as a delta, if that suits its values.
pub(crate) fn encode(change: &Change) -> Option<Vec<u8>> {
    let value = change.new_value();
    let previous = change.previous_value();
    if !VALUE_BYTES.contains(&value.len()) || previous.len() > *VALUE_BYTES.end() {
        return None;
    }
    let block = match change.previous {
        Some(_) => compress(previous, value),
        None => Vec::new(),
    };
    let kept_value = if change.has_mark() { value } else { &[] };
    let mut bytes = change.encode_with(kept_value, &block);
    bytes[0] |= FLAG;
    Some(bytes)
}

/// An entry of the log.
pub(super) struct Stored {
    /// If it is a delta, everything but the two values is meaningful.
    pub change: Change,
    is_delta: bool,
}

impl Stored {
    pub fn decode(at: Position, bytes: Bytes) -> Result<Stored, LayerError> {
        let is_delta = bytes.first().is_some_and(|flags| flags & FLAG != 0);
        let change = Change::decode(at, bytes)?;
        Ok(Stored { change, is_delta })
    }

    /// Whether [`Self::expand`] needs the new record.
    pub fn lacks_new_value(&self) -> bool {
        self.is_delta && !self.change.has_mark()
    }

    /// The length of the previous value, or 0. It expands nothing.
    pub fn previous_value_bytes(&self) -> Result<usize, LayerError> {
        let Some(previous) = &self.change.previous else {
            return Ok(0);
        };
        if !self.is_delta {
            return Ok(previous.value.len());
        }
        let (length, _) = block::uncompressed_size(&previous.value)
            .map_err(|error| LayerError::unreadable(LOG, error))?;
        Ok(length)
    }

    /// The whole change. `written` is the record that it has written, if the caller has that.
    pub fn expand(mut self, written: Option<Record>) -> Result<Change, LayerError> {
        if !self.is_delta {
            return Ok(self.change);
        }
        if self.lacks_new_value() {
            self.change.new = written.filter(|record| record.at == self.change.at);
        } else if let Some(new) = &mut self.change.new {
            new.value = Bytes::copy_from_slice(&new.value);
        }
        // A slice would keep the delta in memory, where nothing counts it.
        self.change.key = Bytes::copy_from_slice(&self.change.key);
        let Some(new) = &self.change.new else {
            let revision = self.change.at.revision;
            let what = format!("it lacks a value of revision {revision}");
            return Err(LayerError::unreadable(LOG, what));
        };
        if let Some(previous) = &mut self.change.previous {
            previous.value = decompress(&previous.value, &new.value)?.into();
        }
        Ok(self.change)
    }
}

/// Records that a reader of the log has passed on its way back, and will need soon. Without them,
/// each change of a busy key would repeat that way.
#[derive(Default)]
pub(super) struct Passed {
    records: BTreeMap<Position, Record>,
    bytes: usize,
}

impl Passed {
    const MAX_BYTES: usize = 2 << 20;

    /// Keeps a record. If they take too much memory, drops those that are needed last.
    pub fn keep(&mut self, record: &Record) {
        if self.records.insert(record.at, record.clone()).is_none() {
            self.bytes += record.bytes();
        }
        while self.bytes > Self::MAX_BYTES
            && let Some((_, last)) = self.records.pop_last()
        {
            self.bytes -= last.bytes();
        }
    }

    /// Returns the record of this position, and drops the earlier ones.
    pub fn take(&mut self, at: Position) -> Option<Record> {
        loop {
            let first = self
                .records
                .first_entry()
                .filter(|first| *first.key() <= at);
            let record = first?.remove();
            self.bytes -= record.bytes();
            if record.at == at {
                return Some(record);
            }
        }
    }
}

fn compress(previous: &[u8], dictionary: &[u8]) -> Vec<u8> {
    if let Some(block) = aligned::compress(previous, dictionary) {
        return block;
    }
    if dictionary.len() < SEARCHED_BYTES {
        return aligned::without_matches(previous);
    }
    block::compress_prepend_size_with_dict(previous, dictionary)
}

fn decompress(delta: &[u8], dictionary: &[u8]) -> Result<Vec<u8>, LayerError> {
    let unreadable = |error| LayerError::unreadable(LOG, error);
    let (length, compressed) = block::uncompressed_size(delta).map_err(unreadable)?;
    let most = length.min(*VALUE_BYTES.end());
    let value = block::decompress_with_dict(compressed, most, dictionary).map_err(unreadable)?;
    if value.len() != length {
        return Err(LayerError::unreadable(LOG, "a delta has a wrong length"));
    }
    Ok(value)
}

#[cfg(test)]
mod tests {
    use calamus_fuzz::Fuzz;

    use super::*;

    #[test]
    fn a_value_returns_from_its_delta_to_an_unrelated_one() {
        for new_bytes in [*VALUE_BYTES.start(), SEARCHED_BYTES] {
            let new = vec![7; new_bytes];
            for previous_bytes in [0, 1, 14, 15, 16, 269, 270, 271, *VALUE_BYTES.end()] {
                let previous: Vec<u8> = (0..previous_bytes).map(|place| place as u8).collect();
                let delta = compress(&previous, &new);
                assert_eq!(decompress(&delta, &new).unwrap(), previous);
            }
        }
    }

    #[test]
    fn a_delta_that_is_shorter_than_it_says_is_unreadable() {
        let why = decompress(b"\x05\0\0\0\x40wren", b"").unwrap_err();
        assert!(why.to_string().contains("a wrong length"), "{why}");
    }

    #[test]
    fn a_block_without_matches_has_the_bytes_that_the_format_gives_it() {
        assert_eq!(aligned::without_matches(b"wren"), b"\x04\0\0\0\x40wren");
        assert_eq!(aligned::without_matches(b""), [0; 5]);
    }

    /// Stored data must stay readable, so these bytes never change.
    #[test]
    fn a_stored_delta_expands_only_with_its_own_new_record() {
        let number = |last: u8| [0, 0, 0, 0, 0, 0, 0, last];
        let trailer = |revision, version| {
            [
                &number(2)[..],
                &number(revision),
                &[0; 4],
                &number(version),
                &number(0),
            ]
            .concat()
        };
        // 11 bytes: 6 from 10 before the end of the dictionary, then 5 literals.
        let delta = b"\x0b\0\0\0\x02\x0a\0\x50swift";
        let bytes = [
            &[2, 0, 1, 0, 0, 0, 36, b'k'][..],
            &trailer(5, 2),
            delta,
            &trailer(2, 1),
        ]
        .concat();
        let at = Position::start_of(5);
        let stored = || Stored::decode(at, bytes.clone().into()).unwrap();
        let written = Record {
            value: "bird: wren".into(),
            created: 2,
            at,
            version: 2,
            lease: 0,
        };

        let change = stored().expand(Some(written.clone())).unwrap();
        assert_eq!(change.new, Some(written.clone()));
        assert_eq!(change.previous.unwrap().value, "bird: swift");
        let later = Record {
            at: Position::start_of(6),
            ..written
        };
        assert!(stored().expand(Some(later)).is_err() && stored().expand(None).is_err());
    }

    /// The parts are a stored change, and the value that it has written.
    #[test]
    fn fuzz_etcd_change() {
        let at = Position::start_of(5);
        let record = |value: &[u8], version| Record {
            value: Bytes::copy_from_slice(value),
            created: 2,
            at,
            version,
            lease: 0,
        };
        let new: Vec<u8> = (0..600).map(|place| (place % 251) as u8).collect();
        let samples = [2, super::super::layout::MARK_EVERY].map(|version| {
            let change = Change {
                at,
                key: "key".into(),
                new: Some(record(&new, version)),
                previous: Some(record(&[&new[..200], b"old", &new[210..]].concat(), 1)),
            };
            calamus_fuzz::join([&encode(&change).unwrap(), &new])
        });
        Fuzz::new(samples).max_bytes(8192).run(|input| {
            let [bytes, value] = calamus_fuzz::split(input).try_into().ok()?;
            let delta = compress(bytes, value);
            assert_eq!(decompress(&delta, value).unwrap(), bytes);

            let stored = Stored::decode(at, Bytes::copy_from_slice(bytes)).ok()?;
            let announced_bytes = stored.previous_value_bytes().ok()?;
            let change = stored.expand(Some(record(value, 2))).ok()?;
            assert_eq!(change.previous_value().len(), announced_bytes);
            let again = encode(&change).unwrap_or_else(|| change.encode());
            let stored = Stored::decode(at, again.into()).unwrap();
            let written = change.new.clone().map(|new| Record { at, ..new });
            let again = stored.expand(written).unwrap();
            assert_eq!((again.key, again.previous), (change.key, change.previous));
            Some(())
        });
    }
}
