//! Starting on an existing directory: after an interrupted first start, an address change, a copy,
//! or the loss of its cluster.

mod disks;

use std::fs;
use std::path::Path;

use rustix::process::Signal;
use serde_json::{Value, json};

use crate::common::{
    DONE, FAILED, Node, Process, THREE, content, free_address, members, run, stderr, voters,
    wait_for,
};

/// Simulates a first start that was interrupted before its last step.
fn put_first_start_back(dir: &Path, node: &Node, name: &str, how: &Value) {
    let first_start =
        json!({ "name": name, "listen": node.address, "advertise": node.address, "how": how });
    fs::write(dir.join("first-start"), first_start.to_string()).unwrap();
}

/// Starts a node, asserts that it exits with code 1, and returns its log.
fn refused(dir: &Path, more: &[&str]) -> String {
    let mut process = Process::serve(dir, more, &dir.with_extension("refused.log"));
    let status = process.wait();
    let log = process.read_log();
    assert_eq!(status.code(), FAILED, "{log}");
    log
}

fn copy_dir(from: &Path, to: &Path) {
    fs::create_dir(to).unwrap();
    for entry in fs::read_dir(from).unwrap() {
        let entry = entry.unwrap();
        let target = to.join(entry.file_name());
        if entry.file_type().unwrap().is_dir() {
            copy_dir(&entry.path(), &target);
        } else if let Err(error) = fs::copy(entry.path(), target) {
            // A running node may have renamed a temporary file since the listing.
            assert_eq!(error.kind(), std::io::ErrorKind::NotFound, "{error}");
        }
    }
}

/// The node is the leader, so no other node can check its old address.
#[test]
#[ignore = "long"]
fn the_only_node_of_a_cluster_can_be_moved_and_others_join_it_there() {
    let temp = tempfile::tempdir().unwrap();
    let [one, two] = ["n1", "n2"].map(|name| temp.path().join(name));
    let mut node = Node::bootstrap(&one);
    node.put("before", "v");
    node.process.stop(Signal::TERM);
    // Occupy the old port to force a new one.
    let taken = std::net::TcpListener::bind(&node.address)
        .expect("the port of a node that has ended is free");
    let node = Node::start(&one, &["--listen", "127.0.0.1:0"]);
    let other = Node::join(&two, "n2", &node.address);
    let nodes = voters(&other.address, 2);
    assert!(
        nodes
            .iter()
            .any(|found| found["address"] == node.address.as_str()),
        "{nodes:?}"
    );
    other.put("after", "v");
    drop(taken);
}

#[test]
fn a_bootstrap_resumes_if_interrupted_after_creating_the_cluster() {
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path().join("n1");
    let mut node = Node::bootstrap(&dir);
    node.put("k", "v");
    node.process.stop(Signal::TERM);
    put_first_start_back(&dir, &node, "n1", &json!("bootstrap"));
    let mut again = Node::start(&dir, &[]);
    let got = run(&["get", "t", "k", "--endpoints", &again.address]);
    assert_eq!(
        (got.status.code(), got.stdout.as_slice()),
        (DONE, &b"v"[..]),
        "it is the same cluster"
    );
    assert!(!dir.join("first-start").exists());
    again.process.stop(Signal::TERM);
}

#[test]
#[ignore = "long"]
fn a_follower_moves_while_the_cluster_is_written_to() {
    let temp = tempfile::tempdir().unwrap();
    let dirs = ["n1", "n2", "n3"].map(|name| temp.path().join(name));
    let mut nodes = Node::cluster(temp.path(), THREE);
    let known = voters(&nodes[0].address, 3);
    let moving = known
        .iter()
        .position(|node| node["role"] == "follower")
        .expect("two nodes follow");
    let name = known[moving]["name"].clone();
    let staying = (moving + 1) % 3;
    nodes[moving].process.stop(Signal::TERM);
    nodes[staying].put("while it is away", "v");
    let old = nodes[moving].address.clone();
    // Node::start waits until it is ready.
    nodes[moving] = Node::start(&dirs[moving], &["--listen", &free_address()]);
    assert_ne!(nodes[moving].address, old);
    let after = voters(&nodes[staying].address, 3);
    let moved = after
        .iter()
        .find(|node| node["name"] == name)
        .expect("it is still a member");
    assert_eq!(moved["address"], nodes[moving].address.as_str());

    // The follower moves again while its peers are down, and is killed before they return.
    for node in &mut nodes {
        node.process.stop(Signal::USR1);
    }
    let mut alone = Node::spawn(&dirs[moving], &["--listen", "127.0.0.1:0"]);
    assert_ne!(alone.address, nodes[moving].address);
    assert_eq!(alone.process.end(Signal::KILL).code(), None);
    let mut again: Vec<Node> = dirs.iter().map(|dir| Node::spawn(dir, &[])).collect();
    again.iter_mut().for_each(Node::ready);
    assert_eq!(again[moving].address, alone.address);
    let after = voters(&again[staying].address, 3);
    let moved = after
        .iter()
        .find(|node| node["name"] == name)
        .expect("it is still a member");
    assert_eq!(moved["address"], alone.address.as_str());
}

fn end_all(nodes: &mut [Node]) {
    for node in nodes {
        node.process.stop(Signal::USR1);
    }
}

/// The members' addresses, ordered by name.
fn addresses(nodes: &[Value]) -> Vec<&str> {
    nodes
        .iter()
        .map(|node| node["address"].as_str().expect("an address"))
        .collect()
}

/// All nodes get new addresses, another cluster reuses an old address, and then two nodes swap
/// addresses.
#[test]
#[ignore = "long"]
fn nodes_reconnect_to_their_own_cluster_after_all_addresses_change() {
    let temp = tempfile::tempdir().unwrap();
    let dirs = ["n1", "n2", "n3"].map(|name| temp.path().join(name));
    let mut nodes = Vec::from(Node::cluster(temp.path(), THREE));
    nodes[0].put("before", "v");
    end_all(&mut nodes);
    let old = nodes[0].address.clone();
    let stranger = Node::start(
        &temp.path().join("x"),
        &["--name", "n1", "--listen", &old, "--bootstrap"],
    );

    let start = |dir: &Path, more: &[&str]| {
        Node::spawn(dir, &[&["--listen", &free_address()], more].concat())
    };
    // The first node gets no `--join`. It learns the new addresses when its peers connect.
    let first = start(&dirs[0], &[]);
    let join = format!("{old},{}", first.address);
    nodes = vec![
        first,
        start(&dirs[1], &["--join", &join]),
        start(&dirs[2], &["--join", &join]),
    ];
    nodes.iter_mut().for_each(Node::ready);
    let is_known = |nodes: &[Node]| {
        wait_for("the membership has all new addresses", || {
            let known = members(&nodes[1].address)?;
            let all: Vec<&str> = nodes.iter().map(|node| node.address.as_str()).collect();
            (addresses(&known) == all && known.iter().all(|node| node["unreachable"] == false))
                .then_some(())
        });
    };
    is_known(&nodes);
    let got = run(&["get", "t", "before", "--endpoints", &nodes[2].address]);
    assert_eq!(
        (got.status.code(), got.stdout.as_slice()),
        (DONE, &b"v"[..]),
        "{}",
        stderr(&got)
    );
    let theirs = members(&stranger.address).expect("the process runs");
    assert!(
        theirs.len() == 1 && theirs[0]["term"] == 1 && theirs[0]["applied_txn"] == 0,
        "{theirs:?}"
    );

    end_all(&mut nodes);
    let [one, two] = [0, 1].map(|node: usize| nodes[node].address.clone());
    let places = [&two, &one, &nodes[2].address.clone()];
    nodes = dirs
        .iter()
        .zip(places)
        .map(|(dir, at)| Node::spawn(dir, &["--listen", at]))
        .collect();
    nodes.iter_mut().for_each(Node::ready);
    is_known(&nodes);
    nodes[0].put("after", "v");
}

/// The node can no longer read its record of votes and acknowledgements.
#[test]
#[ignore = "long"]
fn a_damaged_member_is_reseeded_only_if_a_quorum_remains() {
    let temp = tempfile::tempdir().unwrap();
    let dirs = ["n1", "n2", "n3"].map(|name| temp.path().join(name));
    let mut nodes = Node::cluster(temp.path(), THREE);
    nodes[0].put("k", "v");
    let follower = 1 + wait_for("a node follows", || {
        nodes[1..].iter().position(|node| {
            let known = members(&node.address).expect("the process runs");
            known.iter().any(|other| {
                other["address"] == node.address.as_str() && other["role"] == "follower"
            })
        })
    });
    let before = members(&nodes[0].address).expect("the process runs")[follower]["raft_id"].clone();
    wait_for("the file `cluster` is there", || {
        dirs[follower].join("cluster").exists().then_some(())
    });
    let damage = |dir: &Path| fs::write(dir.join("node.meta"), vec![7; 32 << 10]).unwrap();
    nodes[follower].process.stop(Signal::TERM);
    fs::remove_dir_all(dirs[follower].join("g1")).unwrap();
    // A routine restart that still has the `--join` flag of the first start.
    nodes[follower] = Node::start(&dirs[follower], &["--join", &nodes[0].address]);
    let after = voters(&nodes[0].address, 3);
    assert_ne!(
        after[follower]["raft_id"], before,
        "a reseeded node needs a new raft id"
    );
    assert!(
        dirs[follower].join("damaged-1").join("node.meta").exists(),
        "nothing is removed"
    );
    let got = run(&[
        "get",
        "t",
        "k",
        "--local",
        "--endpoints",
        &nodes[follower].address,
    ]);
    assert_eq!(got.stdout, b"v", "{}", stderr(&got));

    // With two of three nodes damaged, no quorum remains.
    for dir in &dirs[1..] {
        wait_for("the file `cluster` is there", || {
            dir.join("cluster").exists().then_some(())
        });
    }
    end_all(&mut nodes);
    let last = Node::spawn(&dirs[0], &[]);
    for dir in &dirs[1..] {
        damage(dir);
        let before = content(dir);
        let log = refused(dir, &["--join-wait-s", "0"]);
        assert!(
            log.contains("nothing was changed") && log.contains("quorum"),
            "{log}"
        );
        assert!(content(dir) == before, "{} was changed", dir.display());
    }
    drop(last);
}

#[test]
#[ignore = "long"]
fn a_copied_directory_does_not_run_as_its_original() {
    let temp = tempfile::tempdir().unwrap();
    let [other, copy, renamed] = ["n2", "copy", "renamed"].map(|name| temp.path().join(name));
    let [n1, mut n2] = Node::cluster(temp.path(), ["n1", "n2"]);
    let before = voters(&n1.address, 2);
    copy_dir(&other, &copy);
    let log = refused(&copy, &["--listen", "127.0.0.1:0"]);
    assert!(
        log.contains("copied or restored") && log.contains("--join"),
        "{log}"
    );
    // `--directory-was-moved` is rejected while the original node responds.
    let log = refused(
        &copy,
        &["--listen", &free_address(), "--directory-was-moved"],
    );
    assert!(
        log.contains(&n2.address) && log.contains("same raft id"),
        "{log}"
    );
    let after = voters(&n1.address, 2);
    for node in 0..2 {
        for field in ["name", "raft_id", "address", "term"] {
            assert_eq!(before[node][field], after[node][field], "{field}");
        }
    }

    // A renamed directory is not treated as a copy.
    n2.process.stop(Signal::TERM);
    fs::rename(&other, &renamed).unwrap();
    let mut n2 = Node::start(&renamed, &[]);
    n2.process.stop(Signal::TERM);
    // A deliberate move to another disk.
    let elsewhere = temp.path().join("elsewhere");
    copy_dir(&renamed, &elsewhere);
    fs::remove_dir_all(&renamed).unwrap();
    refused(&elsewhere, &[]);
    let moved = [("CALAMUS_DIRECTORY_WAS_MOVED", "true".to_owned())];
    Node::spawn_with(&elsewhere, &[], &moved)
        .when_ready()
        .process
        .stop(Signal::TERM);
    // The confirmation is needed only once.
    Node::start(&elsewhere, &[]);
}

#[test]
fn a_half_joined_node_is_rejected_by_a_new_cluster_at_its_join_address() {
    let temp = tempfile::tempdir().unwrap();
    let [dir, half, early] = ["host", "half", "early"].map(|name| temp.path().join(name));
    let [mut host, second, third] = Node::cluster(temp.path(), ["host", "half", "early"]);
    for (dir, name, mut node) in [(&half, "half", second), (&early, "early", third)] {
        node.process.stop(Signal::TERM);
        put_first_start_back(dir, &node, name, &json!({ "join": host.address }));
    }
    host.process.end(Signal::KILL);
    fs::remove_dir_all(&dir).unwrap();
    // This node starts before the new host, and then asks to join it.
    let mut early = Node::spawn(&early, &[]);
    let host = Node::start(
        &dir,
        &["--name", "host", "--listen", &host.address, "--bootstrap"],
    );
    let log = refused(&half, &[]);
    assert!(
        log.contains("another cluster") && log.contains(&host.address),
        "{log}"
    );
    assert_eq!(early.process.wait().code(), FAILED);
    assert!(
        early.process.read_log().contains("does not take this node"),
        "{}",
        early.process.read_log()
    );
    assert_eq!(
        members(&host.address)
            .expect("the new cluster answers")
            .len(),
        1
    );
}
