//! The last bytes of long values, for readers that need no more of them.
//!
//! A layer may keep a record's metadata after its value. A list of that metadata would otherwise
//! read and verify a whole page for each record, or fill the page cache with values.
//!
//! # Why a cached tail is never stale
//!
//! A tail is stored with the checksum of the verified page that it came from. A reader gets it only
//! by the checksum that the page has in its own snapshot. So nothing has to remove a tail: that of a
//! changed page or a closed file is not found, and is replaced in time.
//!
//! # Memory
//!
//! The table has a fixed number of sets, and a page belongs to one. Sets are allocated in blocks, on
//! first use. In a full set, a new tail replaces the one that its checksum picks, so a scan that is
//! longer than the table still finds a part of its tails the next time.

use calamus_disk::ids::PageNumber;

use crate::sync::RwLock;
use crate::tree::btree::{TAIL_BYTES, Tail};

const SLOTS_PER_SET: usize = 4;
const SETS_PER_BLOCK: usize = 64;
/// Enough for four million tails.
const MAX_BLOCKS: usize = 1 << 14;

/// Says which bytes a tail has.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct TailKey {
    pub file: u32,
    pub number: PageNumber,
    pub checksum: u64,
    /// The offset in the page at which the value ends. It is 0 only in an empty slot.
    pub end: usize,
}

#[derive(Clone, Copy)]
#[repr(align(64))]
struct Slot {
    key: TailKey,
    tail: Tail,
}

const _: () = assert!(size_of::<Slot>() == 64);

const EMPTY: Slot = Slot {
    key: TailKey {
        file: 0,
        number: PageNumber(0),
        checksum: 0,
        end: 0,
    },
    tail: [0; TAIL_BYTES],
};

type Block = [[Slot; SLOTS_PER_SET]; SETS_PER_BLOCK];

pub(super) struct TailCache {
    blocks: Box<[RwLock<Option<Box<Block>>>]>,
}

impl TailCache {
    /// A table of at most `capacity_bytes`, and at least one block.
    pub fn new(capacity_bytes: usize) -> Self {
        let blocks = (capacity_bytes / size_of::<Block>()).clamp(1, MAX_BLOCKS);
        Self {
            blocks: (0..blocks).map(|_| RwLock::default()).collect(),
        }
    }

    /// The block of a page, and the set in it. Pages that are close in the file are close here.
    fn place(&self, key: &TailKey) -> (&RwLock<Option<Box<Block>>>, usize) {
        // With an odd count, values of an even number of pages use all sets too.
        let sets = self.blocks.len() * SETS_PER_BLOCK - 1;
        let start_of_file = key.file.wrapping_mul(0x9E37_79B9);
        let set = start_of_file.wrapping_add(key.number.0) as usize % sets;
        (&self.blocks[set / SETS_PER_BLOCK], set % SETS_PER_BLOCK)
    }

    pub fn get(&self, key: TailKey) -> Option<Tail> {
        let (block, set) = self.place(&key);
        let block = block.read();
        let slot = block.as_ref()?[set].iter().find(|slot| slot.key == key)?;
        Some(slot.tail)
    }

    /// Returns the bytes that it has allocated.
    pub fn insert(&self, key: TailKey, tail: &Tail) -> usize {
        let (block, set) = self.place(&key);
        let mut block = block.write();
        let allocated_bytes = if block.is_none() {
            size_of::<Block>()
        } else {
            0
        };
        let block = block.get_or_insert_with(|| Box::new([[EMPTY; SLOTS_PER_SET]; SETS_PER_BLOCK]));

        // Slots fill from the front, so the page's own slot comes before any empty one.
        let is_usable = |slot: &Slot| {
            let is_same_page = slot.key.file == key.file && slot.key.number == key.number;
            is_same_page || slot.key.end == 0
        };
        let usable = block[set].iter().position(is_usable);
        let index = usable.unwrap_or(key.checksum as usize % SLOTS_PER_SET);
        block[set][index] = Slot { key, tail: *tail };
        allocated_bytes
    }
}
