//! Scheduled backups expire, and are restored as a test.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::Path;

use rustix::process::Signal;
use serde_json::Value;

use super::{scrape, wait_for_metric};
use crate::common::{BackupBed, Node, run, run_json, run_ok, stderr, text, wait_for};

const TEST_FAILING: &str = r#"calamus_restore_test_failing{target="near"}"#;

/// The ids of the full backups, oldest first.
fn chains(bed: &BackupBed) -> Vec<String> {
    // A listing may fail while a chain is being removed.
    let listed = wait_for("a listing", || {
        run_json(&["backup", "list", "--at", &bed.place])
    });
    listed["chains"]
        .as_array()
        .unwrap()
        .iter()
        .map(|chain| chain[0]["id"].as_str().unwrap().to_owned())
        .collect()
}

fn state(node: &Node) -> Value {
    run_json(&["cluster", "status", "--endpoints", &node.address]).unwrap()["backups"][0].clone()
}

/// Flips one bit in place. While a file is written again it has another length, and a node that
/// looks then sees no such chain at all.
fn flip(folder: &Path) {
    let path = folder.join("part-000001");
    let part = File::options().read(true).write(true).open(path).unwrap();
    let middle = part.metadata().unwrap().len() / 2;
    let mut byte = [0];
    part.read_exact_at(&mut byte, middle).unwrap();
    part.write_all_at(&[byte[0] ^ 1], middle).unwrap();
}

#[test]
#[ignore = "long"]
fn old_chains_expire_by_number_and_by_age_and_the_newest_is_tested() {
    for keep in ["keep_chains = 2", "keep_for = '2s'"] {
        let bed = BackupBed::new(&format!("full_every = '1s'\ntest_every = '1day'\n{keep}"));
        let node = bed.bootstrap("n1", &[]);
        node.put("k", "v");
        let tested = wait_for("a test restore", || {
            Some(state(&node)).filter(|state| state["tested_by"] == "n1")
        });
        assert_eq!(
            [&tested["test_error"], &tested["expiry_error"]],
            [&Value::Null; 2]
        );
        assert_eq!(
            scrape(&node)[r#"calamus_restore_test_timestamp_seconds{target="near"}"#].floor(),
            tested["tested_at"].as_f64().unwrap()
        );
        let first = chains(&bed).remove(0);
        let left = wait_for("the first chain expires", || {
            Some(chains(&bed)).filter(|left| !left.contains(&first))
        });
        assert!(
            !left.is_empty() && (left.len() >= 2 || keep.contains("keep_for")),
            "{left:?}"
        );
        assert!(
            run_ok(&["cluster", "status", "--endpoints", &node.address]).contains("on n1: passed")
        );
        assert!(!std::fs::read_dir(bed.dir("n1")).unwrap().any(|entry| {
            entry
                .unwrap()
                .file_name()
                .to_string_lossy()
                .contains("restore")
        }));
    }
}

#[test]
#[ignore = "long"]
fn a_shorter_keep_for_says_what_it_will_remove_and_can_be_taken_back() {
    let bed = BackupBed::new("full_every = '1s'\nkeep_for = '6months'");
    let node = bed.bootstrap("n1", &[]);
    let first = wait_for("chains that are older than a second", || {
        let listed = run_json(&["backup", "list", "--at", &bed.place])?;
        listed["chains"].get(4)?;
        Some(chains(&bed).remove(0))
    });
    let keep_for = |time: &str| {
        bed.schedule(&format!("full_every = '1s'\nkeep_for = '{time}'"));
        node.process.signal(Signal::HUP);
    };

    keep_for("1s");
    wait_for("the notice", || {
        let state = state(&node);
        state["expiry_error"].as_str()?.find("of 1s will remove")
    });
    keep_for("6months");
    wait_for("its end", || state(&node)["expiry_error"].as_null());
    assert_eq!(chains(&bed)[0], first);
}

#[test]
#[ignore = "long"]
fn the_last_good_chain_stays_while_the_newest_is_damaged() {
    for (test, why) in [
        ("", "the newest chain cannot be read"),
        ("test_every = '1s'", "the last test restore failed"),
    ] {
        let bed = BackupBed::new("");
        let node = bed.bootstrap("n1", &[]);
        // Increments must stay below half of the full backup, or a new chain begins.
        let cities = concat!(env!("CARGO_MANIFEST_DIR"), "/../tests/data/cities.jsonl");
        run_ok(&[
            "load",
            cities,
            "--tree",
            "cities",
            "--key",
            "id",
            "--endpoints",
            &node.address,
        ]);
        (0..2).for_each(|_| {
            drop(run_ok(&[
                "backup",
                "full",
                "--target",
                "near",
                "--node",
                &node.address,
            ]))
        });
        let both = chains(&bed);
        flip(&bed.dir("backups").join(&both[1]));

        bed.schedule(&format!(
            "incremental_every = '1s'\nkeep_chains = 1\n{test}"
        ));
        node.process.signal(Signal::HUP);
        let refusal = wait_for("a refusal", || {
            state(&node)["expiry_error"].as_str().map(str::to_owned)
        });
        assert!(refusal.contains(why), "{refusal}");
        assert_eq!(
            (chains(&bed), scrape(&node)[TEST_FAILING]),
            (both.clone(), f64::from(!test.is_empty()))
        );

        flip(&bed.dir("backups").join(&both[1]));
        wait_for_metric(
            &node,
            r#"calamus_backup_expiry_failing{target="near"}"#,
            |failing| failing == 0.0,
        );
        assert_eq!(
            (chains(&bed), scrape(&node)[TEST_FAILING]),
            (both[1..].to_vec(), 0.0)
        );
    }
}

#[test]
#[ignore = "long"]
fn a_retention_that_is_withdrawn_during_a_backup_removes_nothing() {
    let bed = BackupBed::new("");
    let node = bed.bootstrap("n1", &[]);
    // A backup waits for its key, until the test opens the gate.
    let [gate, place, key] = ["gate", "backups", "key"].map(|name| bed.dir(name));
    let wait = format!("until [ -e {} ]; do sleep 0.05; done", text(&gate));
    run_ok(&["backup", "key", text(&key)]);
    let configure = |more: &str| {
        let command = format!("{wait}; cat {}", text(&key));
        let target = format!(
            "[backup.targets.near]\nurl = '{}'\nkey_command = '{command}'\n{more}",
            text(&place)
        );
        std::fs::write(&bed.config, target).unwrap();
        super::reload(&node);
    };
    let count = || {
        run_json(&[
            "backup",
            "list",
            "--at",
            text(&place),
            "--key-file",
            text(&key),
        ])
        .unwrap()["chains"]
            .as_array()
            .unwrap()
            .len()
    };
    std::fs::write(&gate, "").unwrap();
    configure("");
    run_ok(&[
        "backup",
        "full",
        "--target",
        "near",
        "--node",
        &node.address,
    ]);
    std::fs::remove_file(&gate).unwrap();

    configure("full_every = '1day'\nkeep_chains = 1");
    wait_for_metric(&node, "calamus_backup_running", |running| running == 1.0);
    configure("full_every = '1day'\nkeep_chains = 9\ntest_every = '1day'");
    std::fs::write(&gate, "").unwrap();
    wait_for("the test after the expiry", || {
        (state(&node)["tested_by"] == "n1").then_some(())
    });
    assert_eq!(count(), 2);
}

#[test]
#[ignore = "long"]
fn a_new_place_gets_a_backup_and_a_test_at_once() {
    let mut bed = BackupBed::new("full_every = '1day'\ntest_every = '1day'");
    let node = bed.bootstrap("n1", &[]);
    let tests = || {
        node.process
            .read_log()
            .matches("restored as a test")
            .count()
    };
    wait_for("a test", || {
        (state(&node)["tested_by"] == "n1").then_some(())
    });
    bed.place += "-moved";
    bed.schedule("full_every = '1day'\ntest_every = '1day'");
    super::reload(&node);
    wait_for("another test", || (tests() == 2).then_some(()));
    assert_eq!(chains(&bed).len(), 1);
}

#[test]
fn a_test_without_a_place_to_restore_to_fails_but_lets_old_chains_expire() {
    let bed = BackupBed::new(
        "full_every = '1s'\nkeep_chains = 1\ntest_every = '1s'\ntest_dir = '/nowhere'",
    );
    let node = bed.bootstrap("n1", &[]);
    wait_for_metric(&node, TEST_FAILING, |failing| failing == 1.0);
    node.process.wait_for_log("old backups were removed");
    assert!(
        stderr(&run(&["config", "check", text(&bed.config)]))
            .contains("line 6 (backup.targets.near.test_dir)")
    );
}
