//! Sorts a large file by key, one window at a time.
//!
//! In random order, nearly every document changes another leaf, and a checkpoint writes that leaf
//! for this one document. In key order, a leaf is written once per window. Documents with the same
//! key keep their order.

use calamus_commands::input::TextOffset;

use super::batch::{Batch, Document, Limits, OVERHEAD_BYTES};

/// The start of a file is sent as it is: a small file gains nothing, and a large one shows progress
/// at once.
pub(super) const UNSORTED_BYTES: u64 = 1 << 20;
/// The memory of one window.
pub(super) const MEMORY_BYTES: u64 = 128 << 20;
/// Documents of this size have pages of their own, so their order saves no writes.
const LARGE_BYTES: u64 = 64 << 10;
/// This many documents with adjacent keys stay in the order of the file. Strictly ascending keys
/// between existing ones would leave every leaf half empty.
const NEIGHBOURS: usize = 1024;

/// Consecutive documents of the file.
pub(super) struct Window {
    start: TextOffset,
    pub end: TextOffset,
    pub documents: Vec<Document>,
    bytes: u64,
}

impl Window {
    pub fn after(start: TextOffset) -> Window {
        Window {
            start,
            end: start,
            documents: Vec::new(),
            bytes: 0,
        }
    }

    pub fn add(&mut self, batch: Batch) {
        self.end = batch.end;
        self.bytes += batch.bytes;
        self.documents.extend(batch.documents);
    }

    pub fn push(&mut self, document: Document) {
        self.bytes += document.bytes();
        self.documents.push(document);
    }

    pub fn memory_bytes(&self) -> u64 {
        self.bytes + self.documents.len() as u64 * OVERHEAD_BYTES
    }

    /// Whether its documents are small, on average.
    pub fn is_worth_sorting(&self) -> bool {
        self.bytes <= self.documents.len() as u64 * LARGE_BYTES
    }

    /// The places of the documents, in the order to send them.
    ///
    /// The first occurrences of all keys form one round, the second ones the next. Otherwise
    /// adjacent batches would share keys, and wait for each other.
    fn order(&self) -> Vec<usize> {
        let mut by_key: Vec<(&[u8], usize)> = self
            .documents
            .iter()
            .map(|one| &one.key[..])
            .zip(0..)
            .collect();
        by_key.sort_unstable();
        let same_keys = by_key.chunk_by(|(key, _), (next, _)| key == next);
        let mut by_round: Vec<_> = same_keys
            .flat_map(|same| same.iter().map(|(_, place)| *place).enumerate())
            .collect();
        by_round.sort_by_key(|(round, _)| *round);
        let mut places: Vec<usize> = by_round.into_iter().map(|(_, place)| place).collect();
        for neighbours in places.chunks_mut(NEIGHBOURS) {
            neighbours.sort_unstable();
        }
        places
    }

    /// Cuts the sorted documents into batches. Only the last one moves the position.
    pub fn into_batches(mut self, limits: Limits) -> Vec<Batch> {
        let mut batches: Vec<Batch> = Vec::new();
        for place in self.order() {
            let document = std::mem::take(&mut self.documents[place]);
            match batches.last_mut() {
                Some(batch) if batch.has_space(&document, limits) => batch.push(document),
                _ => {
                    let mut batch = Batch {
                        end: self.start,
                        is_scattered: true,
                        ..Batch::default()
                    };
                    batch.push(document);
                    batches.push(batch);
                }
            }
        }
        if let Some(last) = batches.last_mut() {
            last.end = self.end;
        }
        batches
    }
}
