//! A run in the leader's memory. Each step adds a sorted part, and a heap merges the parts. So no
//! step has to sort the whole run.

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::collections::binary_heap::PeekMut;
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use calamus_memory::{Budget, WorkMemory};
use prost::Message;

/// A run reads no further documents once it has this size. Changes may take it to twice as much.
pub const RUN_BYTES: usize = 64 << 20;
/// What a part takes beside its changes.
const PART_BYTES: usize = 256;

/// The memory budget of the node, which is known only after its layers have started. It stays empty
/// if the node has none.
pub type NodeBudget = Arc<OnceLock<Arc<Budget>>>;

/// The put or delete of an entry. The log stores it in this encoding.
#[derive(Message)]
pub struct Change {
    #[prost(bytes = "bytes", tag = "1")]
    pub key: Bytes,
    /// `None` for a delete.
    #[prost(bytes = "bytes", optional, tag = "2")]
    pub value: Option<Bytes>,
}

/// The first change of a part, and the encoded others. The greatest part has the least key, and among
/// equal keys the newest change.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Part {
    key: Reverse<Bytes>,
    number: u64,
    value: Option<Bytes>,
    rest: Bytes,
}

impl Part {
    fn new(number: u64, mut encoded: Bytes) -> Part {
        let first = Change::decode_length_delimited(&mut encoded).expect("the run has encoded it");
        Part {
            key: Reverse(first.key),
            number,
            value: first.value,
            rest: encoded,
        }
    }
}

#[derive(Default)]
pub struct Run {
    parts: BinaryHeap<Part>,
    added_parts: u64,
    /// The size of all parts that were ever added.
    pub bytes: usize,
    /// It takes no further documents, and is being inserted.
    pub is_read: bool,
    memory: Option<WorkMemory>,
}

impl Run {
    /// Adds changes, which are given from the oldest to the newest.
    pub fn add(&mut self, mut changes: Vec<Change>) {
        if changes.is_empty() {
            return;
        }
        // The sort is stable, so the newest change of a key comes first.
        changes.reverse();
        changes.sort_by(|first, second| first.key.cmp(&second.key));
        let lengths = changes.iter().map(Message::encoded_len);
        let bytes: usize = lengths
            .map(|length| prost::length_delimiter_len(length) + length)
            .sum();
        let mut encoded = Vec::with_capacity(bytes);
        for change in &changes {
            change
                .encode_length_delimited(&mut encoded)
                .expect("a vector grows");
        }
        self.bytes += bytes + PART_BYTES;
        self.added_parts += 1;
        self.parts.push(Part::new(self.added_parts, encoded.into()));
    }

    pub fn is_empty(&self) -> bool {
        self.parts.is_empty()
    }

    /// Takes the change with the least key. Those of one key come from the newest to the oldest.
    pub fn pop(&mut self) -> Option<Change> {
        let mut first = self.parts.peek_mut()?;
        let taken = if first.rest.is_empty() {
            PeekMut::pop(first)
        } else {
            let rest = std::mem::take(&mut first.rest);
            let next = Part::new(first.number, rest);
            std::mem::replace(&mut *first, next)
        };
        Some(Change {
            key: taken.key.0,
            value: taken.value,
        })
    }

    /// Reserves `bytes` in all, and returns whether the node has them now.
    pub fn reserve(&mut self, budget: &NodeBudget, bytes: usize) -> bool {
        if bytes > 2 * RUN_BYTES {
            return false;
        }
        let Some(budget) = budget.get() else {
            return true;
        };
        let memory = self.memory.get_or_insert_with(|| WorkMemory::new(budget));
        memory.try_cover(bytes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn golden_bytes_of_a_delete_and_a_put() {
        let mut change = Change {
            key: "k".into(),
            value: None,
        };
        assert_eq!(change.encode_to_vec(), b"\x0a\x01k");
        change.value = Some(Bytes::new());
        assert_eq!(change.encode_to_vec(), b"\x0a\x01k\x12\x00");
    }
}
