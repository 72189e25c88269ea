//! What a tree has besides its entries and their lifetimes. The last line of a dump records it.

use calamus_client::{Client, ReadAs};
use calamus_proto::v1::TreeFacts;
use calamus_proto::v1::index_status::State;
use serde::{Deserialize, Serialize};

use super::indexes::Definition;
use super::left_out::{Kind, LeftOut, keys, shell_word};

const WHOLE_DATABASE: &str =
    "`calamus database dump FILE` and `calamus database load FILE` copy a whole database";
/// Twice as many as a tree can have. Only joined or edited dumps have more.
const MAX_INDEXES: usize = 32;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(in crate::commands) struct Attached {
    pub indexes: Vec<Definition>,
    /// The number of further indexes, whose definitions the dump lacks.
    pub other_indexes: u64,
    pub keeps_previous: bool,
    /// The dump has these keys, but not their leases.
    pub leased_keys: u64,
}

impl Attached {
    /// Completes the facts of a scan. Also returns what no format of a dump can hold.
    pub(super) async fn find(
        client: &Client,
        read: ReadAs,
        tree: &str,
        facts: Option<TreeFacts>,
    ) -> (Attached, Vec<LeftOut>) {
        let known = facts.unwrap_or_default();
        let mut attached = Attached {
            keeps_previous: known.keeps_previous,
            leased_keys: known.leased_keys,
            ..Attached::default()
        };
        let mut left_out = Vec::from_iter(doubt(tree, facts));
        let mut listed = Vec::new();
        if facts.is_none() || known.indexes > 0 {
            match Definition::list(client, tree, read).await {
                Ok(found) => listed = found,
                Err(error) => left_out.push(LeftOut::new(
                    Kind::Unknown,
                    format!("the tree's indexes cannot be listed: {error}"),
                    "dump it again, as a user who may read the whole tree",
                )),
            }
        }
        attached.other_indexes = u64::from(known.indexes).saturating_sub(listed.len() as u64);
        for (index, status) in listed {
            if status.state() == State::Failed {
                let next = format!("`calamus {} list` says why", index.command());
                let fate = "is left out, because its build has failed";
                left_out.push(LeftOut::index(&index, fate, next));
            } else {
                attached.indexes.push(index);
            }
        }
        left_out.extend(attached.only_counted());
        (attached, left_out)
    }

    /// Adds that of another dump in the same input.
    pub fn merge(&mut self, other: Attached) {
        self.keeps_previous |= other.keeps_previous;
        self.leased_keys = self.leased_keys.saturating_add(other.leased_keys);
        self.other_indexes = self.other_indexes.max(other.other_indexes);
        for index in other.indexes {
            if self.indexes.contains(&index) {
                continue;
            }
            if self.indexes.len() < MAX_INDEXES {
                self.indexes.push(index);
            } else {
                self.other_indexes = self.other_indexes.saturating_add(1);
            }
        }
    }

    /// What the dump counts, but does not hold. Both `dump` and `load` report it.
    pub fn only_counted(&self) -> Vec<LeftOut> {
        let mut left_out = Vec::new();
        if self.leased_keys > 0 {
            let message = format!(
                "the dump lacks the leases of {}: in the copy, such a key or lock stays for ever",
                keys(self.leased_keys)
            );
            let next = format!(
                "delete those keys from the copy; `calamus lease list` shows the original's \
                 leases; {WHOLE_DATABASE}"
            );
            left_out.push(LeftOut::new(Kind::Leases, message, next).counting(self.leased_keys));
        }
        if self.other_indexes > 0 {
            let count = self.other_indexes;
            let message = format!("the dump lacks {count} of the tree's indexes");
            let next = "copy them with `calamus index export TREE` and `calamus index import FILE`, \
                        and likewise with `calamus text`";
            left_out.push(LeftOut::new(Kind::Index, message, next).counting(count));
        }
        left_out
    }

    /// What CSV and JSON lines lack, and the format `entries` has.
    pub(super) fn beyond_format(&self, tree: &str, lifetimes: u64, is_local: bool) -> Vec<LeftOut> {
        let tree = shell_word(tree);
        let local = if is_local { " --local" } else { "" };
        let mut left_out = Vec::new();
        if lifetimes > 0 {
            let message = format!(
                "this format leaves out the lifetimes of {}: loaded from it, they never expire",
                keys(lifetimes)
            );
            let next = format!("use --format entries; {WHOLE_DATABASE}");
            left_out.push(LeftOut::new(Kind::Lifetimes, message, next).counting(lifetimes));
        }
        for index in &self.indexes {
            let command = index.command();
            let next = format!(
                "use --format entries; or `calamus {command} export {tree}{local} > FILE`, and \
                 after the load `calamus {command} import FILE`"
            );
            left_out.push(LeftOut::index(index, "is left out of this format", next));
        }
        if self.keeps_previous {
            left_out.push(LeftOut::new(
                Kind::KeepPrevious,
                "this format leaves out that the tree keeps previous values",
                format!("use --format entries; or after the load `calamus keep-previous {tree}`"),
            ));
        }
        left_out
    }
}

/// Why the facts may not be all, if so.
fn doubt(tree: &str, facts: Option<TreeFacts>) -> Option<LeftOut> {
    let Some(facts) = facts else {
        return Some(LeftOut::new(
            Kind::Unknown,
            "the node is too old to tell whether keys have lifetimes or leases, and whether the \
             tree keeps previous values: the dump has none of that, so no key of its copy expires",
            "if the tree has any, upgrade one node, and name it with --endpoints",
        ));
    };
    let message = if tree.starts_with('$') {
        "this tree belongs to a layer: the dump lacks that layer's other state, such as its leases"
    } else if facts.may_have_more_leased_keys {
        "the database has too many leased keys to count all of this tree: in the copy, they stay \
         for ever"
    } else {
        return None;
    };
    Some(LeftOut::new(Kind::Unknown, message, WHOLE_DATABASE))
}
