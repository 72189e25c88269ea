//! The catalog: which databases exist besides `default`, and which nodes hold them.
//!
//! It is the tree `$databases` of `default`, so every member has it. Each node works towards the
//! version that it has applied, and needs the catalog's quorum only to change something.
//!
//! | file | job |
//! | --- | --- |
//! | `mod` | one version of the catalog, in memory |
//! | `entry` | what an entry means |
//! | `claims` | how an entry gives up its name or a route |
//! | `store` | reading and changing the tree |
//! | `transitions` | the changes that an entry may go through |
//! | `neighbours` | the other members, and whether they answer |
//! | `copy_state` | the words for the state of a copy |
//! | `draining` | moving the databases off a node before it leaves |
//! | `on_disk` | the databases in the directory of a stopped node |
//! | `recovery` | how a recovered or restored folder becomes its database |

mod claims;
pub mod copy_state;
mod draining;
mod entry;
#[cfg(test)]
mod entry_test;
mod neighbours;
pub mod on_disk;
pub mod recovery;
mod store;
mod transitions;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;

pub use calamus_proto::copies::v1::{
    CopyReport, Entry, Founding, Holder, Predecessor, Rewind, Stage, Takeover,
};
pub use calamus_proto::v1::DatabaseState as State;
use calamus_replication::error::{TxnError, reason};

pub use self::claims::{begin_incarnation, loses_claim};
pub use self::draining::{Departure, has_majority};
pub use self::entry::{Claim, EntryRules};
pub use self::neighbours::{EXCHANGE_LIMIT, Neighbours, Reports, by_id};
pub use self::store::{Change, Store, TREE, read};

/// The deadline of a drop that keeps nothing. It has passed on every clock, and needs no count.
pub const AT_ONCE: u64 = 0;

/// One version of the catalog.
#[derive(Default)]
pub struct Catalog {
    /// The txn id of the last change; 0 if there was none.
    version: u64,
    /// The txn id of the last change that gave a claim to an entry, or began to drain a node.
    claims_version: u64,
    /// The txn id of the last promotion, which has orphaned all entries before it; 0 if none.
    promoted_version: u64,
    /// Each entry by its id, with the txn id that wrote it.
    entries: BTreeMap<String, (u64, Arc<Entry>)>,
    claims: HashMap<Claim, Arc<Entry>>,
    /// The claims that an earlier incarnation of an entry may still serve, or that a rewind keeps.
    reserved: HashMap<Claim, Arc<Entry>>,
    /// Until when each node gives up its copies, in microseconds since 1970.
    draining: BTreeMap<String, u64>,
    /// Those of them that will be stand-by nodes.
    standing_by: BTreeSet<String>,
}

impl FromIterator<Entry> for Catalog {
    fn from_iter<I: IntoIterator<Item = Entry>>(entries: I) -> Catalog {
        let mut catalog = Catalog::default();
        for entry in entries {
            catalog.insert(0, Arc::new(entry));
        }
        catalog
    }
}

impl Catalog {
    fn insert(&mut self, version: u64, entry: Arc<Entry>) {
        for claim in entry.claims() {
            self.claims.insert(claim, entry.clone());
        }
        for claim in claims::reserved_by(&entry) {
            self.reserved.insert(claim, entry.clone());
        }
        self.entries.insert(entry.id.clone(), (version, entry));
    }

    /// The txn id of the last change; 0 if there was none.
    pub fn version(&self) -> u64 {
        self.version
    }

    pub fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    /// All entries, in the order of their ids.
    pub fn entries(&self) -> impl ExactSizeIterator<Item = &Arc<Entry>> {
        self.entries.values().map(|(_, entry)| entry)
    }

    /// The entries that were read again since `earlier`. Their versions do not show that, because a
    /// stand-by that follows a promotion may use txn ids again.
    pub(crate) fn changed_since(&self, earlier: &Catalog) -> impl Iterator<Item = &Arc<Entry>> {
        self.entries().filter(move |entry| {
            let known = earlier.get(&entry.id);
            known.is_none_or(|known| !Arc::ptr_eq(known, entry))
        })
    }

    pub fn get(&self, id: &str) -> Option<&Arc<Entry>> {
        self.entries.get(id).map(|(_, entry)| entry)
    }

    /// The one database that has this name or route.
    pub fn owner_of(&self, claim: &Claim) -> Option<&Arc<Entry>> {
        self.claims.get(claim)
    }

    /// The new database of a rewind that is taking over this name or route right now.
    pub fn heir_of(&self, claim: &Claim) -> Option<&Arc<Entry>> {
        let heir = self.reserved.get(claim)?;
        heir.pending_rewind()?.is_switching.then_some(heir)
    }

    /// Whether `node` is about to be removed, and so gives up its copies and gets no others.
    pub fn is_draining(&self, node: &str, now_micros: u64) -> bool {
        self.draining
            .get(node)
            .is_some_and(|until| now_micros < *until)
    }

    /// Whether a switch of sites drains `node`, which then keeps its files as stand-by copies.
    pub fn shall_stand_by(&self, node: &str) -> bool {
        self.standing_by.contains(node)
    }

    /// Fails if another database has or reserves the name of `entry`, or one of its routes.
    pub fn check_claims(&self, entry: &Entry) -> Result<(), TxnError> {
        for claim in entry.claims() {
            let Some(owner) = self.owner_of(&claim) else {
                if let Some(former) = self.reserved.get(&claim)
                    && former.id != entry.id
                {
                    return Err(claims::still_reserved(former, &claim.to_string()));
                }
                continue;
            };
            if owner.id == entry.id {
                continue;
            }
            let next = if owner.state() == State::Dropping {
                "it is free once the nodes of that database have confirmed its drop"
            } else {
                "choose another"
            };
            let what = match claim {
                Claim::Name(_) => format!("{claim} belongs to the database {}", owner.id),
                _ => format!("{claim} belongs to the database {:?}", owner.name),
            };
            let text = format!("{what}; nothing was changed; {next}");
            return Err(TxnError::invalid(reason::DATABASE_EXISTS, text));
        }
        Ok(())
    }
}

/// The error for a caller who asks for a database that no entry has.
pub fn no_such_database(name: &str) -> TxnError {
    let name = &name[..name.floor_char_boundary(80)];
    let text = format!(
        "there is no database {name:?}; nothing was changed; `calamus database list` shows the \
         databases, also those whose drop can be undone"
    );
    TxnError::invalid(reason::NO_SUCH_DATABASE, text)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_entry_is_new_even_with_a_txn_id_that_a_promotion_has_lost() {
        let entry = |id: &str| {
            Arc::new(Entry {
                id: id.to_owned(),
                ..Entry::default()
            })
        };
        let unchanged = entry("unchanged");
        let mut lost = Catalog {
            version: 9,
            ..Catalog::default()
        };
        lost.insert(1, unchanged.clone());
        let mut promoted = Catalog {
            version: 10,
            ..Catalog::default()
        };
        promoted.insert(1, unchanged);
        promoted.insert(8, entry("new"));
        let changed: Vec<_> = promoted.changed_since(&lost).collect();
        assert_eq!(changed, [&entry("new")]);
    }
}
