//! Begins and ends the repair of a dropped database that has lost a copy.
//!
//! Only a group that runs can change its members. So a repair lets the group run, while the entry
//! stays dropped. The planner and the holders then replace copies as they do for any database. A
//! dropped database also runs in this way while a rewind takes its last backup.
//!
//! # Why no client gets in
//!
//! | the node's catalog says | a client's call |
//! | --- | --- |
//! | that it is under repair | finds no database: the entry has no name and no route, and its id admits only Raft, the status and a backup |
//! | that it is dropped | finds no database |
//! | that it is ready, because the node has missed the drop | finds no quorum |
//!
//! The last row holds because a repair begins a new incarnation. A copy that has missed the drop runs
//! in the old one, and so exchanges no vote and no entry with the others. The drop has shown that such
//! copies are no quorum by themselves.
//!
//! A repair belongs to one drop, so the next drop stops the group as usual. An older release omits the
//! mark when it writes the entry. That only pauses the repair, and the planner begins it again.

use std::collections::BTreeMap;

use calamus_host::catalog::{Catalog, Change, Entry, EntryRules, Holder, Stage, has_majority};
use calamus_host::health::{has, has_older_node, kind};
use calamus_proto::v1::{DatabaseHealth, HealthFinding, HealthResponse, Member};

use crate::nodes::Nodes;
use crate::planner::{evacuate, grow};
use crate::rewinds;

/// The next repair to begin or to end.
pub fn next_change(catalog: &Catalog, nodes: &Nodes, found: &HealthResponse) -> Change {
    // Without a membership, every holder would look like a former member.
    if nodes.0.is_empty() {
        return Change::Nothing;
    }
    // An older node would not run its copy, so the repair might never end.
    let all_take_part = !has_older_node(found);
    let by_id: BTreeMap<_, _> = found.databases.iter().map(|one| (&one.id, one)).collect();
    let for_rewinds = rewinds::sources(catalog);
    for entry in catalog.entries().filter(|entry| entry.is_kept()) {
        let health = by_id.get(&entry.id);
        let has_trouble = health.is_some_and(|health| calls_for_repair(entry, health));
        let is_rewound_to = for_rewinds.contains(&entry.backup_folder());
        let is_needed = all_take_part && (has_trouble || is_rewound_to || has_work(entry, nodes));
        let can_work = has_majority(entry, |node| nodes.is_live(node));
        if entry.is_under_repair() && !is_needed {
            let mut ended = Entry::clone(entry);
            ended.repaired_drop = 0;
            return Change::Put(Box::new(ended));
        }
        if !entry.is_under_repair() && is_needed && can_work {
            let mut begun = Entry::clone(entry);
            begun.repaired_drop = entry.drops;
            begun.incarnation += 1;
            return Change::Put(Box::new(begun));
        }
    }
    Change::Nothing
}

/// Whether a dropped database has a repair that runs, or is about to begin.
pub fn is_pending(entry: &Entry, health: &DatabaseHealth, members: &[Member]) -> bool {
    if !entry.is_kept() || has(health, kind::NO_QUORUM) {
        return false;
    }
    let is_member = |node: &str| members.iter().any(|member| member.name == node);
    entry.is_under_repair()
        || calls_for_repair(entry, health)
        || has(health, kind::TOO_FEW_COPIES)
        || entry.wanted().any(|holder| !is_member(&holder.node))
}

/// A repair begins for a copy that does not work on a node that does, if a quorum can replace it.
/// It continues while any such copy is broken or in doubt, because only an opening tells more.
fn calls_for_repair(entry: &Entry, health: &DatabaseHealth) -> bool {
    if !entry.is_under_repair() {
        return has(health, kind::COPY) && !has(health, kind::NO_QUORUM);
    }
    let is_about_copy =
        |finding: &HealthFinding| finding.kind == kind::UNCHECKED && !finding.node.is_empty();
    has(health, kind::COPY) || health.findings.iter().any(is_about_copy)
}

/// Whether a copy is missing and can be replaced, or a change of copies is unfinished.
fn has_work(entry: &Entry, nodes: &Nodes) -> bool {
    let has_lost_node = entry.wanted().any(|holder| !nodes.is_member(&holder.node));
    let must_leave = |holder: &Holder| {
        let can_leave = nodes.is_live(&holder.node) || !nodes.is_member(&holder.node);
        holder.stage() == Stage::Removed && can_leave
    };
    !entry.is_settled
        || (has_lost_node && evacuate(entry, nodes).is_some())
        || grow(entry, nodes).is_some()
        || entry.holders.iter().any(must_leave)
}

#[cfg(test)]
mod tests {
    use calamus_host::catalog::State;

    use super::*;

    fn dropped() -> Entry {
        let holder = |node: &str| Holder {
            node: node.to_owned(),
            raft_id: 1,
            ..Holder::default()
        };
        Entry {
            id: "id".to_owned(),
            state: State::Dropped.into(),
            holders: ["n1", "n2", "n3"].map(holder).into(),
            wanted_copies: 3,
            is_settled: true,
            drops: 1,
            delete_at_micros: 1,
            ..Entry::default()
        }
    }

    /// The health of the database, with a finding of each kind about `n1`.
    fn health_with(kinds: &[&str]) -> HealthResponse {
        let mut health = DatabaseHealth::default();
        health.id = "id".to_owned();
        for kind in kinds {
            let mut finding = HealthFinding::default();
            finding.kind = (*kind).to_owned();
            finding.node = "n1".to_owned();
            health.findings.push(finding);
        }
        let mut found = HealthResponse::default();
        found.databases.push(health);
        found
    }

    fn voters(names: &[&str]) -> Vec<Member> {
        let member = |name: &&str| Member {
            name: (*name).to_owned(),
            voter: true,
            ..Member::default()
        };
        names.iter().map(member).collect()
    }

    /// The changed entry, in a cluster of these members. The one called `n3` is down.
    fn changed(entry: &Entry, members: &[&str], findings: &[&str]) -> Option<Entry> {
        let members = voters(members);
        let catalog = Catalog::from_iter([entry.clone()]);
        let is_live = |node: &str| node != "n3" && members.iter().any(|one| one.name == node);
        let nodes = Nodes::new(&catalog, &members, is_live, 0);
        match next_change(&catalog, &nodes, &health_with(findings)) {
            Change::Put(entry) => Some(*entry),
            _ => None,
        }
    }

    #[test]
    fn a_repair_needs_a_lost_copy_and_a_majority_and_has_its_own_incarnation() {
        let all = ["n1", "n2", "n3", "n4"];
        assert_eq!(changed(&dropped(), &all, &[]), None, "n3 is only down");
        assert_eq!(changed(&dropped(), &["n1", "n3", "n4"], &[]), None);
        for (members, findings) in [(&["n1", "n2", "n4"][..], &[][..]), (&all, &[kind::COPY])] {
            let begun = changed(&dropped(), members, findings).unwrap();
            assert!(begun.is_under_repair() && begun.claims().is_empty());
            assert_eq!(begun.incarnation, 1);
            assert_eq!(changed(&begun, members, findings), None);
            assert!(!changed(&begun, &all, &[]).unwrap().has_live_group());
        }
    }

    #[test]
    fn a_repair_outlasts_copies_that_fail_to_open_for_a_while() {
        let all = ["n1", "n2", "n3"];
        let begun = changed(&dropped(), &all, &[kind::COPY]).unwrap();
        for findings in [&[kind::COPY, kind::NO_QUORUM][..], &[kind::UNCHECKED]] {
            assert_eq!(changed(&dropped(), &all, findings), None);
            assert_eq!(changed(&begun, &all, findings), None);
        }
    }

    #[test]
    fn a_repair_is_pending_from_the_loss_of_a_node_unless_it_has_no_quorum() {
        let is_pending_with = |names: &[&str], kinds: &[&str]| {
            let health = &health_with(kinds).databases[0];
            is_pending(&dropped(), health, &voters(names))
        };
        assert!(!is_pending_with(&["n1", "n2", "n3"], &[kind::NODE]));
        assert!(is_pending_with(&["n1", "n2", "n4"], &[kind::NODE]));
        assert!(!is_pending_with(&["n1", "n4"], &[kind::NO_QUORUM]));
    }

    #[test]
    fn no_repair_runs_beside_an_older_node() {
        let members = ["n1", "n2", "n4"];
        let mixed = [kind::COPY, kind::OLDER_RELEASE];
        assert_eq!(changed(&dropped(), &members, &mixed), None);
        let begun = changed(&dropped(), &members, &[]).unwrap();
        assert!(!changed(&begun, &members, &mixed).unwrap().has_live_group());
    }

    #[test]
    fn each_repair_belongs_to_the_latest_drop_and_has_a_higher_incarnation() {
        let all = ["n1", "n2", "n3"];
        let mut entry = Entry {
            drops: 3,
            repaired_drop: 1,
            incarnation: 5,
            ..dropped()
        };
        for incarnation in [6, 7] {
            let begun = changed(&entry, &all, &[kind::COPY]).unwrap();
            assert_eq!((begun.repaired_drop, begun.incarnation), (3, incarnation));
            entry = changed(&begun, &all, &[]).unwrap();
            assert_eq!((entry.repaired_drop, entry.incarnation), (0, incarnation));
        }
    }

    #[test]
    fn no_repair_begins_before_the_drop_is_complete_or_if_the_database_cannot_return() {
        let spoilers: [fn(&mut Entry); 5] = [
            |entry| entry.set_state(State::Ready),
            |entry| entry.set_state(State::Dropping),
            |entry| entry.set_state(State::Deleting),
            |entry| entry.delete_at_micros = calamus_host::catalog::AT_ONCE,
            |entry| _ = entry.takeover.get_or_insert_default(),
        ];
        for spoil in spoilers {
            let mut entry = dropped();
            spoil(&mut entry);
            assert_eq!(changed(&entry, &["n1", "n2", "n4"], &[kind::COPY]), None);
        }
    }

    #[test]
    fn a_repair_lasts_until_the_change_of_its_copies_is_finished() {
        let all = ["n1", "n2", "n3"];
        let unfinished: [fn(&mut Entry); 2] = [
            |entry| entry.is_settled = false,
            |entry| entry.holders[0].set_stage(Stage::Removed),
        ];
        for change in unfinished {
            let mut entry = changed(&dropped(), &all, &[kind::COPY]).unwrap();
            change(&mut entry);
            assert_eq!(changed(&entry, &all, &[]), None);
        }
    }
}
