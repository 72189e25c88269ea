//! Builds a transaction from guards and operations.

use std::num::NonZeroU32;
use std::time::Duration;

use calamus_proto::v1::extension::Kind as Extension;
use calamus_proto::v1::operation::Kind;
use calamus_proto::v1::{self, Operation, TxnRequest, guard::Condition, version_compare::Operator};

use crate::model::key_range::{KeyRange, copy};

/// How [`Guard::version`] compares a key's version with the given one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Compare {
    /// That transaction last wrote the key.
    Equal,
    /// That transaction did not last write the key.
    NotEqual,
    /// The key was last written before that transaction.
    Less,
    /// The key was last written after that transaction.
    Greater,
}

/// A condition on one key, for [`Txn::when`].
#[derive(Clone, Debug, PartialEq)]
#[must_use = "it guards nothing until it is passed to `Txn::when`"]
pub struct Guard(pub(crate) v1::Guard);

impl Guard {
    /// Holds if the key exists.
    pub fn exists(tree: impl Into<String>, key: impl AsRef<[u8]>) -> Guard {
        Guard::new(tree, key, Condition::Exists(true))
    }

    /// Holds if the key does not exist.
    pub fn missing(tree: impl Into<String>, key: impl AsRef<[u8]>) -> Guard {
        Guard::new(tree, key, Condition::Exists(false))
    }

    /// Holds if the key has exactly this value.
    pub fn value(tree: impl Into<String>, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> Guard {
        Guard::new(tree, key, Condition::ValueEquals(copy(value)))
    }

    /// Compares the key's [version](crate::KeyValue::version) with `version`. A missing key
    /// compares as version 0.
    pub fn version(
        tree: impl Into<String>,
        key: impl AsRef<[u8]>,
        compare: Compare,
        version: u64,
    ) -> Guard {
        let operator = match compare {
            Compare::Equal => Operator::Equal,
            Compare::NotEqual => Operator::NotEqual,
            Compare::Less => Operator::Less,
            Compare::Greater => Operator::Greater,
        };
        Guard::new(
            tree,
            key,
            Condition::Version(v1::VersionCompare {
                operator: operator.into(),
                version,
            }),
        )
    }

    pub(crate) fn new(
        tree: impl Into<String>,
        key: impl AsRef<[u8]>,
        condition: Condition,
    ) -> Guard {
        Guard(v1::Guard {
            tree: tree.into(),
            key: copy(key),
            condition: Some(condition),
        })
    }
}

/// An operation, for [`Txn::then`] and [`Txn::or_else`]. It sees the effects of the operations
/// before it.
#[derive(Clone, Debug, PartialEq)]
#[must_use = "it does nothing until it runs in a `Txn`"]
pub struct Op(pub(crate) Kind);

impl Op {
    /// Writes a value. Creates the tree if it is missing.
    pub fn put(tree: impl Into<String>, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> Op {
        Op(Kind::Put(v1::Put {
            tree: tree.into(),
            key: copy(key),
            value: copy(value),
            tree_must_exist: false,
        }))
    }

    /// Writes a value. Fails the transaction if the tree is missing.
    pub fn put_existing_tree(
        tree: impl Into<String>,
        key: impl AsRef<[u8]>,
        value: impl AsRef<[u8]>,
    ) -> Op {
        Op(Kind::Put(v1::Put {
            tree: tree.into(),
            key: copy(key),
            value: copy(value),
            tree_must_exist: true,
        }))
    }

    /// Deletes a key, if it exists.
    pub fn delete(tree: impl Into<String>, key: impl AsRef<[u8]>) -> Op {
        Op(Kind::Delete(v1::Delete {
            tree: tree.into(),
            key: copy(key),
        }))
    }

    /// Deletes a range. Blocks other transactions for about 0.1 s per GB, unlike
    /// [`crate::Tree::delete_range`].
    pub fn delete_range(tree: impl Into<String>, range: impl Into<KeyRange>) -> Op {
        Op(Kind::DeleteRange(v1::DeleteRange {
            tree: tree.into(),
            range: Some(range.into().0),
        }))
    }

    /// Reads a key.
    pub fn get(tree: impl Into<String>, key: impl AsRef<[u8]>) -> Op {
        Op(Kind::Get(v1::GetOperation {
            tree: tree.into(),
            key: copy(key),
        }))
    }

    /// Reads up to `limit` entries of a range. The default and maximum is 1,000.
    pub fn scan(
        tree: impl Into<String>,
        range: impl Into<KeyRange>,
        limit: Option<NonZeroU32>,
        reverse: bool,
    ) -> Op {
        let limit = limit.map_or(0, NonZeroU32::get);
        Op(Kind::Scan(v1::ScanOperation {
            tree: tree.into(),
            range: Some(range.into().0),
            limit,
            reverse,
        }))
    }

    /// Adds to a signed 64-bit integer (8 bytes, little endian). A missing key counts as 0.
    /// Overflow fails the transaction.
    pub fn add(tree: impl Into<String>, key: impl AsRef<[u8]>, amount: i64) -> Op {
        Op(Kind::Add(v1::Add {
            tree: tree.into(),
            key: copy(key),
            amount,
        }))
    }

    /// Writes a value under `prefix` followed by the next number (8 bytes, big endian), starting
    /// at 1.
    pub fn put_next(
        tree: impl Into<String>,
        prefix: impl AsRef<[u8]>,
        value: impl AsRef<[u8]>,
    ) -> Op {
        Op(Kind::PutNext(v1::PutNext {
            tree: tree.into(),
            prefix: copy(prefix),
            value: copy(value),
        }))
    }

    /// Creates an empty tree, unless the tree exists.
    pub fn create_tree(tree: impl Into<String>) -> Op {
        Op(Kind::CreateTree(v1::CreateTree { tree: tree.into() }))
    }

    /// Drops a tree with all its entries.
    pub fn drop_tree(tree: impl Into<String>) -> Op {
        Op(Kind::DropTree(v1::DropTree { tree: tree.into() }))
    }

    /// Sets whether the tree of this name keeps previous values for
    /// [`crate::Watch::with_previous`]. It need not exist.
    pub fn keep_previous(tree: impl Into<String>, keep: bool) -> Op {
        Op(Kind::KeepPrevious(v1::KeepPrevious {
            tree: tree.into(),
            keep,
        }))
    }

    /// Renames a tree.
    pub fn rename_tree(tree: impl Into<String>, new_name: impl Into<String>) -> Op {
        Op(Kind::RenameTree(v1::RenameTree {
            tree: tree.into(),
            new_name: new_name.into(),
        }))
    }
}

/// An atomic transaction on any number of trees. Run it with [`crate::Client::txn`] or
/// [`crate::Session::txn`].
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Txn {
    pub(crate) request: TxnRequest,
    pub(crate) idempotent: bool,
    pub(crate) deadline: Option<Duration>,
}

impl Txn {
    /// An empty transaction.
    pub fn new() -> Txn {
        Txn::default()
    }

    /// Adds a guard. All guards are checked before any operation runs.
    #[must_use]
    pub fn when(mut self, guard: Guard) -> Txn {
        self.request.guards.push(guard.0);
        self
    }

    /// Adds an operation that runs if all guards hold.
    #[must_use]
    pub fn then(mut self, op: Op) -> Txn {
        self.request.operations.push(Operation { kind: Some(op.0) });
        self
    }

    /// Adds an operation that runs if any guard fails.
    #[must_use]
    pub fn or_else(mut self, op: Op) -> Txn {
        self.request.otherwise.push(Operation { kind: Some(op.0) });
        self
    }

    /// Declares that running the transaction twice is harmless, so the client retries it after an
    /// unknown outcome. The second run may overwrite what other clients wrote after the first.
    #[must_use]
    pub fn idempotent(mut self) -> Txn {
        self.idempotent = true;
        self
    }

    /// Overrides [`crate::Options::deadline`] for this transaction.
    #[must_use]
    pub fn deadline(mut self, deadline: Duration) -> Txn {
        self.deadline = Some(deadline);
        self
    }

    pub(crate) fn may_run_twice(&self) -> bool {
        self.idempotent || self.only_reads()
    }

    pub(crate) fn only_reads(&self) -> bool {
        let reads = |operation: &Operation| match operation.kind {
            Some(Kind::Get(_) | Kind::Scan(_) | Kind::GetValues(_)) => true,
            Some(Kind::Layer(_)) => matches!(
                operation.extension(),
                Some(Extension::QueryIndex(_) | Extension::SearchText(_))
            ),
            _ => false,
        };
        self.request.operations.iter().all(reads) && self.request.otherwise.iter().all(reads)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::range;

    #[test]
    fn the_builder_keeps_the_order_of_guards_and_operations() {
        let txn = Txn::new()
            .when(Guard::exists("t", "a"))
            .when(Guard::version("t", "b", Compare::Less, 7))
            .then(Op::put("t", "a", "1"))
            .then(Op::delete_range("t", KeyRange::prefix("x")))
            .then(Op::add("t", "n", -3))
            .or_else(Op::get("t", "a"));
        assert_eq!(txn.request.guards.len(), 2);
        assert_eq!(
            txn.request.guards[0].condition,
            Some(Condition::Exists(true))
        );
        let version = v1::VersionCompare {
            operator: Operator::Less.into(),
            version: 7,
        };
        assert_eq!(
            txn.request.guards[1].condition,
            Some(Condition::Version(version))
        );
        let kinds: Vec<_> = txn
            .request
            .operations
            .iter()
            .map(|o| o.kind.clone().unwrap())
            .collect();
        assert!(
            matches!(&kinds[0], Kind::Put(p) if p.key == "a" && p.value == "1" && !p.tree_must_exist)
        );
        assert!(matches!(&kinds[1], Kind::DeleteRange(d) if d.range == Some(range::prefix("x"))));
        assert!(matches!(&kinds[2], Kind::Add(a) if a.amount == -3));
        assert_eq!(txn.request.otherwise.len(), 1);
    }

    #[test]
    fn only_reads_and_idempotent_transactions_may_run_twice() {
        assert!(
            Txn::new()
                .get("t", "a")
                .scan("t", range::all(), 0, false)
                .may_run_twice()
        );
        assert!(
            !Txn::new().put("t", "a", "1").may_run_twice(),
            "a concurrent write would be lost"
        );
        assert!(
            !Txn::new()
                .get("t", "a")
                .or_else(Op::delete("t", "a"))
                .may_run_twice()
        );
        assert!(Txn::new().put("t", "a", "1").idempotent().may_run_twice());
    }
}
