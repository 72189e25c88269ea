//! The settings and the holders that a request leaves in an entry.

use calamus_proto::v1::CreateDatabaseRequest;

use super::*;
use crate::test_cluster::{TestCluster, names};

fn with_settings(request: &mut CreateDatabaseRequest) {
    let quota = request.quota.get_or_insert_default();
    quota.max_bytes = 5;
    quota.max_writes_per_second = 6;
    request.etcd.get_or_insert_default().ports = vec![7];
}

#[test]
fn a_request_changes_only_the_setting_that_it_names() {
    type Case = (fn(&mut ConfigureDatabaseRequest), fn(&mut Entry));
    let cases: [Case; 5] = [
        (|_| (), |_| ()),
        (
            |request| request.max_bytes = Some(0),
            |entry| entry.quota.as_mut().unwrap().max_bytes = 0,
        ),
        (
            |request| request.max_writes_per_second = Some(1),
            |entry| entry.quota.as_mut().unwrap().max_writes_per_second = 1,
        ),
        (
            |request| request.etcd.get_or_insert_default().server_names = names("X"),
            |entry| {
                let routes = entry.etcd.as_mut().unwrap();
                routes.ports.clear();
                routes.server_names = names("x");
            },
        ),
        (
            |request| request.suspended = Some(false),
            |entry| entry.is_suspended = false,
        ),
    ];
    let mut cluster = TestCluster::of("abc");
    let id = cluster.create(with_settings).unwrap();
    cluster.settle();
    cluster.entry(&id).is_suspended = true;
    for (ask, effect) in cases {
        let mut request = ConfigureDatabaseRequest::default();
        request.database.clone_from(&id);
        ask(&mut request);
        let mut expected = cluster.entry(&id).clone();
        effect(&mut expected);
        assert_eq!(configure(&cluster.catalog(), &request).unwrap(), expected);
    }
}

#[test]
fn a_creation_needs_a_majority_of_its_copies_on_voters_that_answer() {
    const NODES: &str = "abcdefg";
    for (copies, needed) in [
        (0, 2),
        (1, 1),
        (2, 2),
        (3, 2),
        (4, 3),
        (5, 3),
        (6, 4),
        (7, 4),
    ] {
        for answering in 0..=NODES.len() {
            let mut cluster = TestCluster::of(NODES);
            cluster.down = &NODES[answering..];
            let created = cluster.create(|request| request.copies = copies);
            assert_eq!(
                created.is_ok(),
                answering >= needed,
                "{copies}, {answering}"
            );
        }
    }
}

/// A drop counts the quorum of a settled entry by its wanted holders.
#[test]
fn an_entry_is_settled_only_while_its_holders_stay_the_same() {
    let mut cluster = TestCluster::of("abcd");
    let id = cluster.add("");
    let nodes = cluster.nodes();
    for chosen in ["a", "ab", "abc", "abd", "abcd", "d"] {
        let mut request = MoveDatabaseRequest::default();
        request.database.clone_from(&id);
        request.nodes = names(chosen);
        let moved = move_database(&cluster.catalog(), &nodes, &request, 9).unwrap();
        assert_eq!(moved.is_settled, chosen == "abc", "{chosen}");
        assert_eq!(moved.wanted_copies as usize, chosen.len());
        for node in names("abc") {
            assert_ne!(moved.holder(&node).unwrap().stage(), Stage::Removed);
        }
    }
    for copies in 1..=4 {
        let mut entry = cluster.entry(&id).clone();
        set_copies(&mut entry, copies, &nodes, 9).unwrap();
        assert_eq!(entry.is_settled, copies == 3, "{copies}");
        assert_eq!(entry.wanted().count(), copies as usize);
        assert!(entry.holders.len() >= 3);
    }
}

#[test]
fn fewer_copies_keep_the_one_that_has_files_on_a_node_that_stays() {
    for (empty, draining, kept) in [(0, "b", "c"), (1, "c", "a"), (2, "a", "b")] {
        let mut cluster = TestCluster::of("abc");
        let id = cluster.add("");
        cluster.entry(&id).holders[empty].raft_id = 0;
        cluster.draining = draining;
        let nodes = cluster.nodes();
        set_copies(cluster.entry(&id), 1, &nodes, 0).unwrap();
        assert_eq!(cluster.wanted(&id), kept);
    }
}

#[test]
fn only_a_database_that_was_ready_has_a_folder_of_backups() {
    let mut cluster = TestCluster::of("a");
    let id = cluster.create(|_| ()).unwrap();
    assert_eq!(folder_of(&cluster.catalog(), "db0").unwrap(), "db0");
    folder_of(&cluster.catalog(), &id).unwrap_err();
    cluster.entry(&id).set_state(State::Dropped);
    cluster.entry(&id).drops = 1;
    let folder = folder_of(&cluster.catalog(), "db0").unwrap();
    assert_eq!(folder, format!("db0.{id}"));
}
