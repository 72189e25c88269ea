//! Backups and point-in-time restores on nodes with wrong clocks.

use std::time::SystemTime;

use super::{applied, status};
use crate::common::{BackupBed, Node, run, run_json, run_ok, stderr, text, wait_for};

const YEAR: i64 = 365 * 86_400;

impl BackupBed {
    /// The first node of a cluster, with a clock that [`Self::shift_clock`] sets.
    fn node_with_a_clock(&self, seconds: i64) -> Node {
        self.shift_clock(seconds);
        let flags = [
            "--name",
            "n1",
            "--listen",
            "127.0.0.1:0",
            "--bootstrap",
            "--config",
            text(&self.config),
        ];
        let environment = crate::clocks::environment(&self.dir(""));
        Node::spawn_with(&self.dir("n1"), &flags, &environment).when_ready()
    }

    fn shift_clock(&self, seconds: i64) {
        crate::clocks::shift(&self.dir(""), seconds);
    }

    /// Records the current time, runs `meanwhile` and a full backup, and asserts that restoring to
    /// that time returns the earlier state.
    fn assert_now_is_restored(&self, node: &Node, meanwhile: impl FnOnce()) {
        let txn = applied(node);
        let moment = humantime::format_rfc3339_micros(SystemTime::now()).to_string();
        meanwhile();
        back_up(node);
        let to = self.dir("restored");
        let output = run(&[
            "restore",
            "--from",
            &self.place,
            "--to",
            text(&to),
            "--to-time",
            &moment,
        ]);
        let said = String::from_utf8_lossy(&output.stdout);
        assert!(
            said.contains(&format!(": txn {txn} at ")),
            "txn {txn}: {said}{}",
            stderr(&output)
        );
    }
}

fn back_up(node: &Node) {
    run_ok(&[
        "backup",
        "full",
        "--target",
        "near",
        "--node",
        &node.address,
    ]);
}

#[test]
#[ignore = "long"]
fn the_schedule_survives_clock_jumps_in_both_directions() {
    let bed = BackupBed::new("incremental_every = \"1s\"\n");
    let node = bed.node_with_a_clock(YEAR);
    for shift in [YEAR, 0, -YEAR, 0] {
        bed.shift_clock(shift);
        let began = SystemTime::UNIX_EPOCH
            .elapsed()
            .unwrap()
            .as_secs()
            .saturating_add_signed(shift);
        wait_for("a backup by this clock", || {
            status(&node)?["backups"][0]["last_success_at"]
                .as_u64()
                .filter(|at| (began..began + 600).contains(at))
        });
    }
}

#[test]
#[ignore = "long"]
fn a_restore_by_time_includes_writes_made_under_a_fast_clock() {
    let bed = BackupBed::new("");
    let node = bed.node_with_a_clock(0);
    node.put("before", "v");
    back_up(&node);
    bed.shift_clock(YEAR);
    node.put("meanwhile", "v");
    back_up(&node);
    bed.shift_clock(0);
    node.process.wait_for_log("a clock was set back");
    let target = &run_json(&["backup", "status", "--node", &node.address]).unwrap()["targets"][0];
    assert!(
        target["newest"].is_object() && target["age_seconds"].is_null(),
        "{target}"
    );
    bed.assert_now_is_restored(&node, || node.put("after", "v"));
}

#[test]
#[ignore = "long"]
fn two_correct_clocks_outvote_the_leader() {
    let bed = BackupBed::new("");
    let leader = bed.node_with_a_clock(-YEAR);
    let _others = ["n2", "n3"].map(|name| bed.node(name, &["--join", &leader.address]));
    leader.process.wait_for_log("this machine's clock is");
    let said = wait_for("the status names a wrong clock", || {
        let output = run(&["cluster", "status", "--endpoints", &leader.address]);
        let said = String::from_utf8(output.stdout).unwrap();
        said.contains("its clock is").then_some(said)
    });
    assert!(
        said.contains("n1: its clock is 365 days behind") && !said.contains("n2: its clock"),
        "{said}"
    );
    leader.put("a", "v");
    back_up(&leader);
    for field in ["end_time", "as_of"] {
        let time = humantime::parse_rfc3339(bed.listed()["chains"][0][0][field].as_str().unwrap())
            .unwrap();
        assert!(time.elapsed().unwrap().as_secs() < 600, "{}", bed.listed());
    }
}

#[test]
#[ignore = "long"]
fn the_journal_is_kept_from_one_backup_to_the_next_and_no_longer() {
    let bed = BackupBed::new("");
    let node = bed.bootstrap("n1", &["--checkpoint-mib", "1", "--retention-mib", "0"]);
    let write_until = |what: &str, index: u64| {
        wait_for(what, || {
            let value: String = (0..6_000)
                .map(|_| format!("{:016x}", rand::random::<u64>()))
                .collect();
            assert!(
                run(&["put", "t", "large", &value, "--endpoints", &node.address])
                    .status
                    .success()
            );
            status(&node)?["nodes"][0][what]["index"]
                .as_u64()
                .filter(|found| *found >= index)
        });
    };
    node.put("a", "v");
    back_up(&node);
    node.put("b", "v");
    bed.assert_now_is_restored(&node, || {
        write_until("purged", 0);
        write_until("checkpointed", 40);
        assert_eq!(
            status(&node).unwrap()["nodes"][0]["purged"],
            bed.listed()["chains"][0][0]["end"]
        );
    });
    write_until("purged", 40);
}

#[test]
fn a_restore_by_time_includes_writes_made_under_a_slow_clock() {
    let bed = BackupBed::new("");
    let node = bed.node_with_a_clock(0);
    node.put("before", "v");
    back_up(&node);
    bed.shift_clock(-YEAR);
    node.process.wait_for_log("a clock was set back");
    node.put("meanwhile", "v");
    bed.shift_clock(0);
    node.process.wait_for_log("the clock has reached");
    bed.assert_now_is_restored(&node, || node.put("after", "v"));
}
