//! Runs operations on a batch and on the model, and compares every result.

use std::ops::{Bound, RangeBounds};
use std::sync::Arc;

use bytes::Bytes;
use calamus_engine::{Batch, BatchError, TreeKind, TxnId};

use super::{Item, State, Tree};

/// A range of keys or values.
pub type Range = (Bound<Bytes>, Bound<Bytes>);

/// A change to one tree. Keys come before values.
#[derive(Debug)]
pub enum Change {
    Create(TreeKind),
    Drop,
    Rename(String),
    Put(Bytes, Bytes),
    Delete(Bytes),
    DeleteRange(Range),
    AddValue(Bytes, Bytes),
    RemoveValue(Bytes, Bytes),
    RemoveValues(Bytes, Range),
}

/// One step of a transaction. In a cursor walk, each set bit of `turns` is a step back, each clear
/// bit a step forward.
#[derive(Debug)]
pub enum Operation {
    Change(&'static str, Change),
    /// Gets a key, then seeks it forwards or backwards and walks from there.
    Read {
        tree: &'static str,
        key: Bytes,
        back: bool,
        turns: u8,
    },
    /// Counts the values of a key, then seeks one and walks from there.
    ReadValues {
        tree: &'static str,
        key: Bytes,
        value: Bytes,
        turns: u8,
    },
    /// Checks that every tree rejects the calls for the other kind of tree.
    WrongKind,
    Savepoint,
    /// Rolls back to the savepoint with this index, modulo the number of savepoints.
    RollbackTo(usize),
}

/// The result of a [`Change`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Outcome {
    /// The number of trees, keys or values that changed.
    Count(u64),
    /// The previous version of the key.
    Put(Option<TxnId>),
    Deleted(Option<TxnId>),
    NoSuchTree,
    TreeExists,
}

impl Outcome {
    fn flag(changed: bool) -> Self {
        Self::Count(changed.into())
    }

    /// Whether the state changed.
    #[must_use]
    pub fn changed(self) -> bool {
        matches!(
            self,
            Self::Count(1..) | Self::Put(_) | Self::Deleted(Some(_))
        )
    }
}

impl Change {
    /// Applies the change to the model, as a part of transaction `version`.
    pub fn apply(&self, state: &mut State, name: &str, version: TxnId) -> Outcome {
        let trees = &mut state.trees;
        let outcome = match self {
            Self::Create(_) if trees.contains_key(name) => Outcome::Count(0),
            Self::Create(kind) => {
                trees.insert(
                    name.into(),
                    Arc::new(Tree {
                        kind: *kind,
                        items: Default::default(),
                    }),
                );
                Outcome::Count(1)
            }
            Self::Drop => Outcome::flag(trees.remove(name).is_some()),
            Self::Rename(to) if trees.contains_key(to) => Outcome::TreeExists,
            Self::Rename(to) => Outcome::flag(
                trees
                    .remove(name)
                    .map(|tree| trees.insert(to.clone(), tree))
                    .is_some(),
            ),
            _ => trees.get_mut(name).map_or(Outcome::NoSuchTree, |tree| {
                self.apply_to(Arc::make_mut(tree), version)
            }),
        };
        if outcome.changed() {
            state.txn_id = version;
        }
        outcome
    }

    fn apply_to(&self, Tree { kind, items }: &mut Tree, version: TxnId) -> Outcome {
        let mut change_values = |key: &Bytes, change: &dyn Fn(&mut Item) -> usize| {
            assert_eq!(*kind, TreeKind::Multi);
            let item = items.entry(key.clone()).or_default();
            let count = change(item);
            if item.values.is_empty() {
                items.remove(key);
            } else if count > 0 {
                item.version = version;
            }
            Outcome::Count(count as u64)
        };
        match self {
            Self::AddValue(key, value) => {
                change_values(key, &|item| item.values.insert(value.clone()).into())
            }
            Self::RemoveValue(key, value) => {
                change_values(key, &|item| item.values.remove(value).into())
            }
            Self::RemoveValues(key, range) => change_values(key, &|item| {
                item.values
                    .extract_if(.., |value| range.contains(value))
                    .count()
            }),
            Self::Put(key, value) => {
                assert_eq!(*kind, TreeKind::Plain);
                let item = Item {
                    version,
                    values: [value.clone()].into(),
                };
                Outcome::Put(items.insert(key.clone(), item).map(|old| old.version))
            }
            Self::Delete(key) => Outcome::Deleted(items.remove(key).map(|old| old.version)),
            Self::DeleteRange(range) => {
                Outcome::Count(items.extract_if(.., |key, _| range.contains(key)).count() as _)
            }
            Self::Create(_) | Self::Drop | Self::Rename(_) => unreachable!("handled by `apply`"),
        }
    }

    fn execute(&self, batch: &mut Batch, tree: &str) -> Result<Outcome, BatchError> {
        fn slice(bound: &Bound<Bytes>) -> Bound<&[u8]> {
            bound.as_ref().map(|bytes| &bytes[..])
        }
        let result = match self {
            Self::Create(TreeKind::Plain) => batch.create_tree(tree).map(Outcome::flag),
            Self::Create(TreeKind::Multi) => batch.create_multi_tree(tree).map(Outcome::flag),
            Self::Drop => batch.drop_tree(tree).map(Outcome::flag),
            Self::Rename(to) => batch.rename_tree(tree, to).map(Outcome::flag),
            Self::Put(key, value) => batch.put(tree, key, value).map(Outcome::Put),
            Self::Delete(key) => batch.delete(tree, key).map(Outcome::Deleted),
            Self::DeleteRange((from, to)) => batch
                .delete_range(tree, slice(from), slice(to))
                .map(Outcome::Count),
            Self::AddValue(key, value) => batch.add(tree, key, value).map(Outcome::flag),
            Self::RemoveValue(key, value) => {
                batch.remove_value(tree, key, value).map(Outcome::flag)
            }
            Self::RemoveValues(key, (from, to)) => batch
                .remove_values(tree, key, slice(from), slice(to))
                .map(Outcome::Count),
        };
        match result {
            Err(BatchError::NoSuchTree(_)) => Ok(Outcome::NoSuchTree),
            Err(BatchError::TreeExists(_)) => Ok(Outcome::TreeExists),
            other => other,
        }
    }
}

/// Runs `operations` in the batch's open transaction and on `state`.
///
/// # Errors
/// Any error of the batch that the model does not predict, such as a disk failure.
///
/// # Panics
/// If a result differs from the model's.
pub fn run(
    operations: &[Operation],
    batch: &mut Batch,
    state: &mut State,
) -> Result<(), BatchError> {
    let version = state.txn_id.next();
    let mut savepoints = Vec::new();
    for operation in operations {
        match operation {
            Operation::Change(tree, change) => {
                assert_eq!(
                    change.execute(batch, tree)?,
                    change.apply(state, tree, version),
                    "{operation:?}"
                );
                if let Change::Put(key, _) = change {
                    get(batch, state, tree, key)?;
                }
            }
            Operation::Read {
                tree,
                key,
                back,
                turns,
            } => {
                get(batch, state, tree, key)?;
                walk(batch, state, tree, key, *back, *turns)?;
            }
            Operation::ReadValues {
                tree,
                key,
                value,
                turns,
            } => walk_values(batch, state, tree, key, value, *turns)?,
            Operation::WrongKind => state
                .trees
                .iter()
                .try_for_each(|(name, tree)| wrong_kind(batch, name, tree.kind))?,
            Operation::Savepoint => savepoints.push((batch.savepoint(), state.clone())),
            Operation::RollbackTo(index) => {
                let Some(index) = index.checked_rem(savepoints.len()) else {
                    continue;
                };
                savepoints.truncate(index + 1);
                batch.rollback_to(savepoints[index].0)?;
                state.clone_from(&savepoints[index].1);
            }
        }
    }
    Ok(())
}

fn get(batch: &Batch, state: &State, tree: &str, key: &[u8]) -> Result<(), BatchError> {
    match (batch.get(tree, key)?, state.item(tree, key)) {
        (Some(entry), Some(item)) => assert!(
            item.is(entry.version, &entry.value.to_vec()?),
            "wrong entry in {tree}"
        ),
        (entry, item) => assert_eq!(
            entry.is_some(),
            item.is_some(),
            "whether the key exists in {tree}"
        ),
    }
    Ok(())
}

fn walk(
    batch: &Batch,
    state: &State,
    tree: &str,
    from: &Bytes,
    back: bool,
    turns: u8,
) -> Result<(), BatchError> {
    let cursor = batch.cursor(tree)?;
    assert_eq!(
        cursor.is_some(),
        state.trees.contains_key(tree),
        "whether {tree} exists"
    );
    let Some(mut cursor) = cursor else {
        return Ok(());
    };
    let items = &state.trees[tree].items;
    let (mut found, mut expected) = match back {
        true => (
            cursor.seek_back(from)?,
            items.range::<Bytes, _>(..=from).next_back(),
        ),
        false => (cursor.seek(from)?, items.range::<Bytes, _>(from..).next()),
    };
    for turn in 0..8 {
        assert_eq!(found, expected.is_some(), "step {turn} in {tree}");
        let Some((key, item)) = expected else { break };
        assert!(
            cursor.key() == key && item.is(cursor.version(), &cursor.value().to_vec()?),
            "step {turn} in {tree}"
        );
        (found, expected) = match turns >> turn & 1 {
            0 => (cursor.next()?, items.range::<Bytes, _>(key..).nth(1)),
            _ => (
                cursor.previous()?,
                items.range::<Bytes, _>(..key).next_back(),
            ),
        };
    }
    Ok(())
}

fn walk_values(
    batch: &Batch,
    state: &State,
    tree: &str,
    key: &[u8],
    from: &Bytes,
    turns: u8,
) -> Result<(), BatchError> {
    let values = state.item(tree, key).cloned().unwrap_or_default().values;
    assert_eq!(
        batch.count_values(tree, key)?,
        values.len() as u64,
        "the number of values in {tree}"
    );
    assert_eq!(
        batch.contains(tree, key, from)?,
        values.contains(from),
        "whether the value exists in {tree}"
    );
    let mut cursor = batch.values(tree, key)?;
    let mut found = cursor.seek(from)?;
    let mut expected = values.range::<Bytes, _>(from..).next();
    for turn in 0..8 {
        assert_eq!(found, expected.is_some(), "step {turn} in {tree}");
        let Some(value) = expected else { break };
        assert!(cursor.value() == value, "step {turn} in {tree}");
        (found, expected) = match turns >> turn & 1 {
            0 => (cursor.next()?, values.range::<Bytes, _>(value..).nth(1)),
            _ => (
                cursor.previous()?,
                values.range::<Bytes, _>(..value).next_back(),
            ),
        };
    }
    Ok(())
}

fn wrong_kind(batch: &mut Batch, tree: &str, kind: TreeKind) -> Result<(), BatchError> {
    let results = if kind == TreeKind::Plain {
        [
            batch.add(tree, b"k", b"v").map(drop),
            batch.create_multi_tree(tree).map(drop),
        ]
    } else {
        assert!(
            batch.get(tree, b"k").is_err()
                && batch
                    .cursor(tree)?
                    .expect("the tree exists")
                    .first()
                    .is_err()
        );
        [
            batch.put(tree, b"k", b"v").map(drop),
            batch.create_tree(tree).map(drop),
        ]
    };
    results.into_iter().try_for_each(|result| {
        match (kind, result.expect_err("the tree is of the other kind")) {
            (TreeKind::Plain, BatchError::OneValue(_))
            | (TreeKind::Multi, BatchError::ManyValues(_)) => Ok(()),
            (_, error) => Err(error),
        }
    })
}
