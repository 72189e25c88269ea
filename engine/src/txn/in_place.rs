//! Handles that write in place: a cursor that changes its tree, and a value that is filled in its
//! pages.

use std::io;

use calamus_disk::ids::{PageNumber, TxnId};

use super::batch::Batch;
use super::error::BatchError;
use super::pages::BatchPages;
use crate::tree::btree::multi::Keys;
use crate::tree::btree::{CursorState, Entry, PageStore, ReadError, ValueLocation};
use crate::tree::page::{PAGE_BYTES, PAGE_HEADER_BYTES};

/// A cursor that can change its tree. See [`Batch::cursor_mut`].
///
/// Its position is a copied key, and every move searches the current tree, so writes never
/// invalidate it. After a deletion it lies between the neighbours of the deleted entry. A scan that
/// deletes entries therefore visits each entry once, in either direction.
///
/// In a multi-value tree it moves from key to key, and deletes a key with all its values.
pub struct WriteCursor<'b> {
    batch: &'b mut Batch,
    tree: String,
    state: CursorState,
    /// The current key. Its entry may have been deleted.
    key: Vec<u8>,
}

impl<'b> WriteCursor<'b> {
    pub(super) fn new(batch: &'b mut Batch, tree: &str) -> Self {
        Self {
            batch,
            tree: tree.to_owned(),
            state: CursorState::Unpositioned,
            key: Vec::new(),
        }
    }

    /// Runs `walk` on a new read cursor, and adopts its position.
    fn go(
        &mut self,
        off_the_end: CursorState,
        walk: impl FnOnce(&mut Keys<'_, BatchPages>, &[u8]) -> Result<bool, ReadError>,
    ) -> Result<bool, BatchError> {
        let mut cursor = self.batch.tree(&self.tree)?.keys();
        let found = walk(&mut cursor, &self.key)?;
        if found {
            let key = cursor.key();
            self.key.clear();
            self.key.extend_from_slice(key);
            self.state = CursorState::AtEntry;
        } else {
            self.state = off_the_end;
        }
        Ok(found)
    }

    /// Moves to the first entry, and returns whether it exists.
    pub fn first(&mut self) -> Result<bool, BatchError> {
        self.go(CursorState::AfterLast, |cursor, _| cursor.first())
    }

    /// Moves to the last entry, and returns whether it exists.
    pub fn last(&mut self) -> Result<bool, BatchError> {
        self.go(CursorState::BeforeFirst, |cursor, _| cursor.last())
    }

    /// Moves to the first entry whose key is `key` or above, and returns whether it exists.
    pub fn seek(&mut self, key: &[u8]) -> Result<bool, BatchError> {
        self.go(CursorState::AfterLast, |cursor, _| cursor.seek(key))
    }

    /// Moves to the last entry whose key is `key` or below, and returns whether it exists.
    pub fn seek_back(&mut self, key: &[u8]) -> Result<bool, BatchError> {
        self.go(CursorState::BeforeFirst, |cursor, _| cursor.seek_back(key))
    }

    /// Moves to the next entry, and returns whether it exists.
    #[expect(
        clippy::should_implement_trait,
        reason = "items borrow from the cursor"
    )]
    pub fn next(&mut self) -> Result<bool, BatchError> {
        match self.state {
            CursorState::Unpositioned | CursorState::BeforeFirst => self.first(),
            CursorState::AfterLast => Ok(false),
            CursorState::AtEntry => self.go(CursorState::AfterLast, |cursor, key| {
                let found = cursor.seek(key)?;
                if found && cursor.key() == key {
                    return cursor.next();
                }
                Ok(found)
            }),
        }
    }

    /// Moves to the previous entry, and returns whether it exists.
    pub fn previous(&mut self) -> Result<bool, BatchError> {
        match self.state {
            CursorState::Unpositioned | CursorState::AfterLast => self.last(),
            CursorState::BeforeFirst => Ok(false),
            CursorState::AtEntry => self.go(CursorState::BeforeFirst, |cursor, key| {
                let found = cursor.seek_back(key)?;
                if found && cursor.key() == key {
                    return cursor.previous();
                }
                Ok(found)
            }),
        }
    }

    /// The current key, even if its entry was deleted. `None` if the cursor is not at a key.
    #[must_use]
    pub fn key(&self) -> Option<&[u8]> {
        (self.state == CursorState::AtEntry).then_some(self.key.as_slice())
    }

    /// The current entry. `None` if it was deleted, or the cursor is not at a key.
    pub fn entry(&self) -> Result<Option<Entry<'_>>, BatchError> {
        match self.key() {
            Some(key) => self.batch.get(&self.tree, key),
            None => Ok(None),
        }
    }

    /// Deletes the current entry, if any, and returns its version.
    pub fn delete(&mut self) -> Result<Option<TxnId>, BatchError> {
        match self.state {
            CursorState::AtEntry => self.batch.delete(&self.tree, &self.key),
            _ => Ok(None),
        }
    }

    /// Writes a value under the current key. Returns the replaced version, or `None` if the entry
    /// was deleted.
    ///
    /// # Panics
    /// If the cursor is not at a key.
    pub fn put(&mut self, value: &[u8]) -> Result<Option<TxnId>, BatchError> {
        assert!(
            self.state == CursorState::AtEntry,
            "the cursor is not at a key"
        );
        self.batch.put(&self.tree, &self.key, value)
    }

    /// The batch, for other reads and writes. The cursor stays valid.
    pub fn batch(&mut self) -> &mut Batch {
        self.batch
    }
}

/// A value that the caller writes directly into its pages, from start to end. Unwritten bytes stay
/// zero.
///
/// Use it as an [`io::Write`], which stops at the reserved length. To avoid even that copy, fill
/// [`Self::chunk`] and call [`Self::advance`].
pub struct Reserved<'b> {
    pub(super) pages: &'b mut BatchPages,
    pub(super) place: ValueLocation,
    pub(super) previous: Option<TxnId>,
    pub(super) filled: usize,
    pub(super) length: usize,
}

impl Reserved<'_> {
    /// The version of the entry that was replaced.
    #[must_use]
    pub fn previous(&self) -> Option<TxnId> {
        self.previous
    }

    /// The number of bytes left to fill.
    #[must_use]
    pub fn remaining(&self) -> usize {
        self.length - self.filled
    }

    /// The next contiguous unwritten bytes of the value. Empty at the end of the value.
    pub fn chunk(&mut self) -> Result<&mut [u8], BatchError> {
        if self.remaining() == 0 {
            return Ok(&mut []);
        }
        let (page, range) = match self.place {
            ValueLocation::Inline { page, offset, .. } => {
                let start = usize::from(offset);
                (page, start + self.filled..start + self.length)
            }
            ValueLocation::Overflow { first, .. } => {
                let capacity = PAGE_BYTES - PAGE_HEADER_BYTES;
                let index = self.filled / capacity;
                let within = self.filled % capacity;
                let end = capacity.min(self.length - index * capacity);
                let page =
                    PageNumber(first.0 + u32::try_from(index).expect("a value is at most 8 MiB"));
                (page, PAGE_HEADER_BYTES + within..PAGE_HEADER_BYTES + end)
            }
        };
        Ok(&mut self.pages.page_mut(page)?.bytes_mut()[range])
    }

    /// Marks `bytes` bytes of [`Self::chunk`] as written.
    ///
    /// # Panics
    /// If that exceeds [`Self::remaining`].
    pub fn advance(&mut self, bytes: usize) {
        assert!(
            bytes <= self.remaining(),
            "{bytes} bytes of a value with {} to be filled",
            self.remaining()
        );
        self.filled += bytes;
    }
}

impl io::Write for Reserved<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let chunk = self.chunk().map_err(io::Error::other)?;
        let count = chunk.len().min(bytes.len());
        chunk[..count].copy_from_slice(&bytes[..count]);
        self.advance(count);
        Ok(count)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
