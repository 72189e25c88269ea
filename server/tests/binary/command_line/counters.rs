//! `incr` and `--as int`.

use std::sync::mpsc;

use rustix::process::Signal;

use super::{Bed, checked, feed};
use crate::common::{LIMIT, Node, THREE, calamus, run_ok, voters, wait_for};

#[test]
fn a_counter_is_a_number_only_on_request() {
    let bed = Bed::new();
    assert_eq!(bed.works("incr t n"), "1\n");
    assert_eq!(bed.works("incr t n -3"), "-2\n");
    assert_eq!(bed.json("incr t n 9 --session file")["value"], 7);
    assert_eq!(bed.exits(0, "get t n").as_bytes(), 7_i64.to_le_bytes());
    assert_eq!(bed.works("get t n --as int"), "7\n");
    assert_eq!(bed.json("get t n --as int")["value_int"], 7);
    assert_eq!(bed.json("scan t --as int")["value_int"], 7);
    assert_eq!(bed.json("get t n").get("value_int"), None);

    bed.works("put t a 12");
    assert!(bed.exits(1, "incr t a").contains("--as int"));
    assert!(bed.exits(1, "get t a --as int").contains("has 2"));
    assert_eq!(checked(1, &bed.run("scan t --as int")), "n\t7\n");
    bed.exits(2, "put t n 1.5 --as int");
    bed.works(&format!("put t n {} --as int", i64::MIN));
    assert_eq!(bed.json("incr t n -1")["error"], "overflow");
}

#[test]
#[ignore = "long"]
fn incr_counts_exactly_through_a_failover() {
    const WORKERS: usize = 8;
    const ROUNDS: usize = 3;
    const LINES: usize = 10;
    let temp = tempfile::tempdir().unwrap();
    let mut all = Node::cluster(temp.path(), THREE);
    let leader = wait_for("a leader", || {
        let members = voters(&all[0].address, 3);
        members.into_iter().find(|one| one["role"] == "leader")
    });
    let mut nodes = Vec::from(all.each_mut());
    let addresses: Vec<_> = nodes.iter().map(|node| node.address.as_str()).collect();
    let endpoints = format!("--endpoints={}", addresses.join(","));
    nodes.retain(|node| leader["address"] == node.address);

    let (sender, answers) = mpsc::channel();
    let work = || {
        for _ in 0..ROUNDS {
            // A shell spends its time in calls, so the kill hits some of them.
            let shell = calamus(&["shell", "--timeout=60", &endpoints]);
            let output = feed(shell, "incr t n\n".repeat(LINES));
            sender.send(checked(0, &output)).unwrap();
        }
    };
    let mut printed = String::new();
    std::thread::scope(|scope| {
        for _ in 0..WORKERS {
            scope.spawn(work);
        }
        printed = answers.recv_timeout(LIMIT).unwrap();
        nodes[0].process.end(Signal::KILL);
    });

    printed.extend(answers.try_iter());
    printed += &run_ok(&["incr", "t", "n", &endpoints]);
    let mut sums: Vec<usize> = printed.lines().map(|sum| sum.parse().unwrap()).collect();
    sums.sort_unstable();
    assert_eq!(sums, Vec::from_iter(1..=WORKERS * ROUNDS * LINES + 1));
}
