//! The layer of one kind of index: its requests, and its chores.

use std::time::Duration;

use bytes::Bytes;
use calamus_engine::ReadTxn;
use calamus_engine::tree::btree::TreeKind;
use calamus_proto::v1::index_status::State as Stage;
use calamus_replication::error::reason;
use calamus_replication::layer::{
    Agenda, Hook, INDEXED_TREES, Layer, LayerError, LayerTxn, index_count,
};
use calamus_replication::leader::execute::text::key_text;
use calamus_replication::leader::execute::validate::check_tree;
use prost::{Message, Oneof};

use crate::catalog::{catalog_tree, retired_tree};
use crate::{Definition, Index, Kind, build, hook};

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
pub struct IndexLayer<K>(K);

/// A request of an [`IndexLayer`].
#[derive(Message)]
pub struct Request {
    #[prost(oneof = "Task", tags = "7, 8, 100, 101, 102, 103, 104, 105")]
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
    #[prost(message, tag = "103")]
    Build(Name),
    #[prost(message, tag = "104")]
    Upkeep(Name),
    #[prost(message, tag = "105")]
    RemoveRetired(()),
}

#[derive(Message)]
struct Name {
    #[prost(string, tag = "1")]
    tree: String,
    #[prost(string, tag = "2")]
    index: String,
}

impl Name {
    fn new(tree: &str, index: &str) -> Name {
        Name {
            tree: tree.to_owned(),
            index: index.to_owned(),
        }
    }

    fn find<K: Kind>(&self, txn: &LayerTxn<'_>) -> Result<Option<Index<K>>, LayerError> {
        Index::find(txn.state(), &self.tree, &self.index)
    }
}

impl Request {
    /// Creates an index. Without `may_upgrade`, the first one of a database is refused.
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
        match request.task.ok_or_else(unknown_request)? {
            Task::Query(query) | Task::Search(query) => return K::answer(txn, &decode(query)?),
            Task::Create(definition) => create::<K>(txn, decode(definition)?, false)?,
            Task::UpgradeAndCreate(definition) => create::<K>(txn, decode(definition)?, true)?,
            Task::Drop(name) => {
                if let Some(index) = name.find::<K>(txn)? {
                    txn.frees_space();
                    index.remove(txn)?;
                }
            }
            Task::Build(name) => {
                if let Some(index) = name.find::<K>(txn)? {
                    build::step(txn, index)?;
                }
            }
            Task::Upkeep(name) => {
                if let Some(index) = name.find::<K>(txn)?
                    && !index.has_failed()
                    && !index.is_stale(txn.state())?
                {
                    K::upkeep(txn, &index)?;
                }
            }
            Task::RemoveRetired(()) => remove_retired::<K>(txn)?,
        }
        Ok(K::Answer::default())
    }

    fn agenda(&self) -> Option<Agenda> {
        Some(Agenda::open_while(|state| {
            // At the end of time, all that only waits for its age is due.
            let chores = Self::default().chores(state, Duration::MAX)?;
            Ok(!chores.is_empty())
        }))
    }

    fn chores(&mut self, state: &ReadTxn, now: Duration) -> Result<Vec<Request>, LayerError> {
        let mut tasks = Vec::new();
        let mut builds = Vec::new();
        for index in Index::<K>::all(state)? {
            let name = Name::new(index.definition.tree(), index.definition.name());
            if index.has_failed() {
                continue;
            }
            if index.is_stale(state)? {
                builds.push((0, name));
            } else if self.0.needs_upkeep(state, &index, now)? {
                tasks.push(Task::Upkeep(name));
            } else if index.stored.stage() == Stage::Building {
                builds.push((index.stored.built_keys, name));
            }
        }
        // One build advances at a time. A small tree does not wait for a large one.
        if let Some((_, name)) = builds.into_iter().min_by_key(|(built_keys, _)| *built_keys) {
            tasks.push(Task::Build(name));
        }
        let retired = state.tree_info(&retired_tree::<K>())?;
        if retired.is_some_and(|tree| tree.entries > 0) {
            tasks.push(Task::RemoveRetired(()));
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

fn create<K: Kind>(
    txn: &mut LayerTxn<'_>,
    definition: K::Definition,
    may_upgrade: bool,
) -> Result<(), LayerError> {
    txn.may_take_long()?;
    validate::<K>(&definition)?;
    match Index::<K>::find(txn.state(), definition.tree(), definition.name())? {
        Some(index) if index.has_failed() => {}
        Some(index) if index.definition == definition => return Ok(()),
        Some(index) => {
            let text = format!(
                "{index} exists with another definition; drop it first, or take another name"
            );
            return Err(LayerError::invalid(reason::INDEX_EXISTS, text));
        }
        None => check_room::<K>(txn, definition.tree())?,
    }
    if !may_upgrade && !txn.tree_exists(INDEXED_TREES)? {
        let text = "the first index raises the format of the database, and there is no way back: \
                    older versions of Calamus cannot open or follow it, or restore its later backups; \
                    upgrade all nodes and replicas, and then consent with the option `upgrade_format`";
        return Err(LayerError::invalid(reason::UPGRADE_NEEDED, text));
    }
    // The index of a small tree is ready at once.
    let index = Index::<K>::begin(txn, definition)?;
    build::step(txn, index)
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

fn check_room<K: Kind>(txn: &LayerTxn<'_>, tree: &str) -> Result<(), LayerError> {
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

fn remove_retired<K: Kind>(txn: &mut LayerTxn<'_>) -> Result<(), LayerError> {
    txn.may_take_long()?;
    txn.frees_space();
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
