//! Moves the databases off a node before it leaves the cluster.
//!
//! The removal first commits a mark, after which the store gives the node no further copy. The
//! planner then moves the node's copies. The removal proceeds once a catalog that has the mark shows
//! no live database there. The mark expires, so a removal that was given up leaves nothing behind.

use std::sync::Arc;

use calamus_proto::copies::v1::ExchangeRequest;
use calamus_proto::v1::{AddRequest, Member};
use calamus_relay::registry::covers_named_databases;
use calamus_replication::Node;
use calamus_replication::error::{TxnError, reason};
use futures::future::join_all;
use tonic::Code;

use super::{AT_ONCE, Catalog, Change, Entry, EntryRules, Neighbours, Stage, State, Store};

/// How long a node drains after the last try to remove it.
const DRAIN_MICROS: u64 = 600_000_000;
/// Tries that follow each other more closely than this share one commit.
const RENEWAL_MICROS: u64 = 10_000_000;
/// The most databases that a message names.
const NAMES_SHOWN: usize = 5;

/// A member that shall leave the cluster.
#[derive(Clone, Copy)]
pub struct Departure<'a> {
    pub name: &'a str,
    /// The node that takes its vote.
    pub successor: Option<&'a AddRequest>,
}

impl Catalog {
    /// The nodes that are marked as draining, even if the mark has expired.
    pub fn marked_nodes(&self) -> impl Iterator<Item = &str> {
        self.draining.keys().map(String::as_str)
    }

    #[cfg(test)]
    pub(crate) fn with_draining(node: &str, until_micros: u64) -> Catalog {
        let mut catalog = Catalog::default();
        catalog.draining.insert(node.to_owned(), until_micros);
        catalog
    }
}

impl Store {
    /// Drains each member outside `site`, and none inside. That also turns around a switch of sites
    /// that was interrupted. It returns a catalog with these marks.
    ///
    /// # Errors
    /// As [`Self::change`].
    pub async fn drain_all_but(&self, site: &[String]) -> Result<Arc<Catalog>, TxnError> {
        let now = self.node().wall_clock().micros();
        let until_micros = now + DRAIN_MICROS;
        let keeps_files = covers_named_databases(self.node().engine());
        let mut members = self.node().members();
        members.sort_by_key(|member| !site.contains(&member.name));
        let change_of = |catalog: &Catalog, node: String| {
            if site.contains(&node) {
                let is_draining = catalog.is_draining(&node, now);
                return is_draining.then_some(Change::Drain {
                    node,
                    until_micros: 0,
                });
            }
            if catalog.is_draining(&node, until_micros - RENEWAL_MICROS) {
                return None;
            }
            if keeps_files {
                return Some(Change::StandBy { node, until_micros });
            }
            Some(Change::Drain { node, until_micros })
        };
        for member in members {
            if change_of(&self.applied(), member.name.clone()).is_some() {
                let decide = |catalog: &Catalog| {
                    Ok(change_of(catalog, member.name.clone()).unwrap_or(Change::Nothing))
                };
                self.change(decide).await?;
            }
        }
        Ok(self.applied())
    }
}

impl Departure<'_> {
    /// Succeeds once the member may leave. `node` is that of `default`.
    pub(crate) async fn prepare(
        self,
        node: &Node,
        store: &Store,
        neighbours: &Neighbours,
    ) -> Result<(), TxnError> {
        // A follower may lag, but it passes the removal on to the leader, which looks again.
        if store.load().await?.is_empty() || !self.removes_one_of(&node.members()) {
            return Ok(());
        }
        let catalog = store.current().await?;
        let members = node.members();
        let now = node.wall_clock().micros();
        check_undo(&catalog, &members, self.name)?;
        if !catalog.is_draining(self.name, now) {
            self.check_quorum(&members, neighbours).await?;
        }

        let until_micros = now + DRAIN_MICROS;
        let mark = |catalog: &Catalog| {
            if catalog.is_draining(self.name, until_micros - RENEWAL_MICROS) {
                return Ok(Change::Nothing);
            }
            let node = self.name.to_owned();
            Ok(Change::Drain { node, until_micros })
        };
        let catalog = store.change(mark).await.map_err(|error| {
            // Whatever has become of the mark, the member was not removed.
            let text = format!("the databases of {} cannot move now: {error}", self.name);
            TxnError::not_committed(error.reason, text)
        })?;
        // A drop may have completed meanwhile.
        check_undo(&catalog, &members, self.name)?;
        check_drained(&catalog, self.name)
    }

    /// A replacement may also only rename or move a member. That of a non-voter is refused.
    fn removes_one_of(self, members: &[Member]) -> bool {
        let mut named = members.iter().filter(|member| member.name == self.name);
        named.any(|old| match self.successor {
            Some(new) => old.voter && new.name != old.name && new.raft_id != old.raft_id,
            None => true,
        })
    }

    /// Refuses what the leader would refuse after the databases have moved.
    async fn check_quorum(
        self,
        members: &[Member],
        neighbours: &Neighbours,
    ) -> Result<(), TxnError> {
        let name = self.name;
        let succeeds = |member: &Member| {
            self.successor
                .is_some_and(|new| new.raft_id == member.raft_id && new.name == member.name)
        };
        if self.successor.is_some() && !members.iter().any(succeeds) {
            return Err(refused(format!(
                "the new node is no member yet, so it cannot take the databases of {name}; start \
                 it with --join and --as learner"
            )));
        }

        let mut exchanges = Vec::new();
        for member in members {
            if member.name != name && (member.voter || succeeds(member)) {
                exchanges.push(neighbours.exchange(member, ExchangeRequest::default()));
            }
        }
        let left = exchanges.len();
        if left == 0 {
            return Err(refused(format!(
                "{name} is the last voter: no node could lead without it"
            )));
        }
        let answers = join_all(exchanges).await;
        let errors = answers.into_iter().filter_map(Result::err);
        let silent = errors.filter(|error| error.code() != Code::Unimplemented);
        let answering = left - silent.count();
        if answering <= left / 2 {
            return Err(refused(format!(
                "without {name} only {answering} of the {left} voters that are left answer, which \
                 is no quorum; no database was moved; bring the others back first"
            )));
        }
        Ok(())
    }
}

fn refused(text: String) -> TxnError {
    TxnError::invalid(reason::REFUSED, text)
}

/// A dropped database moves only after the removal, so it must keep a majority of its copies. Its time is over only
/// when the planner says so, because a clock may be wrong.
fn check_undo(catalog: &Catalog, members: &[Member], name: &str) -> Result<(), TxnError> {
    let is_member = |node: &str| members.iter().any(|member| member.name == node);
    let stays = |node: &str| node != name && is_member(node);
    for entry in catalog.entries() {
        let can_return = entry.state() == State::Dropped && entry.delete_at_micros != AT_ONCE;
        if can_return && has_majority(entry, is_member) && !has_majority(entry, stays) {
            if entry.is_under_repair() {
                let text = format!(
                    "{name} stays a member until the dropped database {:?} is repaired",
                    entry.name
                );
                return Err(TxnError::not_committed(reason::DRAINING, text));
            }
            return Err(refused(format!(
                "without {name}, the drop of the database {:?} could not be undone; undo it now, \
                 or give it up with `calamus database drop {} --keep 0`",
                entry.name, entry.id
            )));
        }
    }
    Ok(())
}

/// Whether more than half of the existing copies of a database are on nodes that `counts`.
pub fn has_majority(entry: &Entry, counts: impl Fn(&str) -> bool) -> bool {
    let holders = entry.holders.iter();
    let copies = holders.filter(|holder| holder.raft_id != 0 && holder.stage() != Stage::Removed);
    let all = copies.clone().count();
    copies.filter(|holder| counts(&holder.node)).count() > all / 2
}

fn check_drained(catalog: &Catalog, name: &str) -> Result<(), TxnError> {
    let mut left = Vec::new();
    for entry in catalog.entries() {
        let may_run = entry.has_live_group() || entry.state() == State::Dropping;
        let holder = entry.holder(name);
        if !may_run || holder.is_none_or(|holder| holder.stage() == Stage::Removed) {
            continue;
        }
        if entry.is_under_repair() {
            left.push(format!("{} (dropped, and under repair)", entry.name));
        } else {
            left.push(entry.name.clone());
        }
    }
    if left.is_empty() {
        return Ok(());
    }

    let count = left.len();
    left.sort_unstable();
    if count > NAMES_SHOWN {
        left.truncate(NAMES_SHOWN);
        left.push("...".to_owned());
    }
    let text = format!(
        "{name} stays a member until its databases have moved, with {count} left: {}",
        left.join(", ")
    );
    Err(TxnError::not_committed(reason::DRAINING, text))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::catalog::Holder;

    const LONG_AGO: u64 = 100;

    fn catalog(state: State, stage: Stage, nodes: &[&str], delete_at_micros: u64) -> Catalog {
        let holder = |node: &&str| Holder {
            node: (*node).to_owned(),
            stage: stage.into(),
            raft_id: 1,
            ..Holder::default()
        };
        Catalog::from_iter([Entry {
            name: "shop".to_owned(),
            state: state.into(),
            holders: nodes.iter().map(holder).collect(),
            delete_at_micros,
            ..Entry::default()
        }])
    }

    #[test]
    fn a_node_is_drained_once_it_is_outside_every_live_group() {
        let check = |state, stage| check_drained(&catalog(state, stage, &["a"], LONG_AGO), "a");
        let error = check(State::Ready, Stage::Leaving).unwrap_err();
        assert!(error.retryable && error.message.ends_with("1 left: shop"));
        assert!(check(State::Creating, Stage::Wanted).is_err());
        assert!(check(State::Ready, Stage::Removed).is_ok());
        assert!(check(State::Dropped, Stage::Wanted).is_ok());

        let dropped = catalog(State::Dropped, Stage::Wanted, &["a"], LONG_AGO);
        let mut under_repair = Entry::clone(dropped.entries().next().unwrap());
        under_repair.drops = 1;
        under_repair.repaired_drop = 1;
        let catalog = Catalog::from_iter([under_repair]);
        let error = check_drained(&catalog, "a").unwrap_err();
        assert!(error.message.ends_with("shop (dropped, and under repair)"));
        let only_member = Member {
            name: "a".to_owned(),
            ..Member::default()
        };
        assert!(
            check_undo(&catalog, &[only_member], "a")
                .unwrap_err()
                .retryable
        );
    }

    #[test]
    fn a_dropped_database_keeps_its_majority_while_it_can_return() {
        let members = ["a", "b", "c"].map(|name| Member {
            name: name.to_owned(),
            ..Member::default()
        });
        let may_leave = |nodes: &[&str], deadline| {
            let catalog = catalog(State::Dropped, Stage::Wanted, nodes, deadline);
            check_undo(&catalog, &members, "a").is_ok()
        };
        assert!(may_leave(&["a", "b", "c"], LONG_AGO));
        assert!(!may_leave(&["a", "b", "gone"], LONG_AGO));
        assert!(may_leave(&["a", "gone", "lost"], LONG_AGO));
        assert!(!may_leave(&["a"], LONG_AGO));
        assert!(may_leave(&["a"], AT_ONCE));
    }

    #[test]
    fn a_node_stays_for_a_drop_that_is_not_complete_and_for_a_copy_that_it_is_still_making() {
        let dropping = catalog(State::Dropping, Stage::Wanted, &["a"], LONG_AGO);
        check_drained(&dropping, "a").unwrap_err();
        check_drained(&dropping, "b").unwrap();

        let ready = catalog(State::Ready, Stage::Wanted, &["b", "a"], LONG_AGO);
        let mut unlisted = Entry::clone(ready.entries().next().unwrap());
        unlisted.holders[1].raft_id = 0;
        check_drained(&Catalog::from_iter([unlisted]), "a").unwrap_err();
    }
}
