//! The log, the names and the pages of a member, as scripts read them.

use std::path::Path;

use rustix::process::Signal;
use serde_json::Value;

use super::{Bed, Identity, READY, initial_cluster, members_when, ready};
use crate::common::{text, wait_for};
use crate::operate::get;

/// Asserts that each line has etcd's keys.
fn entries(log: &str) -> Vec<Value> {
    let mut entries = Vec::new();
    for line in log.lines() {
        let entry: Value = serde_json::from_str(line).expect(line);
        for key in ["level", "ts", "caller", "msg"] {
            assert!(entry[key].is_string(), "{line}");
        }
        entries.push(entry);
    }
    entries
}

fn read(path: &Path) -> String {
    std::fs::read_to_string(path).unwrap_or_default()
}

#[tokio::test]
async fn a_member_logs_json_to_each_output_and_serves_once_it_says_so() {
    let bed = Bed::new();
    let identity = Identity::new("a");
    let file = bed.path("logs/etcd.log");
    let outputs = format!("--log-outputs=stdout,{}", text(&file));
    let mut process = bed.spawn(&identity, &[&outputs, "--enable-log-rotation"]);
    process.line(READY, |line| {
        (entries(line)[0]["msg"] == READY).then_some(())
    });

    let members = members_when(identity.channel(), |_| true).await;
    assert_eq!(
        members[0].client_ur_ls,
        [format!("http://{}", identity.client)]
    );
    identity.put("k").await;
    let (_, metrics) = get(&identity.client, "/metrics");
    assert!(metrics.contains("\netcd_mvcc_put_total 1\n"));
    let vars: Value = serde_json::from_str(&get(&identity.client, "/debug/vars").1).unwrap();
    assert_eq!(vars["raft.status"]["id"], format!("{:x}", members[0].id));
    assert!(
        get(&identity.client, "/debug/pprof/heap")
            .1
            .contains("perf")
    );

    wait_for(READY, || read(&file).contains(READY).then_some(()));
    process.stop(Signal::TERM);
    assert_eq!(process.read_log(), "");
    for entry in entries(&read(&file)) {
        assert_ne!(entry["level"], "error", "{entry}");
    }
}

#[test]
fn a_failed_start_is_a_line_of_the_log() {
    let bed = Bed::new();
    let identity = Identity::new("a");
    let missing = bed.path("no/file");
    for flags in [
        ["--config-file", text(&missing)],
        ["--log-outputs", text(&missing)],
        ["--initial-cluster-state", "old"],
        [
            "--initial-cluster-state=existing",
            "--log-outputs=/dev/null",
        ],
    ] {
        let last = entries(&bed.refusal(&identity, &flags)).pop().unwrap();
        assert_eq!(last["level"], "error");
        assert!(last["error"].is_string() && last["next"].is_string());
    }
    let flags = ["--log-format=console", "--initial-cluster-state=old"];
    assert!(bed.refusal(&identity, &flags).contains("Z\terror\t"));
}

#[tokio::test]
#[ignore = "long"]
async fn members_have_any_names_and_none_is_ready_without_a_quorum() {
    let bed = Bed::new();
    let a = Identity::new("[::1]:2380 \"zürich\"/1");
    let b = Identity::new("long.".repeat(50).leak());
    let list = initial_cluster(&[&a, &b]);
    let mut first = bed.spawn(&a, &[&list]);
    first.wait_for_log("waiting for");
    assert!(!first.read_log().contains(READY));
    let _second = bed.start(&b, &[&list]);
    ready(&mut first);
    let known = bed.path(a.name).join("member/calamus/cluster");
    wait_for("the member has stored its peers", || {
        known.exists().then_some(())
    });
    first.stop(Signal::TERM);

    let mixed_up = bed.refusal(&a, &[&list, "--name", b.name]);
    assert!(mixed_up.contains("is the directory of"), "{mixed_up}");
    let first = bed.start(&a, &["--name=renamed"]);
    assert!(first.read_log().contains("connection with remote peer"));
    let members = members_when(a.channel(), |_| true).await;
    let mut names: Vec<&str> = members.iter().map(|member| &*member.name).collect();
    names.sort_unstable();
    assert_eq!(names, [a.name, b.name]);
}
