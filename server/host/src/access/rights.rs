//! Whether a user's grants cover a key, a range or a transaction. An error completes the sentence
//! "the user may not ...".
//!
//! | operation | needs |
//! | --- | --- |
//! | guard, get, scan, split, count, watch, reading values | read |
//! | put, which may create its tree; delete, range delete, put-next; adding and removing values | write |
//! | add | both, because it returns the value |
//! | create or drop a tree; keep its previous values | write on all its keys |
//! | rename a tree | both on all keys of the old name, and write on all of the new one |
//!
//! The result of a write needs read on its keys. Without it, the feature `kv` blanks the
//! result.

use std::sync::Arc;

use calamus_proto::v1::operation::Kind;
use calamus_proto::v1::{Grant, Operation, Privilege, Range, TxnRequest, WatchRequest};
use calamus_replication::layer::PublicTrees;
use calamus_replication::leader::execute::range::KeyRange;

/// A grant whose range is well formed.
#[derive(Debug)]
pub struct Area {
    grant: Grant,
    keys: KeyRange,
}

impl Area {
    pub fn of(grant: &Grant) -> Result<Area, String> {
        let keys = KeyRange::from_message(grant.range.as_ref())
            .map_err(|(_, why)| format!("the grant's range: {why}"))?;
        Ok(Area {
            grant: grant.clone(),
            keys,
        })
    }

    /// Whether both name the same trees and keys.
    pub fn is_same(&self, other: &Area) -> bool {
        self.grant.tree == other.grant.tree
            && self.grant.tree_is_prefix == other.grant.tree_is_prefix
            && self.keys == other.keys
    }

    fn has_tree(&self, tree: &str) -> bool {
        if self.grant.tree_is_prefix {
            tree.starts_with(&self.grant.tree)
        } else {
            tree == self.grant.tree
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Action {
    Read,
    Write,
}

impl Action {
    fn word(self) -> &'static str {
        if self == Action::Read {
            "read"
        } else {
            "write"
        }
    }
}

pub type Verdict = Result<(), String>;

/// The rights of one user: the areas of each role, and all privileges.
pub struct Rights {
    areas: Vec<Arc<[Area]>>,
    privileges: Vec<Privilege>,
    /// No grant reaches the system trees.
    excludes_system_trees: bool,
}

impl Rights {
    pub fn new(areas: Vec<Arc<[Area]>>, privileges: Vec<Privilege>) -> Rights {
        Rights {
            areas,
            privileges,
            excludes_system_trees: false,
        }
    }

    /// Every right on data, except on the system trees.
    pub fn all_but_system_trees() -> Rights {
        let all = Grant {
            read: true,
            write: true,
            tree_is_prefix: true,
            ..Grant::default()
        };
        let all = Area::of(&all).expect("it has no range");
        Rights {
            areas: vec![Arc::new([all])],
            privileges: Vec::new(),
            excludes_system_trees: true,
        }
    }

    /// The areas of a tree in which an action is allowed.
    fn areas_of(&self, action: Action, tree: &str) -> impl Iterator<Item = &Area> {
        let is_excluded = self.excludes_system_trees && tree.starts_with('$');
        self.areas(action)
            .filter(move |area| !is_excluded && area.has_tree(tree))
    }

    fn areas(&self, action: Action) -> impl Iterator<Item = &Area> {
        let all = self.areas.iter().flat_map(|areas| areas.iter());
        all.filter(move |area| match action {
            Action::Read => area.grant.read,
            Action::Write => area.grant.write,
        })
    }

    pub fn has(&self, privilege: Privilege) -> Verdict {
        if self.privileges.contains(&privilege) {
            return Ok(());
        }
        let what = match privilege {
            Privilege::Status => "see the status",
            Privilege::Backup => "run backups",
            Privilege::Membership => "change the membership",
            Privilege::Users | Privilege::Unspecified => "manage users",
        };
        Err(what.to_owned())
    }

    /// Whether any grant concerns this tree.
    pub fn knows_tree(&self, tree: &str) -> bool {
        self.areas_of(Action::Read, tree)
            .chain(self.areas_of(Action::Write, tree))
            .next()
            .is_some()
    }

    /// No tree has the empty name, so only a grant for all trees matches it.
    pub fn has_all_trees(&self) -> bool {
        self.range(Action::Read, "", None).is_ok() && self.range(Action::Write, "", None).is_ok()
    }

    /// Sessions are limited in number, so only a user who writes may open one.
    pub fn writes_anywhere(&self) -> Verdict {
        if self.areas(Action::Write).next().is_none() {
            return Err("write to any tree, and so needs no session or lease".to_owned());
        }
        Ok(())
    }

    pub fn key(&self, action: Action, tree: &str, key: &[u8]) -> Verdict {
        let is_granted = self
            .areas_of(action, tree)
            .any(|area| area.keys.contains(key));
        if is_granted {
            return Ok(());
        }
        Err(format!(
            "{} the key {} of the tree {}",
            action.word(),
            quote(key),
            quote(tree.as_bytes())
        ))
    }

    /// Several grants may cover a range together. A malformed range counts as the whole tree.
    pub fn range(&self, action: Action, tree: &str, range: Option<&Range>) -> Verdict {
        let wanted = KeyRange::from_message(range).unwrap_or_else(|_| KeyRange::all());
        let mut next = wanted.start();
        while let Some(area) = self
            .areas_of(action, tree)
            .find(|area| area.keys.contains(next))
        {
            match area.keys.end() {
                Some(end) if wanted.end().is_none_or(|wanted| end < wanted) => next = end,
                _ => return Ok(()),
            }
        }
        let keys = if wanted == KeyRange::all() {
            "all keys"
        } else {
            "all keys in that range"
        };
        Err(format!(
            "{} {keys} of the tree {}",
            action.word(),
            quote(tree.as_bytes())
        ))
    }

    /// Both branches count, so that the outcome of the guards does not decide whether the
    /// transaction is allowed.
    pub fn txn(&self, txn: &TxnRequest) -> Verdict {
        for guard in &txn.guards {
            self.key(Action::Read, &guard.tree, &guard.key)?;
        }
        for operation in txn.operations.iter().chain(&txn.otherwise) {
            self.operation(operation)?;
        }
        Ok(())
    }

    fn operation(&self, operation: &Operation) -> Verdict {
        use Action::{Read, Write};
        match &operation.kind {
            Some(Kind::Put(put)) => self.key(Write, &put.tree, &put.key),
            Some(Kind::Delete(delete)) => self.key(Write, &delete.tree, &delete.key),
            Some(Kind::DeleteRange(delete)) => {
                self.range(Write, &delete.tree, delete.range.as_ref())
            }
            Some(Kind::Get(get)) => self.key(Read, &get.tree, &get.key),
            Some(Kind::Scan(scan)) => self.range(Read, &scan.tree, scan.range.as_ref()),
            Some(Kind::Add(add)) => {
                self.key(Write, &add.tree, &add.key)?;
                self.key(Read, &add.tree, &add.key)
            }
            Some(Kind::PutNext(put)) => {
                let numbered = Range {
                    prefix: put.prefix.clone(),
                    ..Range::default()
                };
                self.range(Write, &put.tree, Some(&numbered))
            }
            Some(Kind::AddValue(add)) => self.key(Write, &add.tree, &add.key),
            Some(Kind::RemoveValue(remove)) => self.key(Write, &remove.tree, &remove.key),
            Some(Kind::RemoveValues(remove)) => self.key(Write, &remove.tree, &remove.key),
            Some(Kind::GetValues(get)) => self.key(Read, &get.tree, &get.key),
            Some(Kind::KeepPrevious(keep)) => self.range(Write, &keep.tree, None),
            Some(Kind::CreateTree(create)) => self.range(Write, &create.tree, None),
            Some(Kind::DropTree(drop)) => self.range(Write, &drop.tree, None),
            Some(Kind::RenameTree(rename)) => {
                self.range(Read, &rename.tree, None)?;
                self.range(Write, &rename.tree, None)?;
                self.range(Write, &rename.new_name, None)
            }
            Some(Kind::PutLeased(leased)) => match &leased.put {
                Some(put) => self.key(Write, &put.tree, &put.key),
                None => Ok(()),
            },
            Some(Kind::Session(_) | Kind::Layer(_)) | None => match operation.plain_form() {
                Some(plain) => self.operation(&plain),
                // Validation rejects it.
                None => Ok(()),
            },
        }
    }

    /// Whether the result of an operation tells only what the user may read. Any grant shows
    /// whether its tree exists.
    pub fn sees_result(&self, operation: &Operation) -> bool {
        let reads = |tree: &str, key: &[u8]| self.key(Action::Read, tree, key).is_ok();
        match &operation.kind {
            Some(Kind::Put(put)) => reads(&put.tree, &put.key),
            Some(Kind::PutLeased(leased)) => leased
                .put
                .as_ref()
                .is_none_or(|put| reads(&put.tree, &put.key)),
            Some(Kind::Delete(delete)) => reads(&delete.tree, &delete.key),
            Some(Kind::DeleteRange(delete)) => self
                .range(Action::Read, &delete.tree, delete.range.as_ref())
                .is_ok(),
            Some(Kind::PutNext(put)) => {
                let numbered = Range {
                    prefix: put.prefix.clone(),
                    ..Range::default()
                };
                self.range(Action::Read, &put.tree, Some(&numbered)).is_ok()
            }
            Some(Kind::AddValue(add)) => reads(&add.tree, &add.key),
            Some(Kind::RemoveValue(remove)) => reads(&remove.tree, &remove.key),
            Some(Kind::RemoveValues(remove)) => reads(&remove.tree, &remove.key),
            // These need the right to read anyway.
            Some(
                Kind::Get(_)
                | Kind::Scan(_)
                | Kind::Add(_)
                | Kind::GetValues(_)
                | Kind::RenameTree(_),
            ) => true,
            Some(Kind::CreateTree(_) | Kind::DropTree(_) | Kind::KeepPrevious(_)) => true,
            Some(Kind::Session(_) | Kind::Layer(_)) | None => operation
                .plain_form()
                .is_none_or(|plain| self.sees_result(&plain)),
        }
    }

    /// System trees hold the results of other users' transactions, so a watcher of them needs what
    /// a backup needs. The public trees of layers are exempt.
    pub fn watch(&self, watch: &WatchRequest, public: &PublicTrees) -> Verdict {
        let is_system_tree = watch.tree.starts_with('$') && !public.contains(&watch.tree);
        let includes_system_trees = watch.tree.is_empty() && watch.include_system;
        if is_system_tree || includes_system_trees {
            self.has(Privilege::Backup)
                .map_err(|_| "watch system trees, which takes the right to run backups")?;
        }
        let verdict = self.range(Action::Read, &watch.tree, watch.range.as_ref());
        verdict.map_err(|why| {
            if watch.tree.is_empty() {
                "read all trees".to_owned()
            } else {
                why
            }
        })
    }
}

/// Quotes the start of a key or name, as printable ASCII.
pub fn quote(bytes: &[u8]) -> String {
    const SHOWN: usize = 64;
    let start = bytes[..bytes.len().min(SHOWN)].escape_ascii();
    let ellipsis = if bytes.len() > SHOWN { "..." } else { "" };
    format!("\"{start}\"{ellipsis}")
}

#[cfg(test)]
mod tests {
    use calamus_client::{Op, Txn, range};
    use rand::{RngExt, SeedableRng};

    use super::*;

    fn rights(grants: &[(&str, &str, Range)]) -> Rights {
        let area = |(actions, tree, range): &(&str, &str, Range)| {
            let read = actions.contains('r');
            let write = actions.contains('w');
            let range = Some(range.clone());
            let (tree, tree_is_prefix) =
                (tree.trim_end_matches('*').to_owned(), tree.ends_with('*'));
            Area::of(&Grant {
                read,
                write,
                tree,
                tree_is_prefix,
                range,
            })
            .unwrap()
        };
        Rights::new(vec![grants.iter().map(area).collect()], Vec::new())
    }

    #[test]
    fn a_range_is_covered_exactly_if_each_of_its_keys_is() {
        let seed = rand::random();
        let mut rng = rand::rngs::SmallRng::seed_from_u64(seed);
        // 0 and 9 stand for no bound.
        let mut draw = || {
            let start = rng.random_range(0..9_u8);
            let end = rng.random_range(start + 1..=9);
            let bound = |at: u8| {
                if at.is_multiple_of(9) {
                    Vec::new()
                } else {
                    vec![at]
                }
            };
            (start..end, range::between(bound(start), bound(end)))
        };
        for _ in 0..2000 {
            let granted = [draw(), draw(), draw()];
            let (mut keys, wanted) = draw();
            let expected = keys.all(|key| granted.iter().any(|(keys, _)| keys.contains(&key)));
            let rights = rights(&granted.map(|(_, range)| ("r", "t", range)));
            assert_eq!(
                rights.range(Action::Read, "t", Some(&wanted)).is_ok(),
                expected,
                "seed {seed}"
            );
            assert!(rights.range(Action::Write, "t", Some(&wanted)).is_err());
        }
    }

    #[test]
    fn each_operation_needs_its_right() {
        let all = range::all;
        let rights = rights(&[
            ("r", "r", all()),
            ("w", "w", all()),
            ("rw", "app.*", all()),
            ("rw", "k", range::prefix("a/")),
        ]);
        let allowed = |txn: &dyn Fn(&str) -> Txn| {
            let trees = ["r", "w", "app.x", "app", "k", "rr"].into_iter();
            trees
                .filter(|tree| rights.txn(txn(tree).request()).is_ok())
                .collect::<Vec<_>>()
                .join(" ")
        };
        assert_eq!(
            allowed(&|tree| Txn::new().put(tree, "a/1", "v")),
            "w app.x k"
        );
        assert_eq!(allowed(&|tree| Txn::new().delete(tree, "a0")), "w app.x");
        assert_eq!(
            allowed(&|tree| Txn::new().guard_exists(tree, "b")),
            "r app.x"
        );
        assert_eq!(
            allowed(&|tree| Txn::new().or_else(Op::get(tree, "a/"))),
            "r app.x k"
        );
        assert_eq!(
            allowed(&|tree| Txn::new().scan(tree, range::prefix("a"), 0, false)),
            "r app.x"
        );
        assert_eq!(
            allowed(&|tree| Txn::new().delete_range(tree, range::prefix("a/b"))),
            "w app.x k"
        );
        assert_eq!(allowed(&|tree| Txn::new().add(tree, "a/n", 1)), "app.x k");
        assert_eq!(
            allowed(&|tree| Txn::new().put_next(tree, "a", "v")),
            "w app.x"
        );
        assert_eq!(
            allowed(&|tree| Txn::new().then(Op::add_value(tree, "a/1", "v"))),
            "w app.x k"
        );
        assert_eq!(
            allowed(&|tree| Txn::new().then(Op::remove_value(tree, "b", "v"))),
            "w app.x"
        );
        assert_eq!(
            allowed(&|tree| Txn::new().then(Op::remove_values(tree, "a/1", ..))),
            "w app.x k"
        );
        assert_eq!(
            allowed(&|tree| Txn::new().then(Op::get_values(tree, "a/1", .., None, false))),
            "r app.x k"
        );
        assert_eq!(
            allowed(&|tree| Txn::new().then(Op::keep_previous(tree, true))),
            "w app.x"
        );
        assert_eq!(
            allowed(&|tree| Txn::new().then(Op::put_leased(tree, "a/1", "v", 1))),
            "w app.x k"
        );
        assert_eq!(allowed(&|tree| Txn::new().create_tree(tree)), "w app.x");
        assert_eq!(allowed(&|tree| Txn::new().drop_tree(tree)), "w app.x");
        assert_eq!(
            allowed(&|tree| Txn::new().then(Op::rename_tree(tree, "app.y"))),
            "app.x"
        );
        assert_eq!(
            allowed(&|tree| Txn::new().then(Op::rename_tree("app.y", tree))),
            "w app.x"
        );
    }

    #[test]
    fn watching_everything_needs_everything() {
        let watch = |tree: &str, include_system| WatchRequest {
            tree: tree.into(),
            include_system,
            ..Default::default()
        };
        let public =
            PublicTrees::from_iter([calamus_replication::layer::PublicTree::new("$seats")]);
        let some = rights(&[("r", "app*", range::all())]);
        let all = rights(&[("r", "*", range::all())]);
        assert!(
            some.watch(&watch("apple", false), &public).is_ok()
                && some.watch(&watch("", false), &public).is_err()
        );
        assert!(all.watch(&watch("", false), &public).is_ok());
        assert!(
            all.watch(&watch("", true), &public).is_err()
                && all.watch(&watch("$sessions", true), &public).is_err()
        );
        let seats = rights(&[("r", "$seats", range::all())]);
        assert!(
            seats.watch(&watch("$seats", false), &public).is_ok()
                && some.watch(&watch("$seats", false), &public).is_err()
        );
        assert!(all.watch(&watch("$seats.log", true), &public).is_err());
    }
}
