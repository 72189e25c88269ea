//! The layer of one kind of index: its requests, and its chores.

use std::time::Duration;

use bytes::Bytes;
use calamus_engine::ReadTxn;
use calamus_engine::tree::btree::TreeKind;
use calamus_proto::v1::index_status::State as Stage;
use calamus_replication::error::reason;
use calamus_replication::layer::{Agenda, Hook, Layer, LayerError, LayerTxn, index_count};
use calamus_replication::leader::execute::text::key_text;
use calamus_replication::leader::execute::validate::check_tree;
use calamus_replication::version::Capability;
use prost::{Message, Oneof};
use serde_json::{Value, json};

use crate::build::{NodeBudget, Runs};
use crate::catalog::{catalog_tree, retired_tree};
use crate::{Definition, Index, Kind, Work, build, hook};

/// Of all kinds together. With the limit of entries, one document then fits a batch.
const MAX_INDEXES_PER_TREE: usize = 16;
/// Of each kind. The leader looks at them all for its chores.
const MAX_INDEXES: u64 = 256;
const MAX_NAME_BYTES: usize = 128;
/// One chore frees so many pages of a retired tree.
const REMOVED_PAGES: u64 = 1000;

/// The layer of the kind `K`. Only a query has a response. Other requests change nothing if there is
/// nothing to do.
#[derive(Default)]
pub struct IndexLayer<K> {
    kind: K,
    /// The id of the index that has had the last chore.
    last_served: u64,
    runs: Runs,
}

impl<K: Kind> IndexLayer<K> {
    /// A layer whose sorted runs count against `budget`.
    pub fn within(budget: NodeBudget) -> Self {
        Self {
            runs: Runs::new(budget),
            ..Self::default()
        }
    }
}

/// A request of an [`IndexLayer`].
#[derive(Message)]
pub struct Request {
    #[prost(oneof = "Task", tags = "7, 8, 100, 101, 102, 105, 106, 107")]
    task: Option<Task>,
}

#[derive(Oneof)]
enum Task {
    /// These two have the tags of `calamus.v1.Extension`, so clients can send them, and no other.
    #[prost(bytes = "bytes", tag = "7")]
    Query(Bytes),
    #[prost(bytes = "bytes", tag = "8")]
    Search(Bytes),
    #[prost(bytes = "bytes", tag = "100")]
    Create(Bytes),
    #[prost(bytes = "bytes", tag = "101")]
    UpgradeAndCreate(Bytes),
    #[prost(message, tag = "102")]
    Drop(Name),
    #[prost(message, tag = "105")]
    RemoveRetired(()),
    #[prost(message, tag = "106")]
    Rebuild(Name),
    #[prost(message, tag = "107")]
    Advance(Turns),
}

/// The indexes that have a chore. Only the first that can do it takes a step.
#[derive(Message)]
struct Turns {
    #[prost(message, repeated, tag = "1")]
    names: Vec<Name>,
}

#[derive(Message)]
struct Name {
    #[prost(string, tag = "1")]
    tree: String,
    #[prost(string, tag = "2")]
    index: String,
    #[prost(bool, tag = "3")]
    is_successor: bool,
}

impl Name {
    fn new(tree: &str, index: &str) -> Name {
        Name {
            tree: tree.to_owned(),
            index: index.to_owned(),
            is_successor: false,
        }
    }

    fn of<K: Kind>(index: &Index<K>) -> Name {
        Name {
            is_successor: index.stored.is_successor,
            ..Name::new(index.definition.tree(), index.definition.name())
        }
    }

    fn find<K: Kind>(&self, txn: &LayerTxn<'_>) -> Result<Option<Index<K>>, LayerError> {
        if self.is_successor {
            return Index::find_successor(txn.state(), &self.tree, &self.index);
        }
        Index::find(txn.state(), &self.tree, &self.index)
    }
}

impl Request {
    /// Creates an index. Without `may_upgrade`, the database's version must have indexes.
    pub fn create(definition: &impl Definition, may_upgrade: bool) -> Request {
        let definition = definition.encode_to_vec().into();
        if may_upgrade {
            return Request::of(Task::UpgradeAndCreate(definition));
        }
        Request::of(Task::Create(definition))
    }

    /// Drops an index.
    pub fn drop(tree: &str, name: &str) -> Request {
        Request::of(Task::Drop(Name::new(tree, name)))
    }

    /// Builds an index again in the newest version, while the old one answers.
    pub fn rebuild(tree: &str, name: &str) -> Request {
        Request::of(Task::Rebuild(Name::new(tree, name)))
    }

    fn of(task: Task) -> Request {
        Request { task: Some(task) }
    }
}

impl<K: Kind> Layer for IndexLayer<K> {
    const NAME: &str = K::NAME;
    const HOOK: Option<Hook> = Some(hook::changed::<K>);
    type Request = Request;
    type Response = K::Answer;

    fn run(&mut self, txn: &mut LayerTxn<'_>, request: Request) -> Result<K::Answer, LayerError> {
        let runs = &mut self.runs;
        match request.task.ok_or_else(unknown_request)? {
            Task::Query(query) | Task::Search(query) => return answer::<K>(txn, &decode(query)?),
            Task::Create(definition) => create::<K>(txn, decode(definition)?, false, runs)?,
            Task::UpgradeAndCreate(definition) => {
                create::<K>(txn, decode(definition)?, true, runs)?
            }
            Task::Drop(name) => {
                if let Some(index) = name.find::<K>(txn)? {
                    drop_index(txn, index)?;
                }
            }
            Task::Advance(turns) => {
                for name in turns.names {
                    let Some(index) = name.find::<K>(txn)? else {
                        continue;
                    };
                    self.last_served = index.id();
                    if advance(txn, index, runs)? {
                        break;
                    }
                }
            }
            Task::Rebuild(name) => rebuild::<K>(txn, &name, runs)?,
            Task::RemoveRetired(()) => remove_retired::<K>(txn, runs)?,
        }
        Ok(K::Answer::default())
    }

    fn follow(&mut self) {
        self.runs.clear();
    }

    fn forget(&mut self) {
        self.runs.clear();
    }

    fn agenda(&self) -> Option<Agenda> {
        Some(Agenda::open_while(|state| {
            // At the end of time, all that only waits for its age is due.
            let chores = Self::default().chores(state, Duration::MAX)?;
            Ok(!chores.is_empty())
        }))
    }

    fn chores(&mut self, state: &ReadTxn, now: Duration) -> Result<Vec<Request>, LayerError> {
        let mut due = Vec::new();
        let mut builds = Vec::new();
        for index in Index::<K>::with_successors(state, None)? {
            if index.has_failed() {
                continue;
            }
            if index.is_stale(state)? {
                builds.push((0, index));
            } else if self.kind.needs_upkeep(state, &index, now)? {
                due.push((index.id(), Name::of(&index)));
            } else if index.stored.stage() == Stage::Building {
                builds.push((index.stored.built_keys, index));
            }
        }

        let mut tasks = Vec::new();
        let retired = state.tree_info(&retired_tree::<K>())?;
        if retired.is_some_and(|tree| tree.entries > 0) {
            // Builds wait, because these pages still count against the quota.
            tasks.push(Task::RemoveRetired(()));
        } else {
            // The least advanced build continues, so a small tree does not wait for a large one.
            // So do those with a run, which holds memory, and whose log grows.
            builds.sort_by_key(|(built_keys, _)| *built_keys);
            for (place, (_, index)) in builds.iter().enumerate() {
                if place == 0 || index.stored.run.is_some() {
                    due.push((index.id(), Name::of(index)));
                }
            }
        }
        // Writers wait for all chores of a round, so the indexes take turns.
        due.sort_by_key(|(id, _)| (*id <= self.last_served, *id));
        if !due.is_empty() {
            let names = due.into_iter().map(|(_, name)| name).collect();
            tasks.push(Task::Advance(Turns { names }));
        }
        Ok(tasks.into_iter().map(Request::of).collect())
    }
}

fn unknown_request() -> LayerError {
    let text = "the leader does not know this request of an index; upgrade it";
    LayerError::invalid(reason::BAD_OPERATION, text)
}

fn decode<M: Message + Default>(bytes: Bytes) -> Result<M, LayerError> {
    M::decode(bytes).map_err(|_| unknown_request())
}

/// Does one step of an index's background work, and returns whether it did.
///
/// [`Kind::upkeep`], such as a fold of a text index, comes first. If no upkeep is due, or the quota has
/// no space for it, an unfinished build indexes its next documents.
fn advance<K: Kind>(
    txn: &mut LayerTxn<'_>,
    index: Index<K>,
    runs: &mut Runs,
) -> Result<bool, LayerError> {
    if index.has_failed() {
        return Ok(false);
    }
    if !index.is_stale(txn.state())? && K::upkeep(txn, &index)? {
        return Ok(true);
    }
    if index.is_ready(txn.state())? {
        return Ok(false);
    }
    build::step(txn, index, runs)?;
    Ok(true)
}

fn answer<K: Kind>(txn: &mut LayerTxn<'_>, query: &K::Query) -> Result<K::Answer, LayerError> {
    txn.may_take_long()?;
    let work = Work::in_transaction(txn);
    let answer = K::answer(txn, query, &work);
    txn.count_query_steps(work.spent());
    answer
}

fn rebuild<K: Kind>(
    txn: &mut LayerTxn<'_>,
    name: &Name,
    runs: &mut Runs,
) -> Result<(), LayerError> {
    txn.may_take_long()?;
    // An older leader would take a successor for an index of its own.
    txn.require(Capability::TextAnalysis2)?;
    let index = Index::<K>::existing(txn.state(), &name.tree, &name.index)?;
    let successor = index.successor(txn.state())?;
    if successor.is_some_and(|successor| !successor.has_failed()) {
        return Ok(());
    }
    let line = note::<K>("rebuild_index", &index.definition);
    let successor = index.begin_successor(txn)?;
    build::step(txn, successor, runs)?;
    txn.note(&catalog_tree::<K>(), &line)
}

fn create<K: Kind>(
    txn: &mut LayerTxn<'_>,
    definition: K::Definition,
    may_upgrade: bool,
    runs: &mut Runs,
) -> Result<(), LayerError> {
    txn.may_take_long()?;
    validate::<K>(&definition)?;
    match Index::<K>::find(txn.state(), definition.tree(), definition.name())? {
        Some(index) if index.has_failed() => index.remove_successor(txn)?,
        Some(index) if index.definition == definition => return Ok(()),
        Some(index) => {
            let text = format!(
                "{index} exists with another definition; drop it first, or take another name"
            );
            return Err(LayerError::invalid(reason::INDEX_EXISTS, text));
        }
        None => check_capacity::<K>(txn, definition.tree())?,
    }
    if !may_upgrade {
        txn.require(Capability::Indexes)?;
    }
    let line = note::<K>("create_index", &definition);
    // The index of a small tree is ready at once.
    let index = Index::<K>::begin(txn, definition)?;
    build::step(txn, index, runs)?;
    txn.note(&catalog_tree::<K>(), &line)
}

fn drop_index<K: Kind>(txn: &mut LayerTxn<'_>, index: Index<K>) -> Result<(), LayerError> {
    txn.frees_space();
    let line = note::<K>("drop_index", &index.definition);
    index.remove_successor(txn)?;
    index.remove(txn)?;
    txn.note(&catalog_tree::<K>(), &line)
}

/// A line for the report of lost writes.
fn note<K: Kind>(operation: &str, definition: &K::Definition) -> Value {
    json!({
        "op": operation,
        "kind": K::NAME,
        "tree": definition.tree(),
        "name": definition.name(),
        "definition": K::export(definition),
    })
}

pub(crate) fn validate<K: Kind>(definition: &K::Definition) -> Result<(), LayerError> {
    check_tree(definition.tree()).map_err(|(word, text)| LayerError::invalid(word, text))?;
    let name = definition.name();
    if name.is_empty() || name.len() > MAX_NAME_BYTES {
        let name = key_text(name.as_bytes());
        let text =
            format!("an index cannot have the name {name}; give 1 to {MAX_NAME_BYTES} bytes");
        return Err(LayerError::invalid(reason::BAD_DEFINITION, text));
    }
    K::validate(definition).map_err(|text| LayerError::invalid(reason::BAD_DEFINITION, text))
}

fn check_capacity<K: Kind>(txn: &LayerTxn<'_>, tree: &str) -> Result<(), LayerError> {
    if txn
        .tree_info(tree)?
        .is_some_and(|tree| tree.kind != TreeKind::Plain)
    {
        let text =
            format!("the tree {tree:?} is a multi-value tree; only a plain one can have an index");
        return Err(LayerError::invalid(reason::TREE_KIND, text));
    }
    if index_count(txn.state(), tree)? >= MAX_INDEXES_PER_TREE {
        let text = format!(
            "the tree {tree:?} has {MAX_INDEXES_PER_TREE} indexes, which is the limit; drop one"
        );
        return Err(LayerError::invalid(reason::LIMIT_REACHED, text));
    }
    let catalog = txn.tree_info(&catalog_tree::<K>())?;
    if catalog.is_some_and(|catalog| catalog.entries >= MAX_INDEXES) {
        let text = format!(
            "the database has {MAX_INDEXES} indexes of this kind, which is the limit; drop one"
        );
        return Err(LayerError::invalid(reason::LIMIT_REACHED, text));
    }
    Ok(())
}

fn remove_retired<K: Kind>(txn: &mut LayerTxn<'_>, runs: &mut Runs) -> Result<(), LayerError> {
    txn.may_take_long()?;
    txn.frees_space();
    runs.remove_retired::<K>(txn.state())?;
    let retired = retired_tree::<K>();
    let mut first = None;
    if let Some(mut cursor) = txn.cursor(&retired)?
        && cursor.first()?
    {
        first = Some(String::from_utf8_lossy(cursor.key()).into_owned());
    }
    if let Some(tree) = first
        && txn.drop_tree_part(&tree, REMOVED_PAGES)?
    {
        txn.delete(&retired, tree.as_bytes())?;
    }
    Ok(())
}
