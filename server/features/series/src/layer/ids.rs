//! Finds, creates and removes series, with a cache of their ids.

use std::collections::HashMap;

use calamus_replication::error::reason;
use calamus_replication::layer::{LayerError, LayerTxn, State};

use crate::limits::MAX_COLLECTION_SERIES;
use crate::store::collection::{Collection, Tree};
use crate::store::{SeriesId, labels, pair_key, read_pair_key};

const CACHE_BYTES: usize = 16 << 20;
/// What an entry takes beside its key.
const ENTRY_BYTES: usize = 64;
/// A full cache starts again after so many misses for each of its entries.
const MISSES_PER_ENTRY: usize = 16;

/// Writers visit their series in a cycle, so evicting the oldest entry would miss every time. A
/// full cache therefore keeps what it has, and only rarely starts again.
#[derive(Default)]
pub struct SeriesIds {
    /// By the collection's id and the stored labels. Nothing depends on its order.
    cache: HashMap<Box<[u8]>, SeriesId>,
    bytes: usize,
    misses_while_full: usize,
    /// The key of the current series.
    key: Vec<u8>,
}

impl SeriesIds {
    pub fn find_or_create(
        &mut self,
        txn: &mut LayerTxn<'_>,
        collection: &mut Collection,
        labels: &[u8],
    ) -> Result<SeriesId, LayerError> {
        self.set_key(collection, labels);
        if let Some(&series) = self.cache.get(&self.key[..]) {
            return Ok(series);
        }
        let series = match find(txn.state(), collection, labels)? {
            Some(series) => series,
            None => create(txn, collection, labels)?,
        };
        self.remember(series);
        Ok(series)
    }

    /// Removes a series that has no data.
    pub fn remove(
        &mut self,
        txn: &mut LayerTxn<'_>,
        collection: &Collection,
        series: SeriesId,
        labels: &[u8],
    ) -> Result<(), LayerError> {
        self.set_key(collection, labels);
        if self.cache.remove(&self.key[..]).is_some() {
            self.bytes -= self.key.len() + ENTRY_BYTES;
        }
        txn.delete(&collection.tree(Tree::Labels), &series.to_be_bytes())?;
        let tags = collection.tree(Tree::Tags);
        for tag in labels::all_tags(labels)? {
            txn.delete(&tags, &pair_key(tag, series))?;
        }
        Ok(())
    }

    fn set_key(&mut self, collection: &Collection, labels: &[u8]) {
        self.key.clear();
        self.key.extend_from_slice(&collection.id.to_be_bytes());
        self.key.extend_from_slice(labels);
    }

    fn remember(&mut self, series: SeriesId) {
        if self.bytes < CACHE_BYTES {
            self.bytes += self.key.len() + ENTRY_BYTES;
            self.cache.insert(self.key[..].into(), series);
            return;
        }
        self.misses_while_full += 1;
        if self.misses_while_full > MISSES_PER_ENTRY * self.cache.len() {
            *self = SeriesIds::default();
        }
    }
}

fn find(
    state: &impl State,
    collection: &Collection,
    labels: &[u8],
) -> Result<Option<SeriesId>, LayerError> {
    let Some(mut tags) = state.cursor(&collection.tree(Tree::Tags))? else {
        return Ok(None);
    };
    let tag = labels::series_tag(labels).to_be_bytes();
    let mut at_entry = tags.seek(&tag)?;
    while at_entry && tags.key().starts_with(&tag) {
        let (_, series) = read_pair_key(tags.key())?;
        let stored = state.value(&collection.tree(Tree::Labels), &series.to_be_bytes())?;
        if stored.as_deref() == Some(labels) {
            return Ok(Some(series));
        }
        at_entry = tags.next()?;
    }
    Ok(None)
}

fn create(
    txn: &mut LayerTxn<'_>,
    collection: &mut Collection,
    labels: &[u8],
) -> Result<SeriesId, LayerError> {
    if collection.series_count(txn.state())? >= MAX_COLLECTION_SERIES {
        let text = format!(
            "series: the collection would have more than {MAX_COLLECTION_SERIES}; delete some, \
             set a retention, or use another collection"
        );
        return Err(LayerError::invalid(reason::LIMIT_REACHED, text));
    }
    let series = collection.next_series;
    collection.next_series += 1;
    txn.put(
        &collection.tree(Tree::Labels),
        &series.to_be_bytes(),
        labels,
    )?;
    let tags = collection.tree(Tree::Tags);
    for tag in labels::all_tags(labels)? {
        txn.put(&tags, &pair_key(tag, series), &[])?;
    }
    Ok(series)
}
