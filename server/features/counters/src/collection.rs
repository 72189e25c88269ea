//! The catalog of collections, and the site under whose name each one counts.
//!
//! ```text
//! $counters           collection -> a `Collection`, as protobuf
//! $counters.ID        counter    -> its cells
//! $counters.dropped   the tree of a dropped collection -> nothing
//! ```
//!
//! # What a site is
//!
//! A merge relies on one rule: a site and a sequence of a counter never mean two totals. The rule
//! holds if only one history adds under that site, and never forgets an add that was read. So a site
//! is one life of a collection on one timeline of one database. Its name is random, and is stored
//! with that database id and timeline. If either differs, the next add first draws a new name.
//!
//! | event | why the rule holds |
//! | --- | --- |
//! | a rollback, or a lost batch | Only reads return cells, and they see only commits. The name is lost with the adds that drew it. |
//! | a new leader, or a planned switch | The log continues with all commits, so the name stays. |
//! | a node is seeded after its start | A seed never changes the database id, and each add reads the timeline from its batch. |
//! | a restore, or `cluster recover` | Each draws a random timeline, so two restores of one backup are two new sites. |
//! | a forced promotion | It keeps the cluster id, but draws a timeline. The old members may go on under the old name. |
//! | salvage | It begins again at timeline 1, but draws a database id. |
//! | the load of a dump | It erases where each name was drawn, even in the database that was dumped. |
//! | a drop | One transaction removes the name with all its cells. The next add begins a new life. |
//!
//! The cells of an earlier name are like those of any other site. A merge may raise them, and so
//! brings back the adds that a restore has lost.
//!
//! A sequence counts the adds of its cell. A txn id would not do, because one transaction may add,
//! reset and add again.
//!
//! Only a copy of a directory that starts without `cluster recover` breaks the rule. A merge notices
//! that while the copy is behind, and refuses.

use calamus_engine::replica::DatabaseId;
use calamus_replication::error::reason;
use calamus_replication::layer::{LayerError, LayerTxn, State};
use prost::Message;

use crate::rules::{MAX_COLLECTIONS, refusal};

pub const CATALOG: &str = "$counters";
pub const DROPPED: &str = "$counters.dropped";
const VERSION: u32 = 1;
/// The pages of a dropped collection that one chore frees.
const SWEEP_PAGES: u64 = 512;

/// An entry of the catalog.
#[derive(Clone, PartialEq, Message)]
pub struct Collection {
    #[prost(uint32, tag = "1")]
    version: u32,
    /// The tree of its counters.
    #[prost(string, tag = "2")]
    pub tree: String,
    /// The site of its adds, while it [counts here](Self::counts_here).
    #[prost(string, tag = "3")]
    pub site: String,
    /// Where that site was drawn: a database id, little endian, and a timeline.
    #[prost(bytes = "vec", tag = "4")]
    database: Vec<u8>,
    #[prost(uint64, tag = "5")]
    timeline: u64,
}

fn random_name() -> String {
    format!("{:016x}", rand::random::<u64>())
}

impl Collection {
    pub fn read(stored: &[u8]) -> Result<Collection, LayerError> {
        match Collection::decode(stored) {
            Ok(collection) if collection.version == VERSION => Ok(collection),
            _ => Err(LayerError::unreadable(CATALOG, "a collection is malformed")),
        }
    }

    pub fn find(state: &impl State, name: &str) -> Result<Option<Collection>, LayerError> {
        let stored = state.value(CATALOG, name.as_bytes())?;
        stored.as_deref().map(Collection::read).transpose()
    }

    /// All collections, by name.
    pub fn all(state: &impl State) -> Result<Vec<(String, Collection)>, LayerError> {
        let mut all = Vec::new();
        let Some(mut cursor) = state.cursor(CATALOG)? else {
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

    /// Whether this transaction may add under [`Self::site`].
    pub fn counts_here(&self, txn: &LayerTxn<'_>, database: DatabaseId) -> bool {
        self.timeline == txn.timeline().0 && self.database == database.0.to_le_bytes()
    }

    /// Finds or creates a collection, and gives it a new site unless it counts here already.
    pub fn open(
        txn: &mut LayerTxn<'_>,
        name: &str,
        database: DatabaseId,
    ) -> Result<Collection, LayerError> {
        let tree = match Collection::find(txn.state(), name)? {
            Some(found) if found.counts_here(txn, database) => return Ok(found),
            Some(found) => found.tree,
            None => new_tree(txn)?,
        };
        let collection = Collection {
            version: VERSION,
            tree,
            site: random_name(),
            database: database.0.to_le_bytes().to_vec(),
            timeline: txn.timeline().0,
        };
        txn.put(CATALOG, name.as_bytes(), &collection.encode_to_vec())?;
        Ok(collection)
    }

    /// Drops a collection at once, and leaves its pages to [`sweep`]. Returns its counters' number.
    pub fn remove(txn: &mut LayerTxn<'_>, name: &str) -> Result<u64, LayerError> {
        let Some(collection) = Collection::find(txn.state(), name)? else {
            return Ok(0);
        };
        txn.frees_space();
        txn.delete(CATALOG, name.as_bytes())?;
        txn.put(DROPPED, collection.tree.as_bytes(), &[])?;
        entries_of(txn.state(), &collection.tree)
    }
}

/// Lets the next add to each collection draw a new site.
pub fn leave_sites(txn: &mut LayerTxn<'_>) -> Result<(), LayerError> {
    for (name, mut collection) in Collection::all(txn.state())? {
        collection.database.clear();
        txn.put(CATALOG, name.as_bytes(), &collection.encode_to_vec())?;
    }
    Ok(())
}

fn entries_of(state: &impl State, tree: &str) -> Result<u64, LayerError> {
    Ok(state.tree_info(tree)?.map_or(0, |info| info.entries))
}

fn new_tree(txn: &LayerTxn<'_>) -> Result<String, LayerError> {
    if entries_of(txn.state(), CATALOG)? >= MAX_COLLECTIONS {
        let text = format!(
            "collection: a database may have {MAX_COLLECTIONS} collections of counters; drop one, \
             or use an existing one"
        );
        return Err(refusal(reason::LIMIT_REACHED, text));
    }
    Ok(format!("{CATALOG}.{}", random_name()))
}

/// The tree of a dropped collection, if any is left.
pub fn next_to_sweep(state: &impl State) -> Result<Option<String>, LayerError> {
    if let Some(mut cursor) = state.cursor(DROPPED)?
        && cursor.first()?
    {
        return Ok(Some(String::from_utf8_lossy(cursor.key()).into_owned()));
    }
    Ok(None)
}

/// Frees some pages of a dropped collection.
pub fn sweep(txn: &mut LayerTxn<'_>) -> Result<(), LayerError> {
    let Some(tree) = next_to_sweep(txn.state())? else {
        return Ok(());
    };
    if !tree.starts_with(CATALOG) {
        return Err(LayerError::unreadable(DROPPED, "it names a foreign tree"));
    }
    txn.may_take_long()?;
    txn.frees_space();
    if txn.drop_tree_part(&tree, SWEEP_PAGES)? {
        txn.delete(DROPPED, tree.as_bytes())?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_stored_form_is_fixed() {
        let collection = Collection {
            version: VERSION,
            tree: "t".to_owned(),
            site: "s".to_owned(),
            database: vec![7],
            timeline: 9,
        };
        let mut golden = *b"\x08\x01\x12\x01t\x1a\x01s\x22\x01\x07\x28\x09";
        assert_eq!(collection.encode_to_vec(), golden);
        assert_eq!(Collection::read(&golden).unwrap(), collection);
        golden[1] = 2;
        assert!(Collection::read(&golden).is_err());
    }
}
