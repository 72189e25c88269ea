//! Moves the oldest chunks of the inbox to their groups in the hot area.
//!
//! Nothing is spread while a group is full. So no group grows much beyond that, and if folds fall
//! behind, the inbox fills and slows the writers.

use std::collections::BTreeMap;

use calamus_engine::tree::page::PAGE_BYTES;
use calamus_replication::layer::LayerError;
use prost::Message;

use super::step::Step;
use crate::budget::cost;
use crate::store::collection::{Collection, Tree};
use crate::store::unfolded::SeriesGroup;
use crate::store::{INLINE_BYTES, pair_key, read_pair_key};

/// The inbox is spread when it reaches either size, and one spread takes no more.
const SPREAD_BYTES: u64 = 512 << 10;
const SPREAD_CHUNKS: u64 = 8_192;
/// The least size of a full group: about 300 samples for each of its series.
const FULL_GROUP_BYTES: u64 = 192 << 10;

/// About how many steps the collection is behind. One step spreads and folds half of a due inbox.
pub fn steps_due(collection: &Collection) -> u64 {
    let by_bytes = 2 * collection.inbox_bytes / SPREAD_BYTES;
    let by_chunks = 2 * collection.inbox_chunks() / SPREAD_CHUNKS;
    let for_inbox = by_bytes.max(by_chunks).saturating_sub(1);
    for_inbox.max(u64::from(!collection.full_groups.is_empty()))
}

/// Groups tend to fill at the same rate. Their limits differ, so that they are not all due at once.
fn full_bytes(group: u64) -> u64 {
    const DIFFERENT_LIMITS: u64 = 64;
    FULL_GROUP_BYTES + FULL_GROUP_BYTES * (group % DIFFERENT_LIMITS) / DIFFERENT_LIMITS
}

/// Joined chunks of one group, with the sequence of the first.
struct HotEntry {
    sequence: u64,
    chunks: Vec<u8>,
}

/// The start of the inbox.
struct Oldest {
    by_group: BTreeMap<u64, Vec<HotEntry>>,
    bytes: u64,
    end_sequence: u64,
}

impl Oldest {
    fn add(&mut self, sequence: u64, group: u64, chunk: Vec<u8>) {
        self.bytes += chunk.len() as u64;
        let entries = self.by_group.entry(group).or_default();
        match entries.last_mut() {
            Some(last) if last.chunks.len() + chunk.len() <= INLINE_BYTES => {
                last.chunks.extend(chunk)
            }
            _ => entries.push(HotEntry {
                sequence,
                chunks: chunk,
            }),
        }
    }

    /// What its move adds to the record: a leaf for each group, and new leaves that are half full.
    fn record_bytes(&self) -> usize {
        self.by_group.len() * PAGE_BYTES + 2 * self.bytes as usize
    }
}

impl Step<'_, '_> {
    pub fn drain(&mut self) -> Result<(), LayerError> {
        while steps_due(&self.collection) > 0 && !self.is_over() {
            self.fold_or_spread()?;
        }
        Ok(())
    }

    pub fn fold_or_spread(&mut self) -> Result<(), LayerError> {
        match self.collection.full_groups.first() {
            Some(&group) => self.fold(group),
            None => self.spread(),
        }
    }

    fn spread(&mut self) -> Result<(), LayerError> {
        let inbox = self.collection.tree(Tree::Inbox);
        let oldest = self.read_oldest(&inbox)?;
        self.budget.spend_on_bytes(oldest.bytes);
        self.delete_keys(&inbox, pair_key(0, 0)..pair_key(oldest.end_sequence, 0))?;
        for (group, entries) in oldest.by_group {
            self.add_to_group(group, &entries)?;
        }

        let collection = &mut self.collection;
        collection.inbox_start = oldest.end_sequence;
        collection.inbox_bytes = collection.inbox_bytes.saturating_sub(oldest.bytes);
        // After a salvage, the count may include chunks that were lost.
        if collection.inbox_chunks() == 0 {
            collection.inbox_bytes = 0;
        }
        Ok(())
    }

    fn read_oldest(&self, inbox: &str) -> Result<Oldest, LayerError> {
        let mut oldest = Oldest {
            by_group: BTreeMap::new(),
            bytes: 0,
            end_sequence: self.collection.inbox_end,
        };
        let Some(mut cursor) = self.txn.cursor(inbox)? else {
            return Ok(oldest);
        };
        let bytes_left = self.record_bytes_left();
        let mut at_entry = cursor.first()?;
        while at_entry {
            let (sequence, group) = read_pair_key(cursor.key())?;
            let has_enough = oldest.bytes >= SPREAD_BYTES
                || sequence >= self.collection.inbox_start + SPREAD_CHUNKS
                || oldest.record_bytes() > bytes_left;
            if has_enough {
                oldest.end_sequence = sequence;
                break;
            }
            oldest.add(sequence, group, cursor.value().to_vec()?);
            at_entry = cursor.next()?;
        }
        Ok(oldest)
    }

    fn add_to_group(&mut self, group: u64, entries: &[HotEntry]) -> Result<(), LayerError> {
        let hot = self.collection.tree(Tree::Hot);
        let groups = self.collection.tree(Tree::Groups);
        let mut record = SeriesGroup::find(self.txn.state(), &groups, group)?;
        for entry in entries {
            self.txn
                .put(&hot, &pair_key(group, entry.sequence), &entry.chunks)?;
            record.hot_bytes += entry.chunks.len() as u64;
        }
        if record.hot_bytes >= full_bytes(group) {
            self.collection.full_groups.push(group);
        }
        self.budget.spend(cost::WRITE);
        self.txn
            .put(&groups, &group.to_be_bytes(), &record.encode_to_vec())
    }
}
