//! Zero-copy access to values.

use std::ops::Deref;

use calamus_disk::ids::{PageNumber, TxnId};

use super::overflow::{OVERFLOW_CAPACITY_BYTES, run_page, run_page_tail, run_pages};
use super::tail::{TAIL_BYTES, Tail, WantedTail, tail_of};
use super::{AsPageSource, PageRef, PageSource, ReadError};
use crate::tree::page::PAGE_HEADER_BYTES;

/// The index of the last page of a run, and how many bytes of the value it holds.
#[inline]
fn last_page(length: usize) -> (u32, usize) {
    let index = run_pages(length) - 1;
    (index, length - index as usize * OVERFLOW_CAPACITY_BYTES)
}

/// The value of a key, and its version.
#[derive(Clone)]
#[non_exhaustive]
pub struct Entry<'a> {
    /// The transaction that wrote it.
    pub version: TxnId,
    /// The value.
    pub value: Value<'a>,
}

/// A reference to a value in its pages.
#[derive(Clone)]
pub struct Value<'a>(ValueBytes<'a>);

#[derive(Clone)]
enum ValueBytes<'a> {
    /// Part of a page that a cursor holds.
    Borrowed(&'a [u8]),
    /// A part of a page.
    Page {
        page: PageRef<'a>,
        start: usize,
        length: usize,
    },
    /// A run of pages, not read yet.
    Run {
        source: &'a dyn PageSource,
        first: PageNumber,
        length: usize,
    },
}

impl<'a> Value<'a> {
    #[inline]
    pub(super) fn borrowed(bytes: &'a [u8]) -> Self {
        Self(ValueBytes::Borrowed(bytes))
    }

    #[inline]
    pub(super) fn in_page(page: PageRef<'a>, start: usize, length: usize) -> Self {
        Self(ValueBytes::Page {
            page,
            start,
            length,
        })
    }

    pub(super) fn in_run<S: PageSource + ?Sized>(
        source: &'a S,
        first: PageNumber,
        length: u32,
    ) -> Self {
        Self(ValueBytes::Run {
            source: AsPageSource::as_page_source(source),
            first,
            length: length as usize,
        })
    }

    /// The value's length, in bytes.
    #[must_use]
    #[inline]
    pub fn len(&self) -> usize {
        match &self.0 {
            ValueBytes::Borrowed(bytes) => bytes.len(),
            ValueBytes::Page { length, .. } | ValueBytes::Run { length, .. } => *length,
        }
    }

    /// Whether the value has no bytes.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// The value as one slice, if it is in a leaf or was loaded by [`Self::load`].
    #[must_use]
    #[inline]
    pub fn as_slice(&self) -> Option<&[u8]> {
        match &self.0 {
            ValueBytes::Borrowed(bytes) => Some(bytes),
            ValueBytes::Page {
                page,
                start,
                length,
            } => Some(&page.bytes()[*start..start + length]),
            ValueBytes::Run { .. } => None,
        }
    }

    /// Loads a value that occupies a single overflow page, so that [`Self::as_slice`] returns it.
    /// Other values are unchanged.
    pub fn load(self) -> Result<Self, ReadError> {
        match self.0 {
            ValueBytes::Run {
                source,
                first,
                length,
            } if length <= OVERFLOW_CAPACITY_BYTES => {
                let page = run_page(source, first, 0)?;
                Ok(Self::in_page(page, PAGE_HEADER_BYTES, length))
            }
            place => Ok(Self(place)),
        }
    }

    /// Iterates over the value, one chunk per page. An empty value has no chunks.
    #[must_use]
    pub fn chunks(&self) -> Chunks<'a> {
        Chunks {
            place: self.0.clone(),
            next: 0,
        }
    }

    /// A copy of the value.
    pub fn to_vec(&self) -> Result<Vec<u8>, ReadError> {
        let mut bytes = Vec::with_capacity(self.len());
        self.copy_to(&mut bytes)?;
        Ok(bytes)
    }

    /// Appends the value to `to`.
    pub fn copy_to(&self, to: &mut Vec<u8>) -> Result<(), ReadError> {
        if let Some(bytes) = self.as_slice() {
            to.extend_from_slice(bytes);
            return Ok(());
        }
        to.reserve(self.len());
        for chunk in self.chunks() {
            to.extend_from_slice(&chunk?);
        }
        Ok(())
    }

    /// The last bytes of the value. It reads only the pages that hold them. An engine with a page
    /// cache then keeps these bytes instead of their pages.
    #[doc(hidden)]
    #[inline]
    pub fn tail(&self) -> Result<Tail, ReadError> {
        let ValueBytes::Run {
            source,
            first,
            length,
        } = self.0
        else {
            return Ok(tail_of(self.as_slice().expect("it is not a run")));
        };
        let (last, last_bytes) = last_page(length);
        let mut tail = run_page_tail(source, first, last, last_bytes)?;
        if last_bytes < TAIL_BYTES && last > 0 {
            let earlier = run_page_tail(source, first, last - 1, OVERFLOW_CAPACITY_BYTES)?;
            tail[..TAIL_BYTES - last_bytes].copy_from_slice(&earlier[last_bytes..]);
        }
        Ok(tail)
    }

    /// Lets the disk begin to read the value's own pages, and returns their number.
    #[doc(hidden)]
    pub fn read_ahead(&self) -> usize {
        let ValueBytes::Run {
            source,
            first,
            length,
        } = self.0
        else {
            return 0;
        };
        let pages = run_pages(length);
        for number in first.0..first.0.saturating_add(pages) {
            source.read_ahead(PageNumber(number));
        }
        pages as usize
    }

    /// Where the tail is, if the value has pages of its own.
    #[inline]
    pub(super) fn wanted_tail(&self) -> Option<WantedTail> {
        let ValueBytes::Run { first, length, .. } = self.0 else {
            return None;
        };
        let (last, last_bytes) = last_page(length);
        Some(WantedTail {
            number: PageNumber(first.0.saturating_add(last)),
            end: PAGE_HEADER_BYTES + last_bytes,
            tail: None,
        })
    }

    /// Like [`Self::read_ahead`], for the last page, unless its tail is cached.
    pub(super) fn read_tail_ahead(&self) -> usize {
        let ValueBytes::Run { source, first, .. } = self.0 else {
            return 0;
        };
        let WantedTail { number, end, .. } = self.wanted_tail().expect("it is a run");
        if source.cached_tail(number, end).is_some() {
            return 0;
        }
        source.read_ahead(number);
        let begins_in_earlier_page = end < PAGE_HEADER_BYTES + TAIL_BYTES && number != first;
        if begins_in_earlier_page {
            source.read_ahead(PageNumber(number.0 - 1));
            return 2;
        }
        1
    }
}

impl std::fmt::Debug for Value<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self.as_slice() {
            Some(bytes) => write!(f, "Value({bytes:02x?})"),
            None => write!(f, "Value({} bytes in an overflow run)", self.len()),
        }
    }
}

/// An iterator over the chunks of a value. It ends after the first error.
pub struct Chunks<'a> {
    place: ValueBytes<'a>,
    next: u32,
}

impl<'a> Iterator for Chunks<'a> {
    type Item = Result<ValueChunk<'a>, ReadError>;

    fn next(&mut self) -> Option<Self::Item> {
        let number = self.next;
        let total = match &self.place {
            ValueBytes::Borrowed(bytes) => u32::from(!bytes.is_empty()),
            ValueBytes::Page { length, .. } => u32::from(*length > 0),
            ValueBytes::Run { length, .. } => run_pages(*length),
        };
        if number >= total {
            return None;
        }
        self.next = number + 1;

        let chunk = match &self.place {
            ValueBytes::Borrowed(bytes) => ChunkBytes::Borrowed(bytes),
            ValueBytes::Page {
                page,
                start,
                length,
            } => ChunkBytes::Page(page.clone(), *start, start + length),
            ValueBytes::Run {
                source,
                first,
                length,
            } => match run_page(*source, *first, number) {
                Ok(page) => {
                    let remaining = length - number as usize * OVERFLOW_CAPACITY_BYTES;
                    let bytes = remaining.min(OVERFLOW_CAPACITY_BYTES);
                    ChunkBytes::Page(page, PAGE_HEADER_BYTES, PAGE_HEADER_BYTES + bytes)
                }
                Err(error) => {
                    self.next = total;
                    return Some(Err(error));
                }
            },
        };
        Some(Ok(ValueChunk(chunk)))
    }
}

/// The part of a value that lies in one page.
pub struct ValueChunk<'a>(ChunkBytes<'a>);

enum ChunkBytes<'a> {
    Borrowed(&'a [u8]),
    Page(PageRef<'a>, usize, usize),
}

impl Deref for ValueChunk<'_> {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        match &self.0 {
            ChunkBytes::Borrowed(bytes) => bytes,
            ChunkBytes::Page(page, start, end) => &page.bytes()[*start..*end],
        }
    }
}
