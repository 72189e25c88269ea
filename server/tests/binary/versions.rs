//! The version of a database. Nodes pose as older releases here, and `tests/upgrade` uses real ones.

use std::process::Command;

use calamus_harness::serve;
use rustix::process::Signal;
use serde_json::Value;
use tempfile::TempDir;

use crate::common::{
    Node, Process, calamus, free_address, run, run_json, run_ok, stderr, text, wait_for,
};

const OLDEST: &str = "release_0_1_1";
const OLD: &str = "release_0_1_2";
const NEW: &str = "";

struct Bed(TempDir);

impl Bed {
    fn new() -> Bed {
        Bed(tempfile::tempdir().unwrap())
    }

    fn path(&self, name: &str) -> String {
        text(&self.0.path().join(name)).to_owned()
    }

    fn spawn(&self, name: &str, release: &str, flags: &str) -> Node {
        // `serve` ignores the variable.
        let dir = self.0.path().join(name);
        let mut command = serve::command(calamus(&[]), &["drill-node"], &dir);
        command.args(words(flags)).env("CALAMUS_MUTANTS", release);
        command.env("CALAMUS_RESERVE_MIB", "8");
        Node::listening(Process::spawn(command, &dir.with_extension("log")))
    }

    fn create(&self, name: &str, release: &str, flags: &str) -> Node {
        let flags = format!("--name {name} --listen {} {flags}", free_address());
        self.spawn(name, release, &flags)
    }

    fn upgrade(&self, name: &str, node: &mut Node) {
        node.process.stop(Signal::TERM);
        *node = self.spawn(name, NEW, "").when_ready();
    }

    /// Starts a node on a copied directory, on a new port.
    fn revive(&self, name: &str) -> Node {
        let flags = format!("--directory-was-moved --listen {}", free_address());
        self.spawn(name, NEW, &flags).when_ready()
    }
}

fn words(line: &str) -> Vec<&str> {
    line.split_whitespace().collect()
}

#[track_caller]
fn ok(node: &Node, line: &str) -> String {
    run_ok(&words(&format!("{line} --endpoints {}", node.address)))
}

#[track_caller]
fn refused(node: &Node, line: &str, expected: &str) {
    let output = run(&words(&format!("{line} --endpoints {}", node.address)));
    assert_eq!(output.status.code(), Some(1), "{line}: {output:?}");
    let message = words(&stderr(&output)).join(" ");
    assert!(message.contains(expected), "{line}: {message}");
}

fn described(node: &Node, database: &str) -> Value {
    let line = format!("status --database {database} --endpoints {}", node.address);
    let status = wait_for("the node answers", || run_json(&words(&line)));
    status["database_version"].clone()
}

fn wait_for_older(node: &Node, expected: &[&str]) {
    wait_for("the list of older nodes is current", || {
        let found = described(node, "default");
        let names = found["older_nodes"]
            .as_array()?
            .iter()
            .map(|old| &old["name"]);
        names.eq(expected).then_some(())
    });
}

#[test]
fn a_new_cluster_takes_no_older_member() {
    // A newcomer that answers late is added, like one that has not started. The test then begins again.
    wait_for("the newcomer is refused", || {
        let bed = Bed::new();
        let n1 = bed.create("n1", NEW, "--bootstrap").when_ready();
        let mut n2 = bed.create("n2", OLD, &format!("--join {}", n1.address));
        let is_refused = wait_for("the leader decides", || {
            let log = std::fs::read_to_string(bed.path("n2.log")).ok()?;
            let is_refused = log.contains("the node n2 is too old");
            let is_added = log.contains("this node is a member of the cluster");
            (is_refused || is_added).then_some(is_refused)
        });
        if !is_refused {
            return None;
        }
        assert!(!n2.process.wait().success());
        Some(())
    });
}

#[test]
fn a_new_cluster_begins_at_the_newest_version() {
    let bed = Bed::new();
    let n1 = bed.create("n1", NEW, "--bootstrap").when_ready();
    assert!(ok(&n1, "status").contains("database version 5\n"));

    ok(&n1, "index create birds by_colour colour");
    ok(&n1, "database create shop");
    assert_eq!(described(&n1, "shop")["version"], 5);
    assert!(ok(&n1, "cluster upgrade").contains("version 5 already"));
}

#[test]
#[ignore = "long"]
fn an_old_learner_holds_the_features_back_also_while_it_is_down() {
    let bed = Bed::new();
    let mut n1 = bed.create("n1", OLDEST, "--bootstrap").when_ready();
    let flags = format!("--join {} --as learner", n1.address);
    let mut n2 = bed.create("n2", OLDEST, &flags).when_ready();
    bed.upgrade("n1", &mut n1);
    wait_for_older(&n1, &["n2"]);

    n2.process.stop(Signal::TERM);
    bed.upgrade("n1", &mut n1);
    assert_eq!(described(&n1, "default")["version"], 2);
    let features = [
        "put rings 7f3a heron --ttl 1d",
        "counter add seen heron 1",
        "series add weather temp 3",
        "database create shop",
    ];
    for line in features.into_iter().chain(["cluster upgrade"]) {
        refused(&n1, line, "the member n2 is too old");
    }

    // A member that is only down takes no feature away, but forbids a step with no way back.
    n2 = bed.spawn("n2", NEW, "").when_ready();
    wait_for_older(&n1, &[]);
    n2.process.stop(Signal::TERM);
    for line in features {
        ok(&n1, line);
    }
    refused(&n1, "cluster upgrade", "the member n2 does not answer");
    assert_eq!(described(&n1, "default")["version"], 3);
}

#[test]
#[ignore = "long"]
fn the_command_waits_for_a_standby_and_then_covers_all_databases() {
    let bed = Bed::new();
    let mut n1 = bed.create("n1", OLD, "--bootstrap").when_ready();
    let flags = format!("--replica-of {} --standby", n1.address);
    let mut s1 = bed.create("s1", OLD, &flags).when_ready();
    bed.upgrade("n1", &mut n1);
    wait_for_older(&n1, &["s1"]);
    refused(&n1, "cluster upgrade", "the stand-by s1 is too old");
    for name in ["open", "dropped"] {
        ok(&n1, &format!("database create {name}"));
        ok(&n1, &format!("put birds heron grey --database {name}"));
        assert_eq!(described(&n1, name)["version"], 3);
    }
    ok(&n1, "database drop dropped --yes");

    bed.upgrade("s1", &mut s1);
    wait_for_older(&n1, &[]);
    refused(&n1, "index create fish by_size size", "cluster upgrade");
    ok(&n1, "database create late");
    assert_eq!(described(&n1, "late")["version"], 3);
    assert!(ok(&n1, "cluster upgrade").contains("from version 3 to 5"));
    ok(&n1, "index create fish by_size size");
    ok(&n1, "database undrop dropped");
    for name in ["open", "dropped", "late"] {
        wait_for("the database follows", || {
            (described(&n1, name)["version"] == 5).then_some(())
        });
    }
}

#[test]
#[ignore = "long"]
fn a_backup_of_the_newest_version_is_not_restored_beside_an_older_member() {
    let bed = Bed::new();
    let config = bed.path("config.toml");
    let target = format!("backup.targets.cold.url = 'file://{}'", bed.path("backups"));
    std::fs::write(&config, target).unwrap();
    let flags = format!("--bootstrap --config {config}");
    let new = bed.create("new", NEW, &flags).when_ready();
    ok(&new, "put birds heron grey");
    run_ok(&["backup", "full", "--target", "cold", "--node", &new.address]);

    let old = bed.create("old", OLD, &flags).when_ready();
    refused(&old, "restore --target cold --as birds", "needs version 5");
}

/// `fixtures/version5.sh` has made the directory.
#[test]
fn a_stored_directory_of_version_5_opens_and_a_salvage_keeps_its_version() {
    let bed = Bed::new();
    let archive = concat!(
        env!("CARGO_MANIFEST_DIR"),
        "/tests/fixtures/version5.tar.gz"
    );
    let mut tar = Command::new("tar");
    tar.args(["-xzf", archive, "-C", text(bed.0.path())]);
    assert!(tar.status().unwrap().success());

    let salvaged = bed.path("salvaged");
    run_ok(&["salvage", &bed.path("n1"), &salvaged]);
    let no_cluster = "0".repeat(32);
    run_ok(&[
        "cluster",
        "recover",
        "--dir",
        &salvaged,
        "--i-accept-loss",
        &no_cluster,
    ]);
    for name in ["n1", "salvaged"] {
        let node = bed.revive(name);
        assert_eq!(described(&node, "default")["version"], 5, "{name}");
        assert_eq!(ok(&node, "get birds heron").trim(), "grey");
    }
}

#[test]
#[ignore = "long"]
fn a_standby_follows_the_named_databases_from_version_5_on() {
    let bed = Bed::new();
    let mut n1 = bed.create("n1", OLD, "--bootstrap").when_ready();
    ok(&n1, "database create shop");
    bed.upgrade("n1", &mut n1);
    let flags = format!("--standby --replica-of {}", n1.address);
    let s1 = bed.create("s1", NEW, &flags).when_ready();
    let report = || crate::common::stdout(&run(&["standby", "promote", "--to", &s1.address]));
    assert!(report().contains("shop: no node of --to has a copy"));

    ok(&n1, "cluster upgrade");
    wait_for("the stand-by has the database", || {
        report().contains("shop: s1 has everything").then_some(())
    });
}
