//! A key that a scan has found. Its record is read only as far as the visitor asks for it.

use bytes::Bytes;
use calamus_engine::Value;
use calamus_proto::etcd::mvccpb::KeyValue;
use calamus_replication::layer::LayerError;

use super::layout::TRAILER_BYTES;
use super::view::ENTRY_BYTES;
use super::{Budget, Record};

/// Reading a trailer costs at most a page.
const TRAILER_COST_BYTES: usize = 8 << 10;

/// A key and its record at the revision of a scan.
pub(crate) struct Found<'a> {
    key: &'a [u8],
    value_bytes: usize,
    /// What is known of the record so far. Its value is empty until the source is `Record`.
    record: Option<Record>,
    source: Source<'a>,
}

/// Where the value is.
enum Source<'a> {
    /// In the tree of the keys.
    Tree(InTree<'a>),
    /// In the history, from which this function rebuilds the record.
    History(&'a mut dyn FnMut() -> Result<Record, LayerError>),
    Record,
}

struct InTree<'a> {
    stored: Value<'a>,
    /// A copy of a record that has pages of its own, or empty. All keys of a scan use one buffer.
    buffer: &'a mut Vec<u8>,
    budget: &'a Budget,
    spent_bytes: usize,
}

impl InTree<'_> {
    /// Raises what this key has cost to `bytes`.
    fn spend_up_to(&mut self, bytes: usize) -> Result<(), LayerError> {
        if bytes > self.spent_bytes {
            self.budget.take(bytes - self.spent_bytes)?;
            self.spent_bytes = bytes;
        }
        Ok(())
    }

    #[inline]
    fn trailer(&mut self) -> Result<Record, LayerError> {
        self.spend_up_to(self.stored.len().min(TRAILER_COST_BYTES))?;
        if self.buffer.is_empty() {
            Record::decode_trailer(&self.stored.tail()?)
        } else {
            Record::decode_trailer(self.buffer)
        }
    }

    fn bytes(&mut self) -> Result<&[u8], LayerError> {
        self.spend_up_to(self.stored.len())?;
        if let Some(bytes) = self.stored.as_slice() {
            return Ok(bytes);
        }
        if self.buffer.is_empty() {
            self.stored.copy_to(self.buffer)?;
        }
        Ok(self.buffer)
    }

    fn record(&mut self) -> Result<Record, LayerError> {
        self.spend_up_to(self.stored.len())?;
        if self.buffer.is_empty() {
            Record::decode(self.stored.to_vec()?.into())
        } else {
            Record::copied_from(self.buffer)
        }
    }
}

impl<'a> Found<'a> {
    /// An entry of the tree of the keys.
    #[inline]
    pub(super) fn in_tree(
        key: &'a [u8],
        stored: Value<'a>,
        buffer: &'a mut Vec<u8>,
        budget: &'a Budget,
    ) -> Result<Found<'a>, LayerError> {
        budget.take(ENTRY_BYTES)?;
        buffer.clear();
        Ok(Found {
            key,
            value_bytes: Record::value_bytes(stored.len())?,
            record: None,
            source: Source::Tree(InTree {
                stored,
                buffer,
                budget,
                spent_bytes: ENTRY_BYTES,
            }),
        })
    }

    /// An earlier version, of which `trailer` is known.
    pub(super) fn in_history(
        key: &'a [u8],
        trailer: Record,
        value_bytes: usize,
        rebuild: &'a mut dyn FnMut() -> Result<Record, LayerError>,
    ) -> Found<'a> {
        Found {
            key,
            value_bytes,
            record: Some(trailer),
            source: Source::History(rebuild),
        }
    }

    pub(super) fn whole(key: &'a [u8], record: Record) -> Found<'a> {
        Found {
            key,
            value_bytes: record.value.len(),
            record: Some(record),
            source: Source::Record,
        }
    }

    pub fn key(&self) -> &'a [u8] {
        self.key
    }

    /// The length of the value. It reads nothing.
    pub fn value_bytes(&self) -> usize {
        self.value_bytes
    }

    /// The record, whose value may be left out.
    #[inline]
    pub fn trailer(&mut self) -> Result<&Record, LayerError> {
        if self.record.is_none()
            && let Source::Tree(in_tree) = &mut self.source
        {
            self.record = Some(in_tree.trailer()?);
        }
        Ok(self.record.as_ref().expect("other sources begin with it"))
    }

    /// The same as [`Self::trailer`], and the value. A value in a leaf is not copied.
    pub fn trailer_and_value(&mut self) -> Result<(&Record, &[u8]), LayerError> {
        if let Source::History(rebuild) = &mut self.source {
            self.record = Some(rebuild()?);
            self.source = Source::Record;
        }
        let Source::Tree(in_tree) = &mut self.source else {
            let record = self.record.as_ref().expect("it is the source");
            return Ok((record, &record.value));
        };
        let bytes = in_tree.bytes()?;
        let trailer = self.record.insert(Record::decode_trailer(bytes)?);
        Ok((trailer, &bytes[..bytes.len() - TRAILER_BYTES]))
    }

    /// The whole record.
    pub fn record(&mut self) -> Result<Record, LayerError> {
        match &mut self.source {
            Source::Tree(in_tree) => in_tree.record(),
            Source::History(rebuild) => rebuild(),
            Source::Record => self.trailer().cloned(),
        }
    }

    /// The pair of a response.
    pub fn pair(&mut self, with_value: bool) -> Result<KeyValue, LayerError> {
        let record = if with_value {
            self.record()?
        } else {
            Record {
                value: Bytes::new(),
                ..*self.trailer()?
            }
        };
        Ok(record.into_pair(Bytes::copy_from_slice(self.key)))
    }
}
