//! Scheduled backups. One node runs them, preferably a follower. Another node takes over if it
//! dies, even mid-backup.

#[cfg(target_os = "linux")]
mod clocks;

use std::time::{Duration, Instant};

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use rustix::process::Signal;
use serde_json::Value;

use crate::common::{BackupBed, LIMIT, Node, THREE, run, run_json, run_ok, stderr, text, wait_for};

/// The polling interval. Each poll starts a process.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Like [`wait_for`], with enough time for an abandoned claim to expire or a throttled backup to
/// finish.
fn wait_for_a_turn<T>(what: &str, mut ask: impl FnMut() -> Option<T>) -> T {
    let until = Instant::now() + 4 * LIMIT;
    loop {
        if let Some(found) = ask() {
            return found;
        }
        assert!(Instant::now() < until, "waited too long: {what}");
        std::thread::sleep(POLL_INTERVAL);
    }
}

fn status(node: &Node) -> Option<Value> {
    run_json(&["cluster", "status", "--endpoints", &node.address])
}

impl BackupBed {
    fn listed(&self) -> Value {
        run_json(&["backup", "list", "--at", &self.place])
            .expect("a place can be listed at any moment")
    }

    /// Whether a backup part is partially written.
    fn part_is_under_way(&self) -> bool {
        let Ok(backups) = std::fs::read_dir(self.dir("backups")) else {
            return false;
        };
        let parts = backups.flatten().flat_map(|backup| {
            std::fs::read_dir(backup.path())
                .into_iter()
                .flatten()
                .flatten()
        });
        let mut open = parts.filter(|part| part.file_name().to_string_lossy().starts_with("part-"));
        open.any(|part| {
            part.path().extension().is_some_and(|end| end == "partial")
                && part.metadata().is_ok_and(|found| found.len() > 0)
        })
    }

    /// Waits until the newest backup chain includes `txn`.
    fn archived(&self, txn: u64) {
        wait_for("it is archived", || {
            let listed = run_json(&["backup", "list", "--at", &self.place])?;
            let newest =
                listed["chains"].as_array()?.last()?.as_array()?.last()?["end_txn"].as_u64()?;
            (newest >= txn).then_some(())
        });
    }
}

fn applied(node: &Node) -> u64 {
    let status = status(node).expect("the node responds");
    status["nodes"]
        .as_array()
        .unwrap()
        .iter()
        .map(|node| node["applied_txn"].as_u64().unwrap_or(0))
        .max()
        .unwrap()
}

#[test]
#[ignore = "long"]
fn a_single_node_runs_and_reports_its_own_backups() {
    let bed = BackupBed::new("incremental_every = \"1s\"\n");
    let node = bed.bootstrap("n1", &[]);
    node.put("a", "v");
    bed.archived(applied(&node));
    node.put("b", "v");
    bed.archived(applied(&node));
    let report = wait_for("it is noted", || {
        status(&node).filter(|report| report["backups"][0]["made_by"] == "n1")
    });
    assert!(
        report["backups"][0]["age_seconds"]
            .as_u64()
            .is_some_and(|age| age < 60),
        "{report}"
    );
    assert!(
        report["backups"][0]["last_full_at"].is_u64() && report["backups"][0]["error"].is_null(),
        "{report}"
    );
    let words = run(&["cluster", "status", "--endpoints", &node.address]);
    assert!(
        String::from_utf8_lossy(&words.stdout).contains("backups to near: the newest"),
        "{words:?}"
    );
    let refused = run(&["put", "$backup", "near", "x", "--endpoints", &node.address]);
    assert!(
        stderr(&refused).contains("system"),
        "clients must not write the schedule state: {}",
        stderr(&refused)
    );
    run_ok(&["backup", "verify", "--at", &bed.place]);
}

#[test]
#[ignore = "long"]
fn a_follower_runs_backups_and_another_takes_over_when_it_dies() {
    let bed = BackupBed::new("full_every = \"1h\"\nincremental_every = \"1s\"\n");
    let mut nodes = Vec::from(bed.cluster(THREE, [&[]; 3]));
    // The leader may have run the first backups while it was alone. It now leaves them to the
    // followers.
    let made_by = |nodes: &[Node], not: &[&str]| -> String {
        // If a node is killed during a backup, its claim takes a minute to expire.
        let until = Instant::now() + 3 * LIMIT;
        for number in 0.. {
            nodes[0].put(&format!("k{number}"), "v");
            let report = status(&nodes[0]).unwrap_or_default();
            let made_by = report["backups"][0]["made_by"]
                .as_str()
                .unwrap_or_default()
                .to_owned();
            if !made_by.is_empty()
                && made_by != report["leader"].as_str().unwrap_or(&made_by)
                && !not.contains(&made_by.as_str())
            {
                return made_by;
            }
            assert!(
                Instant::now() < until,
                "no other node took over the backups: {report}"
            );
        }
        unreachable!("the loop returns or times out")
    };
    let maker = made_by(&nodes, &[]);
    let place = ["n1", "n2", "n3"]
        .iter()
        .position(|name| *name == maker)
        .expect("a member");
    let mut gone = nodes.remove(place);
    gone.process.end(Signal::KILL);
    // The remaining follower takes over, regardless of which node leads.
    let next = made_by(&nodes, &[&maker]);
    assert_ne!(next, maker);
    nodes[0].put("last", "v");
    bed.archived(applied(&nodes[0]));
    run_ok(&["backup", "verify", "--at", &bed.place, "--deep"]);
}

/// The size of the data in the next test. At its rate limit, a backup takes one second per MiB.
const MIB: usize = 16;

/// Kills a node while it writes a backup part. The other nodes cannot detect that, so they wait for
/// its claim to expire. The partial files must not block the next backup or be listed as a backup.
#[test]
#[ignore = "long"]
fn another_node_takes_over_when_a_node_is_killed_during_a_backup() {
    let bed = BackupBed::new("");
    let nodes = bed.cluster(THREE, [&[]; 3]);
    let documents = bed.dir("documents.jsonl");
    // Use random letters, because compressible data would still fit in the write buffer at the time
    // of the kill.
    let mut random = StdRng::seed_from_u64(7);
    let mut letters = || {
        (0..256 << 10)
            .map(|_| char::from(random.random_range(b'a'..=b'z')))
            .collect::<String>()
    };
    let line = |number: usize| format!("{{\"id\":{number},\"letters\":\"{}\"}}\n", letters());
    std::fs::write(&documents, (0..4 * MIB).map(line).collect::<String>()).unwrap();
    let loaded = run(&[
        "load",
        text(&documents),
        "--tree",
        "t",
        "--key",
        "id",
        "--endpoints",
        &nodes[0].address,
    ]);
    assert_eq!(loaded.status.code(), Some(0), "{}", stderr(&loaded));
    let txn = applied(&nodes[0]);

    // Enable the schedule only now, so that the first backup includes all documents.
    for mut node in nodes {
        node.process.stop(Signal::TERM);
    }
    bed.schedule("full_every = \"1h\"\nlimit_mib_s = 1\n");
    let config = ["--config", text(&bed.config)];
    let mut nodes = ["n1", "n2", "n3"]
        .map(|name| Node::spawn(&bed.dir(name), &config))
        .map(Some);
    nodes.iter_mut().flatten().for_each(Node::ready);
    wait_for("a part is half written", || {
        bed.part_is_under_way().then_some(())
    });
    let report = wait_for("the status names the node that runs the backup", || {
        status(nodes[0].as_ref()?).filter(|report| report["backups"][0]["running_on"].is_string())
    });
    let maker = report["backups"][0]["running_on"]
        .as_str()
        .expect("checked above")
        .to_owned();
    let place = ["n1", "n2", "n3"]
        .iter()
        .position(|name| *name == maker)
        .expect("a member");
    nodes[place]
        .take()
        .expect("the process runs")
        .process
        .end(Signal::KILL);
    let killed = Instant::now();
    assert!(
        bed.part_is_under_way(),
        "the node must be killed mid-backup"
    );
    assert_eq!(
        bed.listed()["chains"],
        Value::Array(Vec::new()),
        "a partial backup must not be listed"
    );

    let asked = nodes.iter().flatten().next().expect("two are left");
    let report = wait_for_a_turn("another node takes over", || {
        assert_eq!(
            bed.listed()["chains"],
            Value::Array(Vec::new()),
            "a partial backup must not be listed"
        );
        let report = status(asked)?;
        assert!(
            report["backups"][0]["last_success_at"].is_null(),
            "no backup has finished yet: {report}"
        );
        report["backups"][0]["running_on"]
            .as_str()
            .is_some_and(|name| name != maker)
            .then_some(report)
    });
    // A live node that cannot renew its claim stops within 30 s, so no node may take over sooner.
    assert!(
        killed.elapsed() > Duration::from_secs(30),
        "after {:?}: {report}",
        killed.elapsed()
    );
    let next = report["backups"][0]["running_on"]
        .as_str()
        .expect("checked above")
        .to_owned();

    let report = wait_for_a_turn("the backup finishes", || {
        let report = status(asked)?;
        assert!(report["backups"][0]["error"].is_null(), "{report}");
        report["backups"][0]["last_success_at"]
            .is_u64()
            .then_some(report)
    });
    assert_eq!(report["backups"][0]["made_by"], next.as_str(), "{report}");
    assert!(
        report["backups"][0]["running_on"].is_null()
            && report["backups"][0]["age_seconds"].is_u64(),
        "{report}"
    );
    let listed = bed.listed();
    let chain = listed["chains"][0].as_array().expect("one chain");
    assert!(
        listed["chains"].as_array().map(Vec::len) == Some(1) && chain.len() == 1,
        "{listed}"
    );
    assert!(
        chain[0]["kind"] == "full" && chain[0]["end_txn"].as_u64() >= Some(txn),
        "{listed}"
    );
    assert_eq!(listed["problems"], Value::Array(Vec::new()), "{listed}");
    run_ok(&["backup", "verify", "--at", &bed.place, "--deep"]);
}

#[test]
fn the_status_reports_a_failed_backup() {
    let bed = BackupBed::new("full_every = \"1h\"\n");
    std::fs::write(bed.dir("backups"), "a file where a directory should be").unwrap();
    let node = bed.bootstrap("n1", &[]);
    let report = wait_for("it failed", || {
        status(&node).filter(|report| report["backups"][0]["error"].is_string())
    });
    assert!(
        report["backups"][0]["last_success_at"].is_null(),
        "{report}"
    );
    let words = run(&["cluster", "status", "--endpoints", &node.address]);
    assert!(
        String::from_utf8_lossy(&words.stdout).contains("the last attempt failed"),
        "{words:?}"
    );
}
