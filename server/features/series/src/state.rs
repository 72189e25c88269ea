//! What copies do with time series.

use std::collections::HashMap;

use bytes::Bytes;
use calamus_engine::ReadTxn;
use calamus_replication::layer::{
    LayerError, LossReader, LostTxn, OnDump, OnLostWrite, OnRename, State, StateKind,
};
use serde_json::{Value, json};

use crate::store::collection::{COLLECTIONS, Collection, Tree};
use crate::store::unfolded::{GroupSamples, series_of};
use crate::store::{SeriesId, labels, read_number, read_pair_key};
use crate::time::ALL_TIMES;

pub static KINDS: &[StateKind] = &[StateKind::new(
    COLLECTIONS,
    "time series",
    OnDump::Copied {
        listed_in: &[COLLECTIONS],
        adopt: None,
    },
    Some("series export"),
    "samples, series or whole collections are missing, and an overwritten value may be back; export \
     what can be read, and import it into a new database",
    OnRename::Unrelated,
    OnLostWrite::Described(|| Box::<LostSamples>::default()),
)];

/// Lists the appended samples. Only an append writes to the inbox, and it also saves its collection.
#[derive(Default)]
struct LostSamples {
    /// The stored labels of the lost series that the applied state lacks, by tree and id.
    new_labels: HashMap<(String, SeriesId), Bytes>,
}

impl LossReader for LostSamples {
    fn read(&mut self, state: &ReadTxn, txn: &mut LostTxn<'_>) -> Result<(), LayerError> {
        let mut by_inbox = HashMap::new();
        for (tree, key, stored) in txn.puts(COLLECTIONS) {
            if tree == COLLECTIONS {
                let collection = Collection::read(&stored)?;
                let name = String::from_utf8_lossy(key);
                by_inbox.insert(
                    collection.tree(Tree::Inbox),
                    (name, collection.tree(Tree::Labels)),
                );
            } else if tree.ends_with(".labels") && state.get(tree, key)?.is_none() {
                // A copy, because `stored` keeps its whole frame in memory.
                self.new_labels.insert(
                    (tree.to_owned(), read_number(key)?),
                    Bytes::copy_from_slice(&stored),
                );
            }
        }

        for (tree, key, chunk) in txn.puts(COLLECTIONS) {
            let Some((name, labels_tree)) = by_inbox.get(tree) else {
                continue;
            };
            let (_, group) = read_pair_key(key)?;
            let mut of_group = GroupSamples::new(ALL_TIMES);
            of_group.add(&chunk)?;
            for series in series_of(group) {
                let samples = of_group.take(series);
                if samples.is_empty() {
                    continue;
                }
                let samples = samples
                    .iter()
                    .map(|sample| json!({ "time_ms": sample.time, "value": number(sample.value) }));
                txn.add_line(json!({
                    "op": "append_samples",
                    "tree": COLLECTIONS,
                    "collection": name,
                    "labels": self.labels(state, labels_tree, series)?,
                    "samples": samples.collect::<Value>(),
                }));
            }
        }
        Ok(())
    }
}

impl LostSamples {
    /// Null if a later lost transaction has deleted the series.
    fn labels(&self, state: &ReadTxn, tree: &str, series: SeriesId) -> Result<Value, LayerError> {
        let applied = state.value(tree, &series.to_be_bytes())?;
        let lost = self.new_labels.get(&(tree.to_owned(), series));
        match applied.as_deref().or(lost.map(|stored| &stored[..])) {
            Some(stored) => Ok(labels::read(stored)?.into_iter().collect()),
            None => Ok(Value::Null),
        }
    }
}

/// JSON has no number for NaN and the infinities.
fn number(value: f64) -> Value {
    if value.is_finite() {
        return value.into();
    }
    value.to_string().into()
}
