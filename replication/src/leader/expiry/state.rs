//! What copies do with lifetimes. The led time is copied with the deadlines, so each key keeps the
//! time that it had left.

use std::collections::HashMap;
use std::time::Duration;

use bytes::Bytes;
use calamus_engine::ReadTxn;
use calamus_engine::replica::feed::ChangeKind;

use super::layout::{KEYS, ROOT, TIME, split_number};
use crate::layer::{LayerError, LossReader, LostTxn, OnDump, OnLostWrite, OnRename, StateKind};

pub(crate) const KIND: StateKind = StateKind::new(
    ROOT,
    "lifetimes",
    // A lifetime may outlast its key, so the keys decide whether a database is empty.
    OnDump::Copied {
        listed_in: &[],
        adopt: None,
    },
    Some("dump"),
    "some keys no longer expire; put them again with their lifetimes, or delete them",
    OnRename::Follows,
    OnLostWrite::Described(|| Box::<LostLifetimes>::default()),
);

/// Marks the lost puts that had a lifetime.
#[derive(Default)]
struct LostLifetimes {
    /// The led time, as the lost transactions have last stored it.
    stored_time: Option<Duration>,
}

fn time_at_start(value: &[u8]) -> Result<Duration, LayerError> {
    let (micros, _) = split_number(value)?;
    Ok(Duration::from_micros(micros))
}

impl LossReader for LostLifetimes {
    fn read(&mut self, _: &ReadTxn, txn: &mut LostTxn<'_>) -> Result<(), LayerError> {
        // A lifetime is written directly before its key. Only the last put of a key counts.
        let mut next_deadline = None;
        let mut deadlines: HashMap<(&str, &Bytes), Option<Duration>> = HashMap::new();
        for &(tree, change) in txn.changes() {
            let ChangeKind::Put { key, value } = change else {
                continue;
            };
            if tree == ROOT && key == TIME {
                self.stored_time = Some(time_at_start(&value.to_bytes())?);
            } else if tree == KEYS {
                next_deadline = Some(time_at_start(&value.to_bytes())?);
            } else if !tree.starts_with('$') {
                deadlines.insert((tree, key), next_deadline.take());
            }
        }

        for ((tree, key), deadline) in deadlines {
            let Some(deadline) = deadline else { continue };
            txn.add_field(tree, key.clone(), "expires", true.into());
            if let Some(now) = self.stored_time {
                let with_extra = deadline.saturating_sub(now);
                let ttl_millis = (with_extra - with_extra / 1001).as_millis() as u64;
                txn.add_field(tree, key.clone(), "ttl_ms", ttl_millis.into());
            }
        }
        Ok(())
    }
}
