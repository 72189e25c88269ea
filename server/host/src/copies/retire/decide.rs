//! Decides what happens to the files of a copy. It does no I/O.
//!
//! The catalog alone cannot show that files are no longer needed. A restore or a recovery takes it
//! back in time, and the other copies may have been lost since it was written. So the group itself
//! must show that the copy is [redundant](crate::startup::redundancy), unless an operator has dropped
//! its database. [`WhyDeleted`] lists every reason for a deletion, and `docs/internals/databases.md`
//! has them under "When files are deleted".
//!
//! The first row that fits decides. A row with a star first waits for the group's proof.
//!
//! | request | the files | decision |
//! | --- | --- | --- |
//! | a new copy | have never run | delete |
//! | | are those of a leaving holder, or of a creation | keep |
//! | | have another cluster id, and await their adoption | keep |
//! | | have another cluster id, or a promotion has superseded them | keep whole \* |
//! | | lag, and leave no space for a seed | delete \* |
//! | | are a refill that never served, and earlier files are set aside | delete \* |
//! | | any other | set aside \* |
//! | a deletion | a promotion has superseded them, and the database exists | keep |
//! | | may be newer than the catalog | keep |
//! | | are those of a dropped database, or of a failed creation | delete |
//! | | have another cluster id, and await their adoption | keep |
//! | | have another cluster id | keep whole \* |
//! | | have served, are not listed, and their ids are unreadable | set aside \* |
//! | | are on a node that a switch of sites drains | stand by \* |
//! | | any other | delete \* |
//! | they cannot follow | are sound, have another cluster id, or the database was promoted | keep whole \* |
//! | | are a refill that never served, and earlier files are set aside | delete \* |
//! | | any other | set aside \* |
//! | a spare copy | are wanted again, or may have another history than the group | keep |
//! | | any other | delete \* |
//! | the database is gone | have stood by under this catalog | delete |
//! | | any other | keep |
//!
//! A recovery leaves the other survivors with files of the former cluster id. No group can show that
//! those are redundant, so they are kept whole. They stay in place while the listed group has no
//! quorum, because the operator may then recover them.

use calamus_disk::FailPoints;
use calamus_disk::ids::Timeline;

use crate::catalog::{Entry, EntryRules, Holder, Stage, State};
use crate::copies::observed::{Observed, StoredRole};
use crate::copies::state::Files;

/// The timeline of a catalog that has never gone back.
const FIRST_TIMELINE: Timeline = Timeline(1);

/// Why the files are in the way. `catalog` is the timeline of `default`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Request {
    /// The entry asks this node for a new copy. `has_log` says that the files have opened, and hold
    /// an entry or a vote.
    NewCopy { has_log: bool },
    /// The entry asks this holder to delete its copy, after a move or a drop.
    Deletion { catalog: Timeline },
    /// The copy is no holder, and cannot follow its group.
    CannotFollow,
    /// A member has had no use for its stand-by copy for some time, and the copy was just current.
    Spare { has_timeline_of_group: bool },
    /// The copy is no holder, and its database is missing from the catalog or is being deleted.
    DatabaseGone { catalog: Timeline },
}

/// What the other holders have shown since this copy has stopped.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Proof {
    None,
    /// A quorum of the listed group has applied its leader's whole log.
    GroupWorks,
}

/// All that a decision depends on.
#[derive(Clone, Copy, Debug)]
pub struct Case<'a> {
    pub request: Request,
    pub observed: &'a Observed,
    /// What the last opening has found.
    pub files: &'a Files,
    /// The result of a linearizable read. A missing entry is the default one.
    pub entry: &'a Entry,
    /// The name of this node.
    pub this: &'a str,
    /// Whether a switch of sites drains this node, and the files can become a stand-by copy.
    pub shall_stand_by: bool,
    pub proof: Proof,
    pub fail_points: FailPoints,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Decision {
    /// Get the group's proof, and decide again.
    AskGroup,
    /// The files stay in place.
    Keep(WhyKept),
    /// They stay in place, and become a stand-by copy.
    StandBy,
    /// They move to `ID.damaged`, which no node deletes.
    SetAside,
    /// They move to `ID.kept`, which no node deletes.
    KeepWhole(WhyWhole),
    Delete(WhyDeleted),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WhyKept {
    /// A holder that leaves gets no new copy.
    Leaving,
    /// A database that is being created has no group to refill it, so its creation must fail.
    Creating,
    AwaitsAdoption,
    /// They must first save the transactions that a promotion has lost.
    Unsaved,
    /// They may have served since the catalog's time, or the catalog has only lost their entry.
    NewerThanCatalog,
    UnreadableRole,
    /// The request is outdated.
    Needed,
}

/// The event that may have lost transactions which the files still have.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WhyWhole {
    Recovery,
    Promotion,
}

/// Every reason for which a running node deletes the folder of a copy.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WhyDeleted {
    /// There is no folder. Only the rest of an interrupted deletion goes.
    Missing,
    /// No catalog has listed the files, so they hold no acknowledged write.
    NeverRan,
    /// They are redundant, and the disk cannot hold a seed beside them.
    Outdated,
    /// They are redundant, and have never served. To set each such copy aside would fill the disk.
    FailedRefill,
    /// They are redundant, and the database has moved to other nodes.
    Moved,
    /// They are redundant, and no switch of sites needs them.
    Spare,
    /// An operator has dropped the database, or its creation has failed.
    Dropped,
}

/// Follows the table above.
pub fn decide(case: &Case<'_>) -> Decision {
    let decision = by_request(case);
    assert!(
        is_safe(case, decision) || case.fail_points.is_set("copies.unlisted_displaced"),
        "the last copy of a database never leaves its place: {decision:?} for {:?}",
        case.request
    );
    decision
}

/// What holds for every row of the table, whatever their order is.
fn is_safe(case: &Case<'_>, decision: Decision) -> bool {
    let is_proven = case.proof == Proof::GroupWorks;
    match decision {
        Decision::Keep(_) => true,
        Decision::AskGroup => !is_proven,
        Decision::StandBy | Decision::SetAside | Decision::KeepWhole(_) => is_proven,
        Decision::Delete(WhyDeleted::Missing) => !case.observed.exists,
        Decision::Delete(WhyDeleted::NeverRan) => {
            !case.is_listed() && !case.observed.records.may_have_run()
        }
        Decision::Delete(WhyDeleted::Dropped) => {
            matches!(case.entry.state(), State::Unspecified | State::Deleting)
        }
        Decision::Delete(
            WhyDeleted::Outdated | WhyDeleted::FailedRefill | WhyDeleted::Moved | WhyDeleted::Spare,
        ) => is_proven && !case.has_other_cluster_id() && !case.is_of_unknown_group(),
    }
}

fn by_request(case: &Case<'_>) -> Decision {
    match case.request {
        Request::NewCopy { has_log } => for_new_copy(case, has_log),
        Request::Deletion { catalog } => for_deletion(case, catalog),
        Request::CannotFollow => for_copy_that_cannot_follow(case),
        Request::Spare {
            has_timeline_of_group,
        } => for_spare_copy(case, has_timeline_of_group),
        Request::DatabaseGone { catalog } => for_gone_database(case, catalog),
    }
}

fn for_new_copy(case: &Case<'_>, has_log: bool) -> Decision {
    let observed = case.observed;
    let may_have_run =
        case.is_listed() || has_log || observed.has_order || observed.records.may_have_run();
    if !may_have_run {
        return Decision::Delete(WhyDeleted::NeverRan);
    }
    if !case.is_listed() && case.fail_points.is_set("copies.unlisted_displaced") {
        return for_redundant_files(case);
    }

    if !case.is_wanted() {
        return Decision::Keep(WhyKept::Leaving);
    }
    if case.entry.state() == State::Creating {
        return Decision::Keep(WhyKept::Creating);
    }
    unless_redundant(case).unwrap_or_else(|| for_redundant_files(case))
}

/// The files make way for a new copy, and the group works without them.
fn for_redundant_files(case: &Case<'_>) -> Decision {
    if !case.observed.exists {
        return Decision::Delete(WhyDeleted::Missing);
    }
    if case.is_superseded() {
        return Decision::KeepWhole(WhyWhole::Promotion);
    }
    if matches!(case.files, Files::Outdated(_)) && !case.is_of_unknown_group() {
        return Decision::Delete(WhyDeleted::Outdated);
    }
    set_aside_or_delete(case.observed)
}

fn for_deletion(case: &Case<'_>, catalog: Timeline) -> Decision {
    let is_deleting = case.entry.state() == State::Deleting;
    if !is_deleting && case.is_superseded() {
        return Decision::Keep(WhyKept::Unsaved);
    }
    if is_newer_than_catalog(case, catalog) {
        return Decision::Keep(WhyKept::NewerThanCatalog);
    }
    if !case.observed.exists {
        return Decision::Delete(WhyDeleted::Missing);
    }
    if is_deleting {
        return Decision::Delete(WhyDeleted::Dropped);
    }

    if let Some(decision) = unless_redundant(case) {
        return decision;
    }
    if case.is_of_unknown_group() {
        return Decision::SetAside;
    }
    if case.shall_stand_by {
        return Decision::StandBy;
    }
    Decision::Delete(WhyDeleted::Moved)
}

fn for_copy_that_cannot_follow(case: &Case<'_>) -> Decision {
    if case.proof == Proof::None {
        return Decision::AskGroup;
    }
    if !case.observed.exists {
        return Decision::Delete(WhyDeleted::Missing);
    }
    let is_sound = case.files.defect().is_none();
    if is_sound || case.entry.was_taken_over || case.has_other_cluster_id() {
        return Decision::KeepWhole(WhyWhole::Promotion);
    }
    set_aside_or_delete(case.observed)
}

fn for_spare_copy(case: &Case<'_>, has_timeline_of_group: bool) -> Decision {
    let may_differ = case.has_other_cluster_id() || case.is_of_unknown_group();
    if case.is_wanted() || !has_timeline_of_group || may_differ {
        return Decision::Keep(WhyKept::Needed);
    }
    if case.proof == Proof::None {
        return Decision::AskGroup;
    }
    Decision::Delete(WhyDeleted::Spare)
}

fn for_gone_database(case: &Case<'_>, catalog: Timeline) -> Decision {
    if !matches!(case.entry.state(), State::Unspecified | State::Deleting) {
        return Decision::Keep(WhyKept::Needed);
    }
    let names_catalog = case.observed.records.names_catalog(catalog);
    if names_catalog && case.observed.role == StoredRole::Unreadable {
        return Decision::Keep(WhyKept::UnreadableRole);
    }
    if !case.observed.stands_by_under(catalog) {
        return Decision::Keep(WhyKept::NewerThanCatalog);
    }
    Decision::Delete(WhyDeleted::Dropped)
}

/// `None` if the group has shown that it has every write of these files.
fn unless_redundant(case: &Case<'_>) -> Option<Decision> {
    if case.has_other_cluster_id() && case.observed.has_order {
        return Some(Decision::Keep(WhyKept::AwaitsAdoption));
    }
    if case.proof == Proof::None {
        return Some(Decision::AskGroup);
    }
    if case.has_other_cluster_id() {
        return Some(Decision::KeepWhole(WhyWhole::Recovery));
    }
    None
}

/// Of successive copies that never served, only the first is set aside.
fn set_aside_or_delete(observed: &Observed) -> Decision {
    if observed.has_files_aside && !observed.records.has_served() {
        return Decision::Delete(WhyDeleted::FailedRefill);
    }
    Decision::SetAside
}

/// Whether the files may have served since the time at which the entry asked for their deletion.
/// That happens only if the catalog has gone back. A copy from an earlier release names no catalog,
/// and counts as one of the first timeline.
fn is_newer_than_catalog(case: &Case<'_>, catalog: Timeline) -> bool {
    let records = &case.observed.records;
    let is_of_other_catalog = if records.catalogs.is_empty() {
        catalog != FIRST_TIMELINE && records.has_served()
    } else {
        !records.names_catalog(catalog)
    };
    if is_of_other_catalog && !case.fail_points.is_set("copies.deleted_by_any_catalog") {
        return true;
    }
    if !records.has_served_after(case.entry.drops) {
        return false;
    }
    let listed = case.holder().map(|holder| holder.raft_id);
    let ids = case.observed.ids.as_ref();
    let is_later_copy = ids.is_some_and(|ids| Some(ids.raft_id) != listed);
    case.entry.state() == State::Deleting || is_later_copy
}

impl Case<'_> {
    fn holder(&self) -> Option<&Holder> {
        self.entry.holder(self.this)
    }

    fn is_listed(&self) -> bool {
        self.holder().is_some_and(|own| own.raft_id != 0)
    }

    fn is_wanted(&self) -> bool {
        self.holder()
            .is_some_and(|own| own.stage() == Stage::Wanted)
    }

    /// Whether the files have not joined the group since its promotion.
    fn is_superseded(&self) -> bool {
        self.entry.was_taken_over && !self.is_listed()
    }

    /// Whether the files have served, and neither their ids nor the catalog say in which group.
    fn is_of_unknown_group(&self) -> bool {
        let observed = self.observed;
        observed.records.has_served() && observed.ids.is_none() && !self.is_listed()
    }

    fn has_other_cluster_id(&self) -> bool {
        self.observed.has_other_cluster_id_than(self.entry)
    }
}

#[cfg(test)]
#[path = "decide_test.rs"]
mod tests;
