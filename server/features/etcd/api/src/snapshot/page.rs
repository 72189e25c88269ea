//! The layout of bbolt's pages. Numbers are little-endian.
//!
//! Pages 0 and 1 each hold a [`Meta`]. A node of a tree is a [`Header`], a table of elements, and
//! their keys and values. It continues over the following pages if it needs to.
//!
//! | element of a | 4 bytes | 4 bytes | 4 bytes | 4 bytes |
//! | --- | --- | --- | --- | --- |
//! | leaf | flags | distance from the element to its key | key length | value length |
//! | branch | distance from the element to its key | key length | the child's page, low half | high half |

use bytes::{Buf, BufMut};

pub(super) const HEADER: usize = 16;
pub(super) const ELEMENT: usize = 16;
/// A header and a [`Meta`].
pub(super) const META_END: usize = HEADER + 64;
/// A bucket's value: its root page and a counter. If the root is 0, the bucket's only leaf follows.
pub(super) const BUCKET: usize = 16;
/// bbolt stores no longer key, and no empty one.
pub(super) const MAX_KEY_BYTES: usize = 32 << 10;

pub(super) const BRANCH: u16 = 0x01;
pub(super) const LEAF: u16 = 0x02;
pub(super) const META: u16 = 0x04;
pub(super) const FREE_LIST: u16 = 0x10;

/// The flag of a leaf element whose value is a bucket.
pub(super) const IS_BUCKET: u32 = 0x01;

pub(super) const MAGIC: u32 = 0xED0C_DAED;
const FORMAT: u32 = 2;

pub(super) struct Header {
    pub id: u64,
    pub kind: u16,
    pub count: u16,
    /// How many more pages the node takes.
    pub overflow: u32,
}

impl Header {
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        let mut bytes = bytes.get(..HEADER)?;
        Some(Self {
            id: bytes.get_u64_le(),
            kind: bytes.get_u16_le(),
            count: bytes.get_u16_le(),
            overflow: bytes.get_u32_le(),
        })
    }

    pub fn encode(&self, out: &mut Vec<u8>) {
        out.put_u64_le(self.id);
        out.put_u16_le(self.kind);
        out.put_u16_le(self.count);
        out.put_u32_le(self.overflow);
    }
}

/// The state after one of bbolt's transactions.
#[derive(Clone, Copy)]
pub(super) struct Meta {
    pub page_size: u32,
    /// The root page of the tree of buckets.
    pub root: u64,
    pub free_list: u64,
    /// The first page that was never used.
    pub pages: u64,
    pub transaction: u64,
}

impl Meta {
    /// `None` unless `page` begins with a header and an intact meta.
    pub fn decode(page: &[u8]) -> Option<Self> {
        let (mut fields, mut sum) = page.get(HEADER..META_END)?.split_at(56);
        if sum.get_u64_le() != fnv1a(fields) {
            return None;
        }
        let magic = fields.get_u32_le();
        let format = fields.get_u32_le();
        if magic != MAGIC || format != FORMAT {
            return None;
        }
        let page_size = fields.get_u32_le();
        fields.advance(4);
        let root = fields.get_u64_le();
        fields.advance(8);
        let free_list = fields.get_u64_le();
        let pages = fields.get_u64_le();
        let transaction = fields.get_u64_le();
        if !page_sizes().any(|size| size == page_size) {
            return None;
        }
        Some(Self {
            page_size,
            root,
            free_list,
            pages,
            transaction,
        })
    }

    /// The start of page `id`.
    pub fn encode(&self, id: u64) -> Vec<u8> {
        let mut out = Vec::with_capacity(META_END);
        let header = Header {
            id,
            kind: META,
            count: 0,
            overflow: 0,
        };
        header.encode(&mut out);
        for field in [MAGIC, FORMAT, self.page_size, 0] {
            out.put_u32_le(field);
        }
        for field in [self.root, 0, self.free_list, self.pages, self.transaction] {
            out.put_u64_le(field);
        }
        out.put_u64_le(fnv1a(&out[HEADER..]));
        out
    }
}

/// bbolt takes the page size of the machine that creates the file.
pub(super) fn page_sizes() -> impl Iterator<Item = u32> {
    (9..=20).map(|bits| 1 << bits)
}

fn fnv1a(bytes: &[u8]) -> u64 {
    bytes.iter().fold(0xCBF2_9CE4_8422_2325, |hash, &byte| {
        (hash ^ u64::from(byte)).wrapping_mul(0x0100_0000_01B3)
    })
}
