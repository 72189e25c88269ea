//! Reads and changes the tree of the catalog.
//!
//! | key | value | written by |
//! | --- | --- | --- |
//! | `entry/ID` | an [`Entry`] | a change of that database |
//! | `draining/NODE` | microseconds since 1970, as a protobuf value | the removal of a node |
//! | `standing-by/NODE` | empty | a switch of sites, beside `draining/NODE` |
//! | `changed` | empty | every change |
//! | `claims` | empty | a change that gives a name or a route to an entry, or drains a node |
//! | `frees-space` | none | a change that adds no holder deletes it, as a mark for the leader |
//!
//! A change is computed from a linearizable read, and is guarded by the version of its entry. One
//! that gains a claim or a holder is also guarded by the version of `claims`. So no two databases
//! get one name, and no copy goes to a node that has begun to leave. A change whose outcome was
//! unknown may commit late, but only if nothing has changed its entry meanwhile.
//!
//! A leader that is short of space still admits a marked change, which adds no entry and no files.
//! So a database can be dropped on a full disk. Marking only drops would not do: the planner repeats
//! its first refused change for ever, and files must not be deleted while an undrop is refused.
//!
//! The record of a promotion cannot hold all entries. So it writes one key of `$relay`, and each entry
//! with a lower version is read as an orphan. Its next change stores it in that form.

use std::sync::Arc;

use calamus_engine::ReadTxn;
use calamus_engine::misses::from_memory;
use calamus_proto::v1::guard::Condition;
use calamus_proto::v1::operation::Kind;
use calamus_proto::v1::version_compare::Operator;
use calamus_proto::v1::{Consistency, Delete, Guard, Operation, Put, TxnRequest, VersionCompare};
use calamus_relay::registry;
use calamus_replication::Node;
use calamus_replication::error::{TxnError, reason};
use calamus_replication::layer::LayerError;
use calamus_replication::leader::execute::FREES_SPACE_KEY;
use parking_lot::Mutex;
use prost::Message;
use tokio::sync::watch;

use super::{Catalog, Entry, EntryRules, Holder, transitions};

pub const TREE: &str = calamus_replication::consensus::CATALOG_TREE;
const ENTRY: &str = "entry/";
const DRAINING: &str = "draining/";
const STANDING_BY: &str = "standing-by/";
const CHANGED: &str = "changed";
const CLAIMS: &str = "claims";

/// How often a change is computed again because another came first.
const ATTEMPTS: usize = 100;

/// What to do with the catalog.
#[derive(Debug, PartialEq)]
pub enum Change {
    Nothing,
    /// Adds or replaces an entry.
    Put(Box<Entry>),
    /// Removes the entry with this id.
    Remove(String),
    /// Drains a node until a time in microseconds since 1970. The time 0 ends that.
    Drain {
        node: String,
        until_micros: u64,
    },
    /// As `Drain`, for a node that keeps its files as stand-by copies.
    StandBy {
        node: String,
        until_micros: u64,
    },
}

impl Change {
    /// Panics if [`transitions`] forbids this change.
    fn check(&self, catalog: &Catalog) {
        match self {
            Change::Put(after) => {
                if let Some(before) = catalog.get(&after.id) {
                    transitions::check_change(before, after);
                }
            }
            Change::Remove(id) => {
                if let Some(entry) = catalog.get(id) {
                    transitions::check_removal(entry);
                }
            }
            Change::Nothing | Change::Drain { .. } | Change::StandBy { .. } => {}
        }
    }
}
/// The catalog of one node.
pub struct Store {
    /// The node of `default`.
    node: Node,
    applied: watch::Sender<Arc<Catalog>>,
    /// Held while the tree is read, so that `applied` never goes back.
    reading: Mutex<()>,
}

impl Store {
    /// It is empty until the first [`Self::refresh`].
    pub fn new(node: Node) -> Store {
        Store {
            node,
            applied: watch::Sender::default(),
            reading: Mutex::default(),
        }
    }

    /// The node of `default`.
    pub fn node(&self) -> &Node {
        &self.node
    }

    /// The catalog as it was last read.
    pub fn applied(&self) -> Arc<Catalog> {
        self.applied.borrow().clone()
    }

    pub fn subscribe(&self) -> watch::Receiver<Arc<Catalog>> {
        self.applied.subscribe()
    }

    /// Reads what this node has applied. It fails if the tree is damaged.
    pub fn refresh(&self) -> Result<Arc<Catalog>, TxnError> {
        let _reading = self.reading.lock();
        if let Some(newer) = read_if_changed(&self.node.engine().read(), &self.applied())? {
            self.applied.send_replace(Arc::new(newer));
        }
        Ok(self.applied())
    }

    /// Like [`Self::refresh`], but a blocking thread first loads the pages that are not in memory.
    pub(crate) async fn load(&self) -> Result<Arc<Catalog>, TxnError> {
        if let Some(catalog) = from_memory(|| self.refresh()) {
            return catalog;
        }
        // That thread must not hold `reading`, for which workers wait. So it publishes nothing.
        let state = self.node.engine().read();
        let known = self.applied();
        let load_pages = move || drop(read_if_changed(&state, &known));
        self.node.read_from_disk(load_pages).await;
        self.refresh()
    }

    /// The catalog with every change that was acknowledged before this call. It needs a quorum.
    pub async fn current(&self) -> Result<Arc<Catalog>, TxnError> {
        self.node.read(Consistency::Linearizable).await?;
        self.load().await
    }

    /// Commits what `decide` makes of the current catalog, and returns a catalog that includes it.
    ///
    /// # Errors
    ///
    /// If `decide` fails, if a claim is taken, or as any transaction.
    pub async fn change(
        &self,
        mut decide: impl FnMut(&Catalog) -> Result<Change, TxnError>,
    ) -> Result<Arc<Catalog>, TxnError> {
        for _ in 0..ATTEMPTS {
            let catalog = self.current().await?;
            let change = decide(&catalog)?;
            change.check(&catalog);
            let Some(request) = transaction(&catalog, change)? else {
                return Ok(catalog);
            };
            if self.node.system_txn(request).await?.guards_held {
                return self.current().await.map_err(|error| {
                    let text = "the catalog was changed, but cannot be read now; see `calamus \
                                database list`";
                    TxnError::unknown(error.reason, text)
                });
            }
        }
        let text =
            "other changes of the catalog keep coming first; nothing was changed, send it again";
        Err(TxnError::not_committed(reason::OVERLOADED, text))
    }

    /// As [`Self::change`], for one entry if it still exists.
    pub async fn amend(
        &self,
        id: &str,
        amend: impl Fn(&mut Entry),
    ) -> Result<Arc<Catalog>, TxnError> {
        let decide = move |catalog: &Catalog| {
            let Some(entry) = catalog.get(id) else {
                return Ok(Change::Nothing);
            };
            let mut entry = Entry::clone(entry);
            amend(&mut entry);
            Ok(Change::Put(Box::new(entry)))
        };
        self.change(decide).await
    }
}

/// The catalog in a state of `default`. It fails if the tree is damaged.
pub fn read(state: &ReadTxn) -> Result<Catalog, TxnError> {
    Ok(read_if_changed(state, &Catalog::default())?.unwrap_or_default())
}

fn read_if_changed(state: &ReadTxn, known: &Catalog) -> Result<Option<Catalog>, LayerError> {
    let changed = state.get(TREE, CHANGED.as_bytes())?;
    let mut version = changed.map_or(0, |entry| entry.version.0);
    let mut promoted_version = 0;
    if version != 0 {
        promoted_version = registry::promoted_version(state)?;
        version = version.max(promoted_version);
    }
    if version == known.version && promoted_version == known.promoted_version {
        return Ok(None);
    }

    let unreadable = |error| LayerError::unreadable(TREE, error);
    let mut catalog = Catalog {
        version,
        promoted_version,
        ..Catalog::default()
    };
    let Some(mut stored) = state.prefix(TREE, b"")? else {
        return Ok(Some(catalog));
    };
    while stored.next()? {
        let key = String::from_utf8_lossy(stored.key());
        let version = stored.version().0;
        if let Some(id) = key.strip_prefix(ENTRY) {
            let reusable = if known.promoted_version == promoted_version {
                known.entries.get(id)
            } else {
                None
            };
            let entry = match reusable {
                Some((known_version, entry)) if *known_version == version => entry.clone(),
                _ => {
                    let mut entry =
                        Entry::decode(&stored.value().to_vec()?[..]).map_err(unreadable)?;
                    if version < promoted_version {
                        entry.orphan();
                    }
                    Arc::new(entry)
                }
            };
            catalog.insert(version, entry);
        } else if let Some(node) = key.strip_prefix(DRAINING) {
            let until = u64::decode(&stored.value().to_vec()?[..]).map_err(unreadable)?;
            catalog.draining.insert(node.to_owned(), until);
        } else if let Some(node) = key.strip_prefix(STANDING_BY) {
            catalog.standing_by.insert(node.to_owned());
        } else if key == CLAIMS {
            catalog.claims_version = version;
        }
    }
    Ok(Some(catalog))
}

/// The transaction for a change; `None` if the catalog would stay as it is.
fn transaction(catalog: &Catalog, change: Change) -> Result<Option<TxnRequest>, TxnError> {
    let entry_guard = |id: &str| {
        let version = catalog.entries.get(id).map_or(0, |(version, _)| *version);
        guard(&format!("{ENTRY}{id}"), version)
    };
    let mut guards = Vec::new();
    let mut operations = vec![put(CHANGED, Vec::new())];
    let mut adds_holder = false;
    match change {
        Change::Nothing => return Ok(None),
        Change::Put(entry) => {
            let before = catalog.get(&entry.id).cloned().unwrap_or_default();
            if *before == *entry {
                return Ok(None);
            }
            catalog.check_claims(&entry)?;
            let gains_claim = entry
                .claims()
                .iter()
                .any(|claim| catalog.owner_of(claim).is_none());
            let is_new = |holder: &Holder| before.holder(&holder.node).is_none();
            adds_holder = entry.holders.iter().any(is_new);
            if gains_claim || adds_holder {
                guards.push(guard(CLAIMS, catalog.claims_version));
            }
            if gains_claim {
                operations.push(put(CLAIMS, Vec::new()));
            }
            guards.push(entry_guard(&entry.id));
            operations.push(put(&format!("{ENTRY}{}", entry.id), entry.encode_to_vec()));
        }
        Change::Remove(id) => {
            guards.push(entry_guard(&id));
            operations.push(delete(&format!("{ENTRY}{id}")));
        }
        Change::Drain { node, until_micros } => {
            operations.extend(drain(&node, until_micros));
            operations.push(delete(&format!("{STANDING_BY}{node}")));
        }
        Change::StandBy { node, until_micros } => {
            operations.extend(drain(&node, until_micros));
            operations.push(put(&format!("{STANDING_BY}{node}"), Vec::new()));
        }
    }
    if !adds_holder {
        operations.push(delete(FREES_SPACE_KEY));
    }
    Ok(Some(TxnRequest {
        guards,
        operations,
        ..TxnRequest::default()
    }))
}

fn drain(node: &str, until_micros: u64) -> Vec<Operation> {
    let key = format!("{DRAINING}{node}");
    if until_micros == 0 {
        return vec![delete(&key)];
    }
    vec![
        put(CLAIMS, Vec::new()),
        put(&key, until_micros.encode_to_vec()),
    ]
}

fn guard(key: &str, version: u64) -> Guard {
    let unchanged = VersionCompare {
        operator: Operator::Equal.into(),
        version,
    };
    Guard {
        tree: TREE.to_owned(),
        key: key.to_owned().into(),
        condition: Some(Condition::Version(unchanged)),
    }
}

fn put(key: &str, value: Vec<u8>) -> Operation {
    let put = Put {
        tree: TREE.to_owned(),
        key: key.to_owned().into(),
        value: value.into(),
        tree_must_exist: false,
    };
    Operation {
        kind: Some(Kind::Put(put)),
    }
}

fn delete(key: &str) -> Operation {
    let delete = Delete {
        tree: TREE.to_owned(),
        key: key.to_owned().into(),
    };
    Operation {
        kind: Some(Kind::Delete(delete)),
    }
}

#[cfg(test)]
#[path = "store_race_test.rs"]
mod race_tests;

#[cfg(test)]
mod tests {
    use std::path::Path;
    use std::time::Duration;

    use calamus_disk::SimDisk;
    use calamus_disk::ids::{ClusterId, DatabaseId, RaftId};
    use calamus_engine::replica::{Engine, NodeIdentity};
    use calamus_engine::{Batch, Database, EngineOptions};
    use calamus_replication::NodeConfig;
    use calamus_replication::layer::Layers;

    use super::*;

    fn store(database: &Database, tree: &str, key: &str, value: &[u8]) {
        let work = |batch: &mut Batch| {
            batch.create_tree(tree)?;
            batch.put(tree, key.as_bytes(), value)
        };
        database.write(work).unwrap();
    }

    #[test]
    fn the_stored_mark_of_a_promotion_orphans_only_the_entries_before_it() {
        let temp = tempfile::tempdir().unwrap();
        let database = Database::open(temp.path()).unwrap();
        let add = |id: &str| {
            let entry = Entry {
                id: id.to_owned(),
                ..Entry::default()
            };
            let key = format!("entry/{id}");
            store(&database, "$databases", &key, &entry.encode_to_vec());
            store(&database, "$databases", "changed", b"");
        };
        let is_orphan = |catalog: &Catalog, id: &str| catalog.get(id).unwrap().takeover.is_some();
        add("early");
        let before = read(&database.read()).unwrap();
        assert!(!is_orphan(&before, "early"));

        store(&database, "$relay", "promoted", b"");
        let promoted = read_if_changed(&database.read(), &before).unwrap().unwrap();
        assert!(is_orphan(&promoted, "early"));

        add("late");
        let after = read(&database.read()).unwrap();
        assert!(is_orphan(&after, "early"));
        assert!(!is_orphan(&after, "late"));
    }

    #[test]
    fn golden_records_of_a_node_that_shall_stand_by() {
        let records: [(&str, &[u8]); 3] = [
            ("changed", b""),
            ("draining/n1", b"\x08\xac\x02"),
            ("standing-by/n1", b""),
        ];
        let change = Change::StandBy {
            node: "n1".to_owned(),
            until_micros: 300,
        };
        let written = transaction(&Catalog::default(), change).unwrap().unwrap();
        let temp = tempfile::tempdir().unwrap();
        let database = Database::open(temp.path()).unwrap();
        for (key, value) in records {
            let expected = put(key, value.to_vec());
            assert!(written.operations.contains(&expected), "{key}");
            store(&database, "$databases", key, value);
        }

        let catalog = read(&database.read()).unwrap();
        assert!(catalog.shall_stand_by("n1"));
        assert!(!catalog.shall_stand_by("n2"));
        assert!(catalog.is_draining("n1", 299));
        assert!(!catalog.is_draining("n1", 300));
    }

    async fn node_alone() -> Node {
        let identity = NodeIdentity {
            cluster_id: ClusterId(1),
            raft_id: RaftId(1),
            name: "n1".to_owned(),
            listen: "127.0.0.1:1".to_owned(),
            advertise: "127.0.0.1:1".to_owned(),
        };
        let mut options = EngineOptions::default();
        options.journal.segment_bytes = 1 << 20;
        options.space.reserve_bytes = 4 << 20;
        let disk = Arc::new(SimDisk::new(1));
        let engine = Engine::create(disk, Path::new("/n1"), &identity, DatabaseId(1), options);
        let layers = Layers::default();
        let config = NodeConfig {
            // It also limits each read of the catalog, which a busy machine may delay.
            election_timeout: Duration::from_secs(30)..Duration::from_secs(60),
            ..NodeConfig::default()
        };
        let started = Node::start_with_layers(engine.unwrap(), config, layers);
        let node = started.await.unwrap();
        node.bootstrap().await.unwrap();
        node.wait_ready(Duration::from_secs(60)).await.unwrap();
        node
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_change_that_others_always_overtake_gives_up_and_changes_nothing() {
        let store = Store::new(node_alone().await);
        let entry = Entry {
            id: "id".to_owned(),
            ..Entry::default()
        };
        let add = |_: &Catalog| Ok(Change::Put(Box::new(entry.clone())));
        store.change(add).await.unwrap();

        let runtime = tokio::runtime::Handle::current();
        let overtaken = |entry: &mut Entry| {
            let rival = store.amend("id", |entry| entry.moved_micros += 1);
            tokio::task::block_in_place(|| runtime.block_on(rival)).unwrap();
            entry.is_suspended = true;
        };
        let refusal = store.amend("id", overtaken).await.err().unwrap();
        assert_eq!(refusal.reason, reason::OVERLOADED);
        assert!(refusal.retryable);
        let catalog = store.current().await.unwrap();
        let stored = catalog.get("id").unwrap();
        assert_eq!(stored.moved_micros, ATTEMPTS as u64);
        assert!(!stored.is_suspended);
        store.node().shutdown(false).await.unwrap();
    }
}
