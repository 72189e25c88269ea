//! Selects the changes of a frame that a watcher asked for, and converts them to messages.

use std::collections::HashMap;
use std::ops::Bound;

use bytes::Bytes;
use calamus_engine::replica::feed::{
    Change, ChangeKind, ChangedValue, FrameChanges, KeyBounds as Bounds,
};
use calamus_proto::MAX_MESSAGE_BYTES;
use calamus_proto::v1::watch_change::Kind;
use calamus_proto::v1::{
    DeleteChange, DeleteRangeChange, KeyBounds, PreviousValue, PutChange, TreeCreated, TreeDropped,
    TreeRenamed, ValueChange, ValuesRemoved, WatchBatch, WatchChange, WatchTransaction,
};
use calamus_replication::layer::PublicTrees;
use calamus_replication::leader::execute::range::KeyRange;
use calamus_replication::leader::previous;
use prost::Message;

/// The size limit for a message with several changes. The margin keeps the whole message below the
/// client's limit. A single change always fits, because a value has at most 8 MiB.
const CHANGES_BYTES: usize = MAX_MESSAGE_BYTES - (512 << 10);

/// The selection that a watcher asked for.
#[derive(PartialEq, Eq)]
pub struct Filter {
    /// The tree; `None` for all.
    pub tree: Option<String>,
    /// The range of keys.
    pub range: KeyRange,
    /// Omit the values.
    pub keys_only: bool,
    /// When watching all trees, include the system trees.
    pub include_system: bool,
    /// Send what a key held before each put and delete, where the journal has it.
    pub previous: bool,
    /// Report of a range delete only the part within `range`.
    pub clips: bool,
    /// The trees of layers whose values have a part that clients do not see.
    pub public: PublicTrees,
}

impl Filter {
    /// Builds the messages for `new`, the changes of `frame` that the watcher has not seen.
    /// `follows` is the last txn id that the client has received.
    pub fn messages(
        &self,
        frame: &FrameChanges,
        new: &[Change],
        follows: u64,
    ) -> Vec<WatchTransaction> {
        let mut messages: Vec<WatchTransaction> = Vec::new();
        let mut previous_txn = follows;
        for of_txn in new.chunk_by(|a, b| a.txn == b.txn) {
            let wanted: Vec<_> = self.select(frame, of_txn).collect();
            if wanted.is_empty() {
                continue;
            }
            let txn_id = of_txn[0].txn.0;
            let template = WatchTransaction {
                txn_id,
                follows: previous_txn,
                wall_time_micros: frame.wall_time_micros(),
                ..WatchTransaction::default()
            };
            self.fill(template, wanted, frame, CHANGES_BYTES, &mut messages);
            previous_txn = txn_id;
        }
        messages
    }

    /// Packs the changes of one transaction into as few messages as possible.
    fn fill(
        &self,
        template: WatchTransaction,
        wanted: Vec<(&Change, Kind)>,
        frame: &FrameChanges,
        max_bytes: usize,
        messages: &mut Vec<WatchTransaction>,
    ) {
        let mut message = template.clone();
        let mut tree_indexes = HashMap::new();
        let mut bytes = 0;
        for (change, kind) in wanted {
            let name = &frame.trees()[usize::from(change.tree)];
            let next = tree_indexes.len();
            let tree = *tree_indexes.entry(change.tree).or_insert(next);
            let change = WatchChange {
                tree: tree as u32,
                kind: Some(kind),
            };
            // Allow for the field tag, the length prefix and one copy of the tree name.
            let size = change.encoded_len() + 8 + name.len();
            if bytes + size > max_bytes && !message.changes.is_empty() {
                message.more = true;
                let full = std::mem::replace(&mut message, template.clone());
                // Repeat the tree names, so that each message is self-contained.
                message.trees.clone_from(&full.trees);
                messages.push(full);
                bytes = 0;
            }
            bytes += size;
            if tree == message.trees.len() {
                message.trees.push(name.clone());
            }
            message.changes.push(change);
        }
        messages.push(message);
    }

    /// Builds one batch of the matching changes in `new`, whatever its size.
    pub fn batch(&self, frame: &FrameChanges, new: &[Change]) -> WatchBatch {
        let mut batch = WatchBatch {
            wall_time_micros: frame.wall_time_micros(),
            ..WatchBatch::default()
        };
        let mut tree_indexes: Vec<Option<u32>> = vec![None; frame.trees().len()];
        let mut keys_and_values = Vec::new();
        for (change, kind) in self.select(frame, new) {
            if batch.txn_ids.last() != Some(&change.txn.0) {
                batch.txn_ids.push(change.txn.0);
                batch.change_counts.push(0);
            }
            let count = batch.change_counts.last_mut();
            *count.expect("each transaction has a count") += 1;

            let in_frame = usize::from(change.tree);
            let tree = match tree_indexes[in_frame] {
                Some(tree) => tree,
                None => {
                    let tree = batch.trees.len() as u32;
                    batch.trees.push(frame.trees()[in_frame].clone());
                    tree_indexes[in_frame] = Some(tree);
                    tree
                }
            };
            match kind {
                Kind::Put(PutChange { key, value }) => {
                    batch.put_trees.push(tree + 1);
                    batch.key_lengths.push(key.len() as u32);
                    batch.value_lengths.push(value.len() as u32);
                    keys_and_values.extend([key, value]);
                }
                other => {
                    batch.put_trees.push(0);
                    batch.other_changes.push(WatchChange {
                        tree,
                        kind: Some(other),
                    });
                }
            }
        }
        WatchBatch {
            keys_and_values: keys_and_values.concat().into(),
            ..batch
        }
    }

    /// The matching changes as messages. A previous value comes with the change that replaced it,
    /// and only with that.
    fn select<'a>(
        &'a self,
        frame: &'a FrameChanges,
        new: &'a [Change],
    ) -> impl Iterator<Item = (&'a Change, Kind)> {
        let wanted = new
            .iter()
            .enumerate()
            .filter(|(_, change)| self.wants(frame, change));
        wanted.flat_map(move |(at, change)| {
            let before = if self.previous {
                previous::before(frame, new, at)
            } else {
                None
            };
            let before = before.map(|(version, value)| PreviousValue {
                version,
                value: self.value(value),
            });
            let mut kind = self.kind(&change.kind);
            if let Kind::Put(PutChange { value, .. }) = &mut kind {
                let tree = &frame.trees()[usize::from(change.tree)];
                *value = self.public.value_of(tree, std::mem::take(value));
            }
            before
                .map(Kind::Previous)
                .into_iter()
                .chain([kind])
                .map(move |kind| (change, kind))
        })
    }

    fn value(&self, value: &ChangedValue) -> Bytes {
        if self.keys_only {
            Bytes::new()
        } else {
            value.to_bytes()
        }
    }

    /// Whether a change of `frame` matches.
    pub fn wants(&self, frame: &FrameChanges, change: &Change) -> bool {
        let name = frame.trees()[usize::from(change.tree)].as_str();
        let wants_tree = |name: &str| match &self.tree {
            _ if name == calamus_host::access::policy::TREE || name == previous::TREE => false,
            Some(tree) => tree == name,
            None => self.include_system || !name.starts_with('$'),
        };
        match &change.kind {
            // A rename is reported to watchers of either name.
            ChangeKind::RenameTree { new_name } => wants_tree(name) || wants_tree(new_name),
            _ if !wants_tree(name) => false,
            ChangeKind::CreateTree { .. } | ChangeKind::DropTree => true,
            ChangeKind::DeleteRange { range } => self.touches(range),
            ChangeKind::Put { key, .. }
            | ChangeKind::Delete { key }
            | ChangeKind::AddValue { key, .. }
            | ChangeKind::RemoveValue { key, .. }
            | ChangeKind::RemoveValues { key, .. } => self.range.contains(key),
        }
    }

    /// Whether a deleted range overlaps the watched range.
    fn touches(&self, deleted: &Bounds) -> bool {
        let begins_before_the_end = match (&deleted.start, self.range.end()) {
            (Bound::Included(start) | Bound::Excluded(start), Some(end)) => &start[..] < end,
            _ => true,
        };
        let ends_after_the_start = match &deleted.end {
            Bound::Included(end) => &end[..] >= self.range.start(),
            Bound::Excluded(end) => &end[..] > self.range.start(),
            Bound::Unbounded => true,
        };
        begins_before_the_end && ends_after_the_start && !self.range.is_empty()
    }

    fn clip(&self, mut deleted: KeyBounds) -> KeyBounds {
        if !self.clips {
            return deleted;
        }
        if deleted.start[..] < *self.range.start() {
            deleted.start = Bytes::copy_from_slice(self.range.start());
            deleted.start_excluded = false;
        }
        if let Some(end) = self.range.end()
            && deleted
                .end
                .as_ref()
                .is_none_or(|deleted| deleted[..] >= *end)
        {
            deleted.end = Some(Bytes::copy_from_slice(end));
            deleted.end_included = false;
        }
        deleted
    }

    fn kind(&self, kind: &ChangeKind) -> Kind {
        // In a multi-value tree the value identifies the change just as the key does, so
        // `keys_only` keeps it.
        let member = |key: &Bytes, value: &ChangedValue| ValueChange {
            key: key.clone(),
            value: value.to_bytes(),
        };
        match kind {
            ChangeKind::Put { key, value } => Kind::Put(PutChange {
                key: key.clone(),
                value: self.value(value),
            }),
            ChangeKind::Delete { key } => Kind::Delete(DeleteChange { key: key.clone() }),
            ChangeKind::DeleteRange { range } => Kind::DeleteRange(DeleteRangeChange {
                range: Some(self.clip(bounds(range))),
            }),
            ChangeKind::CreateTree { multi } => Kind::TreeCreated(TreeCreated {
                many_values: *multi,
            }),
            ChangeKind::DropTree => Kind::TreeDropped(TreeDropped {}),
            ChangeKind::RenameTree { new_name } => Kind::TreeRenamed(TreeRenamed {
                new_name: new_name.clone(),
            }),
            ChangeKind::AddValue { key, value } => Kind::ValueAdded(member(key, value)),
            ChangeKind::RemoveValue { key, value } => Kind::ValueRemoved(member(key, value)),
            ChangeKind::RemoveValues { key, range } => Kind::ValuesRemoved(ValuesRemoved {
                key: key.clone(),
                range: Some(bounds(range)),
            }),
        }
    }
}

fn bounds(range: &Bounds) -> KeyBounds {
    let (start, start_excluded) = match &range.start {
        Bound::Included(start) => (start.clone(), false),
        Bound::Excluded(start) => (start.clone(), true),
        Bound::Unbounded => (Bytes::new(), false),
    };
    let (end, end_included) = match &range.end {
        Bound::Included(end) => (Some(end.clone()), true),
        Bound::Excluded(end) => (Some(end.clone()), false),
        Bound::Unbounded => (None, false),
    };
    KeyBounds {
        start,
        start_excluded,
        end,
        end_included,
    }
}

#[cfg(test)]
#[path = "filter_test.rs"]
mod filter_test;
