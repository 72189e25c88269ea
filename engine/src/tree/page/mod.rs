//! A page: 8 KiB, starting with a 16-byte header.
//!
//! ```text
//!  0        8     9      10          12            14           16                       8192
//!  +--------+-----+------+-----------+-------------+------------+------------------------+
//!  |checksum|kind |flags | slot count| cells start | dead bytes | body                   |
//!  | u64 LE | u8  | u8   | u16 LE    | u16 LE      | u16 LE     |                        |
//!  +--------+-----+------+-----------+-------------+------------+------------------------+
//! ```
//!
//! `checksum` is the XXH3-64 of bytes 8.., seeded with the page number, so a misplaced page fails
//! verification. Only tree pages use the fields after `flags`; elsewhere they are zero. A free page
//! is all zeros.
//!
//! This module is for tools and tests, and is not [stable](crate#what-is-stable).

#[cfg(target_arch = "x86_64")]
pub(super) mod avx2;
pub mod checksum;
pub(crate) mod lines;
pub(crate) mod sums;
pub mod superblock;
mod xxh3;

use std::sync::Arc;

pub use calamus_disk::ids::PAGE_BYTES;
/// The size of the header of every page, in bytes.
pub const PAGE_HEADER_BYTES: usize = 16;

/// What a page holds.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[repr(u8)]
pub enum PageKind {
    /// Nothing: all bytes are zero.
    Free = 0,
    /// Page 0.
    Superblock = 1,
    /// An allocation bitmap.
    Bitmap = 2,
    /// The lowest level of a tree: keys, versions, values.
    Leaf = 3,
    /// An inner level of a tree: keys and children.
    Branch = 4,
    /// A part of a value too large for a leaf.
    Overflow = 5,
}

/// The bytes of a page.
#[derive(Clone, PartialEq, Eq)]
#[repr(transparent)]
pub struct Page([u8; PAGE_BYTES]);

impl Page {
    /// A page of zeros, on the heap.
    #[must_use]
    pub fn zeroed() -> Box<Self> {
        Box::new(Self([0; PAGE_BYTES]))
    }

    /// A zeroed page, allocated directly in an `Arc`. Converting a `Box` would copy it.
    #[must_use]
    pub(crate) fn shared_zeroed() -> Arc<Self> {
        Arc::new(Self([0; PAGE_BYTES]))
    }

    /// Views bytes as a page.
    #[must_use]
    pub fn from_ref(bytes: &[u8; PAGE_BYTES]) -> &Self {
        crate::tree::raw::view(bytes)
    }

    /// All bytes.
    #[must_use]
    #[inline]
    pub fn bytes(&self) -> &[u8; PAGE_BYTES] {
        &self.0
    }

    /// All bytes, mutably.
    #[inline]
    pub fn bytes_mut(&mut self) -> &mut [u8; PAGE_BYTES] {
        &mut self.0
    }

    /// The stored checksum; 0 on a free page.
    #[must_use]
    pub fn checksum(&self) -> u64 {
        calamus_disk::le::u64_at(&self.0, 0)
    }

    /// Stores a checksum.
    pub(crate) fn set_checksum(&mut self, checksum: u64) {
        self.0[..8].copy_from_slice(&checksum.to_le_bytes());
    }

    /// The kind of the page, or `None` if the kind byte is invalid.
    #[must_use]
    pub fn kind(&self) -> Option<PageKind> {
        Some(match self.0[8] {
            0 => PageKind::Free,
            1 => PageKind::Superblock,
            2 => PageKind::Bitmap,
            3 => PageKind::Leaf,
            4 => PageKind::Branch,
            5 => PageKind::Overflow,
            _ => return None,
        })
    }

    /// Sets the kind of the page.
    pub fn set_kind(&mut self, kind: PageKind) {
        self.0[8] = kind as u8;
    }

    /// Whether every byte is zero.
    #[must_use]
    pub fn is_zero(&self) -> bool {
        self.0.iter().all(|byte| *byte == 0)
    }
}

impl std::fmt::Debug for Page {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(
            f,
            "Page({:?}, checksum {:016x})",
            self.kind(),
            self.checksum()
        )
    }
}
