//! What a change of role decides: the era, the raft id, the nodes to fence and the fork to save for.

use std::collections::BTreeSet;

use calamus_disk::{CrashChoice, SimDisk};
use calamus_engine::replica::{Engine, RaftId};
use calamus_engine::txn::format;
use calamus_proto::{RAFT_ID_LINEAGE, TERMS_PER_ERA};
use calamus_replication::layer::PublicTrees;

use super::{Change, Memory, Role};
use crate::disk_work::READ_BYTES;
use crate::history::{self, Fork};
use crate::registry::{self, Records};
use crate::rig_test::{IDS, Site, directory_on, keys, options};

const PROMOTE: Change = Change::Promote {
    ordered_at_micros: 1,
    promotion: None,
};

/// A raft id of the lineage with this number.
fn id(lineage: u64) -> u64 {
    (lineage << 32) + 1
}

/// The replica "a" of a cluster with the voter "b" and the learner "c".
fn site_with_members() -> Site {
    let site = Site::new(1);
    site.engine.set_raft_id(RaftId(id(1))).unwrap();
    site.set_members(&[
        (id(1), "a", "a:1"),
        (id(2), "b", "b:1"),
        (id(3), "c", "c:1"),
    ]);
    site
}

#[test]
fn a_promotion_must_fence_each_other_node_once_even_if_it_shares_a_name() {
    let site = site_with_members();
    let standbys = [("a", id(4)), ("b", id(2) + 1), ("c", id(5)), ("d", id(6))];
    for (name, raft_id) in standbys {
        let address = format!("{name}:2");
        site.list(&registry::new_standby(
            &site.engine,
            name,
            &address,
            raft_id,
        ));
    }
    let site = site.promote(1);

    let records = Records::read(&site.engine).unwrap();
    assert!(records.nodes.values().all(|node| node.must_be_fenced));
    let nodes = records.nodes.values();
    let listed: Vec<_> = nodes.map(|node| (&*node.address, node.raft_id)).collect();
    let expected = [
        ("a:2", id(4)),
        ("b:1", id(2)),
        ("c:1", id(3)),
        ("d:2", id(6)),
        ("c:2", id(5)),
    ];
    assert_eq!(listed, expected);

    let site = site.promote(2);
    assert_eq!(Records::read(&site.engine).unwrap().nodes, records.nodes);
}

#[test]
fn a_promoted_member_also_fences_the_nodes_in_the_undecided_end_of_its_log() {
    let source = site_with_members();
    source.list(&registry::new_standby(&source.engine, "d", "d:1", id(4)));
    let site = Site::applying(&source, 1);
    site.engine.set_raft_id(RaftId(id(1) + 1)).unwrap();
    let site = site.vote(1).promote(1);
    let mut duties = registry::standbys(&site.engine).unwrap();
    duties.retain(|node| node.must_be_fenced);
    let names: Vec<_> = duties.iter().map(|node| &node.name).collect();
    assert_eq!(names, ["b", "c", "d"]);
}

#[test]
fn a_promotion_orphans_the_named_databases_only_from_version_5_on() {
    for has_version in [false, true] {
        let site = Site::new(1);
        if has_version {
            site.write(format::NEWEST_MARKER);
        }
        let before = site.engine.applied().txn_id.0;
        let site = site.promote(1);
        let version = registry::promoted_version(&site.engine.read()).unwrap();
        assert_eq!(version > before, has_version);
    }
}

#[test]
fn a_promotion_begins_an_era_after_all_that_the_node_has_heard_of() {
    let told = Site::new(1);
    let mut memory = told.memory();
    memory.fork.era = 1;
    memory.fork.last_era = 3;
    told.directory.set_role(&Role::Replica(memory)).unwrap();
    let cases = [
        (Site::new(1), 1),
        (Site::new(1).vote(TERMS_PER_ERA - 1), 1),
        (Site::new(1).vote(2 * TERMS_PER_ERA), 3),
        (Site::applying(&Site::promoted(1), 1), 2),
        (told, 4),
    ];
    for (site, era) in cases {
        let forks = history::forks(&site.promote(77).engine).unwrap();
        let last = forks.last().unwrap();
        assert_eq!((last.era, last.ordered_at_micros), (era, 77));
    }
}

#[test]
fn a_promotion_keeps_an_end_of_the_log_that_takes_several_reads() {
    let source = Site::new(0);
    for key in keys(0..10) {
        source.put("t", &key, &vec![b'v'; READ_BYTES / 4]);
    }
    let site = Site::applying(&source, 1).vote(1).promote(1);
    assert!(site.engine.read().get("t", b"key 9").unwrap().is_some());
    let fork = history::forks(&site.engine).unwrap()[0];
    assert_eq!((fork.shared_entries, fork.kept_entries), (1, 10));
}

#[test]
fn each_change_gives_the_node_a_new_raft_id_of_its_lineage() {
    let stand_by = Change::StandBy {
        sources: vec!["b:1".to_owned()],
        fork: None,
        is_planned: true,
    };
    let site = Site::new(1);
    site.engine.set_raft_id(RaftId(id(7))).unwrap();
    let mut used = BTreeSet::from([id(7)]);
    for change in [Change::Join, PROMOTE, stand_by] {
        site.change(change);
        let restarted = site.after_power_cut();
        assert_eq!(restarted.directory.next_role().unwrap(), None);
        let raft_id = restarted.engine.identity().raft_id.0;
        assert_eq!(raft_id & RAFT_ID_LINEAGE, id(7) & RAFT_ID_LINEAGE);
        assert!(used.insert(raft_id));
    }
    let expected = Memory {
        cluster_id: IDS.cluster.to_string(),
        roots: vec!["b:1".to_owned()],
        is_standby: true,
        was_current: true,
        ..Memory::default()
    };
    assert_eq!(site.after_power_cut().memory(), expected);
}

#[test]
fn the_recorded_promotion_of_a_copy_keeps_all_that_it_has_applied_and_fences_no_node() {
    let source = site_with_members();
    let public = PublicTrees::default();
    for operations in 0.. {
        let site = Site::behind(&source, 1);
        site.follow_lazily(&source);
        site.disk.crash_after(operations);
        let changed = site.directory.change_copy(PROMOTE, &site.engine, &public);

        let site = site.after_power_cut();
        let recorded = site.directory.next_role().unwrap();
        if let Some(change) = recorded {
            let resumed = site.directory.change_copy(change, &site.engine, &public);
            resumed.unwrap();
            let fork = history::forks(&site.engine).unwrap()[0];
            assert_eq!(fork.shared_entries, 2, "after {operations} operations");
            assert_eq!(registry::standbys(&site.engine).unwrap(), []);
        } else if site.directory.role().unwrap() == Some(Role::Member) {
            assert_eq!(site.stored_entries(), 4);
        } else {
            assert!(changed.is_err());
            assert!(site.stored_entries() <= 2, "the change is forgotten");
        }
        if changed.is_ok() {
            return;
        }
    }
}

#[test]
fn a_former_member_saves_for_the_first_promotion_that_it_has_missed() {
    let first = Site::promoted(2);
    let second = Site::behind(&first, 4).promote(2);
    let rival = Site::promoted(2);
    let forks = history::forks(&second.engine).unwrap();
    let stand_by = |fork: Option<usize>| {
        Some(Change::StandBy {
            sources: Vec::new(),
            fork: fork.map(|number| Fork::from(forks[number])),
            is_planned: fork.is_none(),
        })
    };
    let cases = [
        (Site::new(3), stand_by(Some(0))),
        (Site::behind(&first, 4), stand_by(Some(1))),
        (Site::applying(&first, 2), stand_by(Some(1))),
        (Site::behind(&second, 6), stand_by(None)),
        (Site::applying(&second, 2), stand_by(None)),
        (Site::applying(&rival, 2), None),
        (Site::behind(&rival, 4), None),
        (rival.promote(2), None),
    ];
    let timeline = second.engine.timeline().0;
    for (number, (site, expected)) in cases.into_iter().enumerate() {
        let change = Change::stand_by_under(&site.engine, &forks, timeline);
        assert_eq!(change, expected, "case {number}");
    }
}

#[test]
fn no_power_cut_leaves_the_database_of_a_new_replica_without_its_role() {
    for operations in 0.. {
        let disk = SimDisk::new(1);
        disk.crash_after(operations);
        let names = ["a", "a:1", "a:1"];
        let created = directory_on(&disk).create_replica(IDS, names, Memory::default(), options());
        for choice in [CrashChoice::LoseAll, CrashChoice::KeepAll] {
            let directory = directory_on(&disk.crash(choice));
            if Engine::exists(&*directory.disk, &directory.path).unwrap() {
                let role = directory.role().unwrap();
                assert!(matches!(role, Some(Role::Replica(_))), "{role:?}");
            }
        }
        if created.is_ok() {
            return;
        }
    }
}
