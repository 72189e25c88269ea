//! The record of a collection, as protobuf, and the names of its trees.

use calamus_engine::MAX_NAME_BYTES;
use calamus_engine::tree::page::PAGE_BYTES;
use calamus_proto::v1::{SeriesCollection, SeriesRetention};
use calamus_replication::error::reason;
use calamus_replication::layer::{LayerError, LayerTxn, State};
use prost::Message;

use super::grace::Grace;
use super::{malformed, read_number};
use crate::limits::MAX_COLLECTIONS;
use crate::time::{self, ALL_TIMES};

pub const COLLECTIONS: &str = "$series";
pub const DROPPED: &str = "$series.dropped";
const LAST: &str = "$series.last";
const VERSION: u32 = 1;

#[derive(Clone, PartialEq, Message)]
pub struct Collection {
    #[prost(uint32, tag = "1")]
    version: u32,
    #[prost(uint64, tag = "2")]
    pub id: u64,
    #[prost(uint64, tag = "3")]
    pub next_series: u64,
    /// The inbox holds the sequences `inbox_start..inbox_end`. Both only rise.
    #[prost(uint64, tag = "4")]
    pub inbox_start: u64,
    #[prost(uint64, tag = "5")]
    pub inbox_end: u64,
    #[prost(uint64, tag = "6")]
    pub inbox_bytes: u64,
    /// The groups that must be folded before more chunks leave the inbox.
    #[prost(uint64, repeated, tag = "7")]
    pub full_groups: Vec<u64>,
    #[prost(uint64, tag = "8")]
    pub unfolded_samples: u64,
    #[prost(uint64, tag = "9")]
    pub folded_samples: u64,
    /// The earliest and the latest time that was ever written.
    #[prost(sint64, optional, tag = "10")]
    pub oldest_ms: Option<i64>,
    #[prost(sint64, optional, tag = "11")]
    pub newest_ms: Option<i64>,
    #[prost(message, required, tag = "12")]
    pub retention: SeriesRetention,
    #[prost(message, required, tag = "13")]
    pub horizon: Horizon,
    #[prost(message, optional, tag = "14")]
    pub sweep: Option<Sweep>,
    /// The wall time at which the last sweep began.
    #[prost(sint64, tag = "15")]
    pub swept_ms: i64,
    /// The oldest comes first.
    #[prost(message, repeated, tag = "16")]
    pub graces: Vec<Grace>,
    /// Only if `newest_ms` was far in the future: the latest written time that was not.
    #[prost(sint64, optional, tag = "17")]
    pub newest_plausible_ms: Option<i64>,
}

/// What lies before these times has expired. Always `rollups_ms <= samples_ms`.
#[derive(Clone, Copy, PartialEq, Message)]
pub struct Horizon {
    #[prost(sint64, tag = "1")]
    pub samples_ms: i64,
    /// A midnight, so that no day loses only some of its hours.
    #[prost(sint64, tag = "2")]
    pub rollups_ms: i64,
}

impl Horizon {
    pub const KEEPS_ALL: Horizon = Horizon {
        samples_ms: ALL_TIMES.start,
        rollups_ms: ALL_TIMES.start,
    };

    fn is_valid(&self) -> bool {
        ALL_TIMES.contains(&self.samples_ms) && ALL_TIMES.contains(&self.rollups_ms)
    }
}

/// A pass over all series that is under way.
#[derive(Clone, Copy, PartialEq, Message)]
pub struct Sweep {
    /// The collection's `inbox_end` and `horizon` when the sweep began.
    #[prost(uint64, tag = "1")]
    pub inbox_end: u64,
    #[prost(message, required, tag = "2")]
    pub horizon: Horizon,
    #[prost(uint64, tag = "3")]
    pub next_series: u64,
}

impl Collection {
    /// # Errors
    /// Also if no collection can have this name.
    pub fn find(state: &impl State, name: &str) -> Result<Option<Collection>, LayerError> {
        check_name(name)?;
        let stored = state.value(COLLECTIONS, name.as_bytes())?;
        stored.as_deref().map(Collection::read).transpose()
    }

    /// All collections, in the order of their names.
    pub fn all(state: &impl State) -> Result<Vec<(String, Collection)>, LayerError> {
        let mut all = Vec::new();
        let Some(mut cursor) = state.cursor(COLLECTIONS)? else {
            return Ok(all);
        };
        let mut at_entry = cursor.first()?;
        while at_entry {
            let name = String::from_utf8_lossy(cursor.key()).into_owned();
            all.push((name, Collection::read(&cursor.value().to_vec()?)?));
            at_entry = cursor.next()?;
        }
        Ok(all)
    }

    pub fn read(stored: &[u8]) -> Result<Collection, LayerError> {
        let collection = Collection::decode(stored).map_err(|_| malformed("a collection"))?;
        if collection.version != VERSION {
            let what = format!("a collection has version {}", collection.version);
            return Err(LayerError::unreadable(COLLECTIONS, what));
        }
        let has_valid_horizons = collection.horizon.is_valid()
            && collection
                .graces
                .iter()
                .all(|grace| grace.horizon.is_valid());
        if !has_valid_horizons || collection.inbox_start > collection.inbox_end {
            return Err(malformed("a collection"));
        }
        Ok(collection)
    }

    /// An empty collection with a new id. The caller saves it.
    pub fn create(txn: &mut LayerTxn<'_>) -> Result<Collection, LayerError> {
        if entries(txn.state(), COLLECTIONS)? >= MAX_COLLECTIONS {
            let text = format!(
                "collection: the database has {MAX_COLLECTIONS} collections of series, which is \
                 the limit; drop one, or use a label instead"
            );
            return Err(LayerError::invalid(reason::LIMIT_REACHED, text));
        }
        let id = match txn.state().value(LAST, b"id")? {
            Some(last) => read_number(&last)? + 1,
            None => 1,
        };
        txn.put(LAST, b"id", &id.to_be_bytes())?;
        Ok(Collection {
            version: VERSION,
            id,
            horizon: Horizon::KEEPS_ALL,
            swept_ms: wall_ms(txn),
            ..Collection::default()
        })
    }

    pub fn save(&self, txn: &mut LayerTxn<'_>, name: &str) -> Result<(), LayerError> {
        txn.put(COLLECTIONS, name.as_bytes(), &self.encode_to_vec())
    }

    pub fn tree(&self, tree: Tree) -> String {
        tree.name(self.id)
    }

    pub fn inbox_chunks(&self) -> u64 {
        self.inbox_end - self.inbox_start
    }

    /// The horizon of samples, if it has passed any.
    pub fn expired_before_ms(&self) -> Option<i64> {
        let horizon = self.horizon.samples_ms;
        (self.oldest_ms? < horizon).then_some(horizon)
    }

    pub fn series_count(&self, state: &impl State) -> Result<u64, LayerError> {
        entries(state, &self.tree(Tree::Labels))
    }

    pub fn describe(&self, state: &impl State, name: &str) -> Result<SeriesCollection, LayerError> {
        let mut described = SeriesCollection::default();
        described.name = name.to_owned();
        described.retention = Some(self.retention);
        described.series = self.series_count(state)?;
        described.folded_samples = self.folded_samples;
        described.unfolded_samples = self.unfolded_samples;
        described.newest_ms = self.newest_ms;
        described.expired_before_ms = self.expired_before_ms();
        described.grace = self.describe_grace(state)?;
        for tree in Tree::ALL {
            let info = state.tree_info(&self.tree(tree))?;
            let bytes = info.map_or(0, |info| info.pages * PAGE_BYTES as u64);
            described.bytes += bytes;
            if tree == Tree::Blocks {
                described.block_bytes = bytes;
            }
        }
        Ok(described)
    }
}

/// One of the trees of a collection.
#[derive(Clone, Copy, PartialEq)]
pub enum Tree {
    Labels,
    Tags,
    Inbox,
    Hot,
    Groups,
    Blocks,
    Rollups,
}

impl Tree {
    pub const ALL: [Tree; 7] = [
        Tree::Labels,
        Tree::Tags,
        Tree::Inbox,
        Tree::Hot,
        Tree::Groups,
        Tree::Blocks,
        Tree::Rollups,
    ];

    pub fn name(self, collection_id: u64) -> String {
        let word = match self {
            Tree::Labels => "labels",
            Tree::Tags => "tags",
            Tree::Inbox => "inbox",
            Tree::Hot => "hot",
            Tree::Groups => "groups",
            Tree::Blocks => "blocks",
            Tree::Rollups => "rollups",
        };
        format!("{COLLECTIONS}.{collection_id}.{word}")
    }
}

/// The leader's clock, as a time of samples.
pub fn wall_ms(txn: &LayerTxn<'_>) -> i64 {
    time::of_micros(txn.wall_micros())
}

/// The number of keys in a tree that may be missing.
pub fn entries(state: &impl State, tree: &str) -> Result<u64, LayerError> {
    Ok(state.tree_info(tree)?.map_or(0, |info| info.entries))
}

/// Grants name a collection like a tree, so the same names are valid.
fn check_name(name: &str) -> Result<(), LayerError> {
    if name.is_empty() || name.len() > MAX_NAME_BYTES {
        let length = name.len();
        let text = format!("collection: the name has {length} bytes; use 1 to {MAX_NAME_BYTES}");
        return Err(LayerError::invalid(reason::BAD_TREE_NAME, text));
    }
    if name.starts_with('$') {
        let text = "collection: names that begin with $ are the system's; use another name";
        return Err(LayerError::invalid(reason::SYSTEM_TREE, text));
    }
    Ok(())
}
