//! Decodes the operations of a frame, with their values.
//!
//! Decoding copies keys, but not values that are stored in pages. A contiguous value is a slice of
//! the frame. A value that spans a run of pages is assembled on request.

use std::ops::Bound;

use bytes::{Bytes, BytesMut};
use calamus_disk::ids::TxnId;
use calamus_disk::le::u16_at;

use crate::journal::{Frame, FrameKind};
use crate::store::record::{OperationKind, OperationView, ValueAt};
use crate::store::record::{Record, RecordError, RecordHeader};
use crate::tree::page::{PAGE_BYTES, PAGE_HEADER_BYTES};

/// The value bytes in each page of a run.
const RUN_PAGE_BYTES: usize = PAGE_BYTES - PAGE_HEADER_BYTES;

/// A frame with its decoded changes. The reader's [`FeedPosition`](super::FeedPosition) decides
/// whether they are void.
#[derive(Clone, Debug)]
pub struct FrameChanges {
    frame: Frame,
    record: Option<(RecordHeader, Vec<String>, Vec<Change>)>,
}

/// One operation of a transaction.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Change {
    /// The transaction.
    pub txn: TxnId,
    /// The tree, as an index into [`FrameChanges::trees`].
    pub tree: u16,
    /// The operation.
    pub kind: ChangeKind,
}

/// The effect of an operation. Exhaustive, like [`OperationKind`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ChangeKind {
    /// Wrote a key.
    Put {
        /// The key.
        key: Bytes,
        /// The new value.
        value: ChangedValue,
    },
    /// Deleted an existing key with all its values.
    Delete {
        /// The key.
        key: Bytes,
    },
    /// Deleted a non-empty range of keys.
    DeleteRange {
        /// The range.
        range: KeyBounds,
    },
    /// Created a tree.
    CreateTree {
        /// Whether it is a multi-value tree.
        multi: bool,
    },
    /// Dropped the tree.
    DropTree,
    /// Renamed the tree.
    RenameTree {
        /// The new name.
        new_name: String,
    },
    /// Added a value under a key of a multi-value tree.
    AddValue {
        /// The key.
        key: Bytes,
        /// The value.
        value: ChangedValue,
    },
    /// Removed a value. Removing the last value also removes the key.
    RemoveValue {
        /// The key.
        key: Bytes,
        /// The value.
        value: ChangedValue,
    },
    /// Removed a range of a key's values. Removing the last value also removes the key.
    RemoveValues {
        /// The key.
        key: Bytes,
        /// The range of values.
        range: KeyBounds,
    },
}

/// A value inside a frame.
#[derive(Clone, PartialEq, Eq)]
pub struct ChangedValue(ValueLayout);

#[derive(Clone, PartialEq, Eq)]
enum ValueLayout {
    Whole(Bytes),
    /// The page images of a run, and the length of the value.
    Run(Bytes, usize),
}

impl ChangedValue {
    /// Its length, in bytes.
    #[must_use]
    #[allow(clippy::len_without_is_empty, reason = "no caller needs `is_empty`")]
    pub fn len(&self) -> usize {
        match &self.0 {
            ValueLayout::Whole(bytes) => bytes.len(),
            ValueLayout::Run(_, length) => *length,
        }
    }

    /// Returns the value: a slice of the frame, or a copy if the value spans pages.
    #[must_use]
    pub fn to_bytes(&self) -> Bytes {
        match &self.0 {
            ValueLayout::Whole(bytes) => bytes.clone(),
            ValueLayout::Run(images, length) => {
                let mut value = BytesMut::with_capacity(*length);
                for image in images.chunks(PAGE_BYTES) {
                    let part = &image[PAGE_HEADER_BYTES..];
                    value.extend_from_slice(&part[..part.len().min(length - value.len())]);
                }
                value.freeze()
            }
        }
    }
}

impl std::fmt::Debug for ChangedValue {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} bytes", self.len())
    }
}

/// The range that was passed to an operation.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct KeyBounds {
    /// The lower bound. An unbounded start is represented as an included empty key.
    pub start: Bound<Bytes>,
    /// The upper bound.
    pub end: Bound<Bytes>,
}

impl KeyBounds {
    fn new(bits: u8, start: Bytes, end: Bytes) -> Option<Self> {
        let start = if bits & 1 == 1 {
            Bound::Excluded(start)
        } else {
            Bound::Included(start)
        };
        let end = match bits & 6 {
            0 => Bound::Unbounded,
            2 => Bound::Excluded(end),
            4 => Bound::Included(end),
            _ => return None,
        };
        Some(Self { start, end })
    }
}

impl FrameChanges {
    /// Decodes a frame.
    ///
    /// # Errors
    /// If its record is malformed or refers to bytes outside the frame.
    pub fn decode(frame: Frame) -> Result<Self, RecordError> {
        if frame.kind() != FrameKind::Record {
            return Ok(Self {
                frame,
                record: None,
            });
        }
        let payload = frame.payload().bytes();
        let Record {
            header,
            trees,
            operations,
            ..
        } = Record::decode(payload)?;
        let contradiction = || RecordError {
            offset: 0,
            what: "an operation that contradicts its record",
        };
        let mut changes: Vec<Change> = Vec::with_capacity(operations.len());
        for operation in operations {
            let txn = TxnId(header.first_txn.0 + u64::from(operation.txn));
            let in_order =
                changes.last().is_none_or(|last| last.txn <= txn) && txn <= header.last_txn;
            let tree = operation.tree;
            let Some(kind) = kind_of(operation, payload) else {
                return Err(contradiction());
            };
            if !in_order {
                return Err(contradiction());
            }
            changes.push(Change { txn, tree, kind });
        }
        Ok(Self {
            record: Some((header, trees, changes)),
            frame,
        })
    }

    /// The frame.
    #[must_use]
    pub fn frame(&self) -> &Frame {
        &self.frame
    }

    /// The tree names that [`Change::tree`] indexes.
    #[must_use]
    pub fn trees(&self) -> &[String] {
        self.record.as_ref().map_or(&[], |(_, trees, _)| trees)
    }

    /// The wall time of the batch, in microseconds since 1970; 0 if the frame holds no record.
    #[must_use]
    pub fn wall_time_micros(&self) -> u64 {
        self.record
            .as_ref()
            .map_or(0, |(header, ..)| header.wall_time_micros)
    }

    pub(super) fn header(&self) -> Option<&RecordHeader> {
        self.record.as_ref().map(|(header, ..)| header)
    }

    /// The last `count` changes. Use it to get the result of
    /// [`FeedPosition::take`](super::FeedPosition::take) again after that borrow has ended.
    ///
    /// # Panics
    /// If there are fewer than `count` changes.
    #[must_use]
    pub fn last(&self, count: usize) -> &[Change] {
        &self.all()[self.all().len() - count..]
    }

    /// All changes, whether they are void or not.
    pub(super) fn all(&self) -> &[Change] {
        self.record.as_ref().map_or(&[], |(.., changes)| changes)
    }
}

/// Decodes one operation. Returns `None` if its value is missing or malformed.
fn kind_of(operation: OperationView, payload: &Bytes) -> Option<ChangeKind> {
    let OperationView {
        kind, key, value, ..
    } = operation;
    let key = Bytes::from(key);
    Some(match kind {
        OperationKind::Put => ChangeKind::Put {
            key,
            value: value_of(value, payload)?,
        },
        OperationKind::Delete => ChangeKind::Delete { key },
        OperationKind::DeleteRange => {
            let bounds = value_of(value, payload)?.to_bytes();
            let bits = *bounds.first()?;
            ChangeKind::DeleteRange {
                range: KeyBounds::new(bits, key, bounds.slice(1..))?,
            }
        }
        OperationKind::CreateTree => ChangeKind::CreateTree { multi: false },
        OperationKind::CreateMultiTree => ChangeKind::CreateTree { multi: true },
        OperationKind::DropTree => ChangeKind::DropTree,
        OperationKind::RenameTree => {
            let name = value_of(value, payload)?.to_bytes();
            ChangeKind::RenameTree {
                new_name: String::from_utf8(name.into()).ok()?,
            }
        }
        OperationKind::AddValue => ChangeKind::AddValue {
            key,
            value: value_of(value, payload)?,
        },
        OperationKind::RemoveValue => ChangeKind::RemoveValue {
            key,
            value: value_of(value, payload)?,
        },
        OperationKind::RemoveValues => {
            let bounds = value_of(value, payload)?.to_bytes();
            let bits = *bounds.first()?;
            let length = u16_at(bounds.get(1..3)?, 0);
            let end = 3 + usize::from(length);
            if end > bounds.len() {
                return None;
            }
            let range = KeyBounds::new(bits, bounds.slice(3..end), bounds.slice(end..))?;
            ChangeKind::RemoveValues { key, range }
        }
    })
}

fn value_of(value: ValueAt, payload: &Bytes) -> Option<ChangedValue> {
    let slice = |offset: u32, length: usize| {
        let start = offset as usize;
        let end = start.checked_add(length)?;
        if end > payload.len() {
            return None;
        }
        Some(payload.slice(start..end))
    };
    Some(ChangedValue(match value {
        ValueAt::None => return None,
        ValueAt::Inline(bytes) => ValueLayout::Whole(bytes.into()),
        ValueAt::Span(offset, length) => ValueLayout::Whole(slice(offset, length as usize)?),
        ValueAt::Run(offset, length) => {
            let length = length as usize;
            let images = slice(offset, length.div_ceil(RUN_PAGE_BYTES) * PAGE_BYTES)?;
            ValueLayout::Run(images, length)
        }
    }))
}
