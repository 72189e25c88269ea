//! A simulated file: its current content, its durable content, and the unsynced changes between
//! them.
//!
//! Disk images share their blocks copy-on-write, because a test derives thousands of crash images
//! from one disk.

use std::collections::HashSet;
use std::ops::Range;
use std::sync::{Arc, OnceLock};

use xxhash_rust::xxh3::xxh3_64;

use crate::sim::pieces;

/// An unsynced change, and the operation that caused it.
#[derive(Clone)]
pub(super) struct Unsynced {
    pub operation: u64,
    pub change: Change,
}

#[derive(Clone)]
pub(super) enum Change {
    /// The content of a unit after a write, as a snapshot of the block that contains it.
    Unit { number: usize, block: SharedBlock },
    /// A new length.
    Length(usize),
}

impl Unsynced {
    fn unit(&self) -> Option<usize> {
        if let Change::Unit { number, .. } = self.change {
            Some(number)
        } else {
            None
        }
    }
}

/// A file, independent of its name. Reads see `current`.
#[derive(Clone, Default)]
pub(super) struct Inode {
    /// The size of an atomic write.
    pub unit_bytes: usize,
    pub current: Content,
    pub durable: Content,
    /// Units abandoned by a failed sync, which no later sync writes. They are older than
    /// `unsynced`.
    pub abandoned: Vec<Unsynced>,
    pub unsynced: Vec<Unsynced>,
}

impl Inode {
    pub fn new(unit_bytes: usize) -> Self {
        assert!(
            BLOCK_BYTES.is_multiple_of(unit_bytes),
            "units of {unit_bytes} bytes"
        );
        Self {
            unit_bytes,
            ..Self::default()
        }
    }

    /// Records the units that cover `from..to` as unsynced.
    fn note_units(&mut self, operation: u64, from: usize, to: usize) {
        for number in from / self.unit_bytes..to.div_ceil(self.unit_bytes) {
            let block = self.current.block(number * self.unit_bytes / BLOCK_BYTES);
            self.unsynced.push(Unsynced {
                operation,
                change: Change::Unit { number, block },
            });
        }
    }

    pub fn set_len(&mut self, operation: u64, length: usize) {
        let before = self.current.len();
        self.current.set_len(length);
        self.unsynced.push(Unsynced {
            operation,
            change: Change::Length(length),
        });
        // Truncated bytes read as zeros if the file grows again.
        self.note_units(operation, length.min(before), length.max(before));
    }

    pub fn write(&mut self, operation: u64, offset: usize, bytes: &[u8]) {
        let end = offset + bytes.len();
        if end > self.current.len() {
            self.set_len(operation, end);
        }
        self.current.write(offset, bytes.len(), Some(bytes));
        self.note_units(operation, offset, end);
    }

    pub fn zero(&mut self, operation: u64, from: usize, to: usize) {
        let to = to.min(self.current.len());
        if from < to {
            self.current.write(from, to - from, None);
            self.note_units(operation, from, to);
        }
    }

    pub fn sync(&mut self) {
        let unsynced = std::mem::take(&mut self.unsynced);
        if self.abandoned.is_empty() {
            self.durable = self.current.clone();
            return;
        }
        self.make_durable(&unsynced, self.current.len());
    }

    /// Syncs the units that cover `bytes`, and as much of the length as a read of them needs.
    pub fn sync_range(&mut self, bytes: &Range<usize>) {
        let end = bytes.end.min(self.current.len());
        let units = self.take_units(bytes);
        self.make_durable(&units, self.durable.len().max(end));
        for unsynced in &mut self.unsynced {
            if let Change::Length(length) = &mut unsynced.change {
                *length = end.max(*length);
            }
        }
    }

    /// Like [`Self::fail_sync`], for the units that cover `bytes`.
    pub fn fail_sync_of_range(&mut self, bytes: &Range<usize>) {
        let units = self.take_units(bytes);
        self.abandoned.extend(units);
    }

    fn take_units(&mut self, bytes: &Range<usize>) -> Vec<Unsynced> {
        let units = bytes.start / self.unit_bytes..bytes.end.div_ceil(self.unit_bytes);
        let is_inside =
            |change: &mut Unsynced| change.unit().is_some_and(|unit| units.contains(&unit));
        self.unsynced.extract_if(.., is_inside).collect()
    }

    fn make_durable(&mut self, unsynced: &[Unsynced], length: usize) {
        apply(&mut self.durable, self.unit_bytes, unsynced.iter(), length);
        let written: HashSet<usize> = unsynced.iter().filter_map(Unsynced::unit).collect();
        self.abandoned
            .retain(|change| change.unit().is_some_and(|unit| !written.contains(&unit)));
    }

    /// A failed sync marks the units clean without writing them. Length changes stay pending.
    pub fn fail_sync(&mut self) {
        let changes = std::mem::take(&mut self.unsynced);
        for change in changes {
            match change.change {
                Change::Length(_) => self.unsynced.push(change),
                Change::Unit { .. } => self.abandoned.push(change),
            }
        }
    }

    /// The file after a power cut. `keeps` decides for each unsynced change whether it survives.
    pub fn after(&self, keeps: &mut dyn FnMut(u64) -> bool) -> Self {
        let mut image = self.durable.clone();
        let mut length = image.len();
        let mut kept = Vec::new();
        for unsynced in self.abandoned.iter().chain(&self.unsynced) {
            if !keeps(unsynced.operation) {
                continue;
            }
            match unsynced.change {
                Change::Length(changed) => length = changed,
                Change::Unit { .. } => kept.push(unsynced),
            }
        }
        apply(&mut image, self.unit_bytes, kept.into_iter(), length);
        Self {
            current: image.clone(),
            durable: image,
            ..Self::new(self.unit_bytes)
        }
    }

    /// Flips a bit in the current, durable and unsynced copies of a byte.
    pub fn flip_bit(&mut self, at: usize, bit: u8) {
        self.current.flip(at, bit);
        if at < self.durable.len() {
            self.durable.flip(at, bit);
        }
        for unsynced in self.abandoned.iter_mut().chain(&mut self.unsynced) {
            if let Change::Unit { number, block } = &mut unsynced.change
                && *number == at / self.unit_bytes
            {
                bytes_mut(block)[at % BLOCK_BYTES] ^= 1 << bit;
            }
        }
    }
}

/// Applies `changes` to an image and sets its length.
fn apply<'a>(
    image: &mut Content,
    unit_bytes: usize,
    changes: impl Iterator<Item = &'a Unsynced>,
    length: usize,
) {
    // Temporarily extends the image to whole units.
    let longest = image.len().max(length).next_multiple_of(unit_bytes);
    image.set_len(longest);
    for Unsynced { change, .. } in changes {
        if let Change::Unit { number, block } = change
            && (number + 1) * unit_bytes <= longest
        {
            let at = number * unit_bytes;
            let from = at % BLOCK_BYTES;
            let bytes = block
                .as_ref()
                .map(|block| &block.bytes[from..from + unit_bytes]);
            image.write(at, unit_bytes, bytes);
        }
    }
    image.set_len(length);
}

const BLOCK_BYTES: usize = crate::BLOCK_BYTES as usize;

/// A block and its cached hash.
#[derive(Clone)]
pub(super) struct Block {
    bytes: Box<[u8]>,
    hash: OnceLock<u64>,
}

impl Block {
    fn zeroed() -> Self {
        Self {
            bytes: vec![0; BLOCK_BYTES].into(),
            hash: OnceLock::new(),
        }
    }

    /// A block of zeros hashes to 0, like a missing block.
    fn hash(&self) -> u64 {
        *self.hash.get_or_init(|| {
            if self.bytes.iter().all(|byte| *byte == 0) {
                0
            } else {
                xxh3_64(&self.bytes) | 1
            }
        })
    }
}

/// An immutable block. `None` means zeros.
pub(super) type SharedBlock = Option<Arc<Block>>;

/// Unshares a block for writing and resets its hash.
pub(super) fn bytes_mut(block: &mut SharedBlock) -> &mut [u8] {
    let block = Arc::make_mut(block.get_or_insert_with(|| Arc::new(Block::zeroed())));
    block.hash = OnceLock::new();
    &mut block.bytes
}

/// A file's bytes. Bytes of the last block beyond the length are zero.
#[derive(Clone, Default)]
pub(super) struct Content {
    blocks: Vec<SharedBlock>,
    length: usize,
}

impl Content {
    pub fn len(&self) -> usize {
        self.length
    }

    pub fn block(&self, number: usize) -> SharedBlock {
        self.blocks.get(number).cloned().flatten()
    }

    /// Fills `buffer`, which must not reach beyond the end.
    pub fn read(&self, at: usize, buffer: &mut [u8]) {
        for (block, within, target) in pieces(at as u64, buffer.len() as u64) {
            match &self.blocks[block as usize] {
                Some(block) => buffer[target].copy_from_slice(&block.bytes[within]),
                None => buffer[target].fill(0),
            }
        }
    }

    /// Writes within the length; `None` writes zeros.
    pub fn write(&mut self, at: usize, length: usize, bytes: Option<&[u8]>) {
        assert!(at + length <= self.length, "a write within the file");
        for (block, within, source) in pieces(at as u64, length as u64) {
            let block = &mut self.blocks[block as usize];
            match bytes {
                Some(bytes) => bytes_mut(block)[within].copy_from_slice(&bytes[source]),
                None if within.len() == BLOCK_BYTES => *block = None,
                None if block.is_some() => bytes_mut(block)[within].fill(0),
                None => {}
            }
        }
    }

    pub fn set_len(&mut self, length: usize) {
        if length < self.length {
            let end = self.length.min(length.next_multiple_of(BLOCK_BYTES));
            self.write(length, end - length, None);
        }
        self.blocks.resize(length.div_ceil(BLOCK_BYTES), None);
        self.length = length;
    }

    /// Flips a bit of a byte within the length.
    pub fn flip(&mut self, at: usize, bit: u8) {
        bytes_mut(&mut self.blocks[at / BLOCK_BYTES])[at % BLOCK_BYTES] ^= 1 << bit;
    }

    /// A fingerprint: the length, then the hash of each block.
    pub fn hashes(&self) -> impl Iterator<Item = u64> + '_ {
        let blocks = self
            .blocks
            .iter()
            .map(|block| block.as_ref().map_or(0, |block| block.hash()));
        std::iter::once(self.length as u64).chain(blocks)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn content_matches_a_byte_vector_and_clones_are_independent(
            steps in prop::collection::vec((0..3_u8, 0..20_000_usize, 0..9_000_usize, any::<u8>()), 1..30),
        ) {
            let mut content = Content::default();
            let mut model = Vec::new();
            let mut clones = Vec::new();
            for (kind, at, length, fill) in steps {
                match kind {
                    0 => {
                        content.set_len(at);
                        model.resize(at, 0);
                    }
                    _ if at + length > model.len() => {}
                    1 => {
                        let bytes = vec![fill; length];
                        content.write(at, length, Some(&bytes));
                        model[at..at + length].copy_from_slice(&bytes);
                    }
                    _ => {
                        content.write(at, length, None);
                        model[at..at + length].fill(0);
                    }
                }
                clones.push((content.clone(), model.clone()));
            }
            for (content, model) in &clones {
                let mut bytes = vec![1; content.len()];
                content.read(0, &mut bytes);
                prop_assert!(&bytes == model);
                let mut fresh = Content::default();
                fresh.set_len(model.len());
                fresh.write(0, model.len(), Some(model));
                prop_assert!(fresh.hashes().eq(content.hashes()), "equal bytes, equal hashes");
            }
        }
    }
}
