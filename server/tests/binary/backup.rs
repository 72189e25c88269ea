//! Backups with real processes: creating them on a node, managing them offline, and restoring them
//! as a new cluster.

use rustix::process::Signal;
use serde_json::Value;

use crate::common::{
    BackupBed, DONE, FAILED, FOLLOWING, Node, Process, calamus, content, run, run_ok, stderr,
    stdout, text, voters, wait_for,
};
use crate::s3::S3Server;

const NO: Option<i32> = Some(4);

fn good_json(arguments: &[&str]) -> Value {
    let printed = run_ok(&[arguments, &["--json"]].concat());
    serde_json::from_str(&printed)
        .unwrap_or_else(|error| panic!("{arguments:?}: {error}: {printed}"))
}

fn scan(node: &Node) -> String {
    run_ok(&["scan", "t", "--endpoints", &node.address])
}

fn backup(node: &Node, kind: &str) -> Value {
    good_json(&["backup", kind, "--target", "near", "--node", &node.address])
}

/// The newest backup of a list.
fn newest(listed: &Value) -> &Value {
    listed["chains"]
        .as_array()
        .and_then(|chains| chains.last()?.as_array()?.last())
        .expect("there is a backup")
}

#[test]
#[ignore = "long"]
fn a_restored_backup_forms_a_cluster_that_other_nodes_can_join() {
    let bed = BackupBed::new("");
    let mut old = bed.bootstrap("n1", &[]);
    old.put("first", "of the full one");
    let full = backup(&old, "full");
    assert_eq!(
        (
            full["backup"]["kind"].as_str(),
            full["backup"]["end_txn"].as_u64()
        ),
        (Some("full"), Some(1))
    );
    old.put("second", "of the increment");
    let between = scan(&old);
    let increment = backup(&old, "incremental");
    assert_eq!(increment["backup"]["parent"], full["backup"]["id"]);
    assert_eq!(
        backup(&old, "incremental")["backup"],
        Value::Null,
        "nothing was committed since"
    );
    old.put("third", "of none");

    let listed = good_json(&["backup", "list", "--at", &bed.place]);
    assert_eq!(
        listed["chains"][0].as_array().map(Vec::len),
        Some(2),
        "{listed}"
    );
    assert!(
        run_ok(&["backup", "list", "--at", &bed.place])
            .contains(full["backup"]["id"].as_str().unwrap())
    );
    assert!(run_ok(&["backup", "verify", "--at", &bed.place, "--deep"]).contains("sound"));

    let [to_end, to_first] = ["end", "first"].map(|name| bed.dir(name));
    let made = good_json(&[
        "restore",
        "--from",
        &bed.place,
        "--to",
        text(&to_end),
        "--name",
        "r1",
    ]);
    assert_eq!(made["txn_id"], 2);
    let to_txn_1 = [
        "restore",
        "--from",
        &bed.place,
        "--to",
        text(&to_first),
        "--to-txn",
        "1",
    ];
    assert!(run_ok(&to_txn_1).contains("serve --dir"));
    assert!(run_ok(&["check", text(&to_end)]).contains("clean"));

    // The old and the new cluster run independently.
    let restored = Node::start(&to_end, &["--config", text(&bed.config)]);
    assert_eq!(scan(&restored), between);
    restored.put("fourth", "of the new cluster");
    old.put("fourth", "of the old cluster");
    let joined = Node::join(&bed.dir("r2"), "r2", &restored.address);
    voters(&restored.address, 2);
    assert_eq!(scan(&joined), scan(&restored));
    assert!(
        scan(&joined).contains("of the new cluster")
            && !scan(&joined).contains("of the old cluster")
    );
    let first = Node::start(&to_first, &[]);
    assert!(scan(&first).contains("first") && !scan(&first).contains("second"));

    // The new cluster cannot append to the old cluster's backups.
    let before = content(&bed.dir("backups"));
    let mixed = run(&[
        "backup",
        "incremental",
        "--target",
        "near",
        "--node",
        &restored.address,
    ]);
    assert_eq!(mixed.status.code(), FAILED);
    assert!(stderr(&mixed).contains("of its own"), "{}", stderr(&mixed));
    assert!(content(&bed.dir("backups")) == before);
    old.put("fifth", "of the old cluster");
    old.process.stop(Signal::TERM);
}

#[test]
fn a_restore_overwrites_data_only_with_the_flag_and_a_valid_backup() {
    let bed = BackupBed::new("");
    let mut node = bed.bootstrap("n1", &[]);
    node.put("a", "backed up");
    backup(&node, "full");
    node.put("a", "newer");
    let dir = bed.dir("n1");
    let restore = |more: &[&str]| {
        run(&[&["restore", "--from", &bed.place, "--to", text(&dir)], more].concat())
    };
    let runs = restore(&["--replace"]);
    assert_eq!(runs.status.code(), FAILED);
    assert!(stderr(&runs).contains("stop the node"), "{}", stderr(&runs));
    node.process.stop(Signal::TERM);

    let before = content(&dir);
    let refused = restore(&[]);
    assert!(
        refused.status.code() == FAILED && stderr(&refused).contains("--replace"),
        "{}",
        stderr(&refused)
    );
    for (point, why) in [
        (["--to-txn", "99"], "txn 99"),
        (["--to-time", "1999-01-01T00:00:00Z"], "begins with"),
    ] {
        let refused = restore(&[&point[..], &["--replace"]].concat());
        assert!(
            refused.status.code() == FAILED && stderr(&refused).contains(why),
            "{}",
            stderr(&refused)
        );
    }
    let part = content(&bed.dir("backups"))
        .into_iter()
        .find(|(path, _)| text(path).ends_with("part-000001"));
    let (part, sound) = part.expect("a full backup has a part");
    let mut corrupted = sound.clone();
    *corrupted.last_mut().unwrap() ^= 1;
    std::fs::write(&part, &corrupted).unwrap();
    let refused = restore(&["--replace"]);
    assert!(
        refused.status.code() == NO && stderr(&refused).contains("part-000001"),
        "{}",
        stderr(&refused)
    );
    let verified = run(&["backup", "verify", "--at", &bed.place]);
    assert!(
        verified.status.code() == NO && stdout(&verified).contains("part-000001"),
        "{}",
        stdout(&verified)
    );
    let mut after = content(&dir);
    after.retain(|(path, _)| !path.ends_with("restoring"));
    assert!(
        after == before,
        "a rejected restore may only create its marker file"
    );

    std::fs::write(&part, &sound).unwrap();
    // An interrupted first start must not make the restored node join the old cluster.
    let first_start = r#"{"name": "n1", "listen": "127.0.0.1:1", "advertise": "127.0.0.1:1", "how": {"join": "127.0.0.1:1"}}"#;
    std::fs::write(dir.join("first-start"), first_start).unwrap();
    let restored = restore(&["--replace"]);
    assert_eq!(restored.status.code(), DONE, "{}", stderr(&restored));
    let node = Node::start(&dir, &[]);
    assert!(scan(&node).contains("backed up"));
}

#[test]
fn chains_expire_and_a_dry_run_removes_nothing() {
    let bed = BackupBed::new("");
    let node = bed.bootstrap("n1", &[]);
    for round in ["1", "2", "3"] {
        node.put("a", round);
        backup(&node, "full");
    }
    let before = content(&bed.dir("backups"));
    let expire = ["backup", "expire", "--at", &bed.place, "--keep-chains", "2"];
    let would = good_json(&[&expire[..], &["--dry-run"]].concat());
    assert!(content(&bed.dir("backups")) == before);
    let did = good_json(&expire);
    // The first full backup, and the increment that leads from it to the second.
    assert_eq!(
        (&would["removed"], did["removed"].as_array().map(Vec::len)),
        (&did["removed"], Some(2))
    );
    assert_eq!(
        good_json(&["backup", "list", "--at", &bed.place])["chains"]
            .as_array()
            .map(Vec::len),
        Some(2)
    );
    assert_eq!(
        run(&["backup", "expire", "--at", &bed.place]).status.code(),
        Some(2),
        "a retention limit is required"
    );
    assert!(
        run_ok(&["backup", "expire", "--at", &bed.place, "--keep-days", "0"])
            .contains("1 chains stay")
    );
    assert!(run_ok(&["backup", "verify", "--at", &bed.place]).contains("sound"));
}

#[test]
fn a_follower_creates_backups_and_invalid_requests_are_rejected() {
    let bed = BackupBed::new("");
    let [leader, follower] = bed.cluster(["n1", "n2"], [&[], &[FOLLOWING]]);
    leader.put("a", "b");
    let written = scan(&leader);
    assert_eq!(
        scan(&follower),
        written,
        "a linearizable read: the follower has it"
    );
    backup(&follower, "full");
    let status = good_json(&["backup", "status", "--node", &follower.address]);
    assert_eq!(
        (&status["node"], &status["targets"][0]["newest"]["end_txn"]),
        (&"n2".into(), &1.into()),
        "{status}"
    );
    assert_eq!(
        (&status["running"], &status["last"]["error"]),
        (&Value::Null, &Value::Null),
        "{status}"
    );
    assert!(run_ok(&["backup", "status", "--node", &leader.address]).contains("nothing runs"));
    let of_place = good_json(&["backup", "list", "--at", &bed.place]);
    assert_eq!(
        good_json(&[
            "backup",
            "list",
            "--target",
            "near",
            "--node",
            &leader.address
        ]),
        of_place
    );

    let asked = run(&[
        "backup",
        "full",
        "--target",
        "far",
        "--node",
        &leader.address,
    ]);
    assert!(
        asked.status.code() == FAILED && stderr(&asked).contains("it has near"),
        "{}",
        stderr(&asked)
    );
    let elsewhere = run(&["backup", "list", "--at", "ftp://elsewhere/a"]);
    assert!(
        elsewhere.status.code() == Some(2) && stderr(&elsewhere).contains("s3://BUCKET"),
        "{}",
        stderr(&elsewhere)
    );
    let restored = bed.dir("r1");
    run_ok(&["restore", "--from", &bed.place, "--to", text(&restored)]);
    assert_eq!(scan(&Node::start(&restored, &[])), written);
}

#[test]
fn backup_follow_archives_commits_and_stops_when_its_client_exits() {
    let bed = BackupBed::new("");
    let node = bed.bootstrap("n1", &[]);
    node.put("a", "1");
    let line = [
        "backup",
        "follow",
        "--target",
        "near",
        "--node",
        &node.address,
        "--every",
        "1",
        "--json",
    ];
    let mut client = Process::start(&line, &bed.dir("follow.log"));
    client.line("the initial full backup", |line| {
        line.contains("\"full\"").then_some(())
    });
    node.put("b", "2");
    let saved = |client: &mut Process, txn: u64| {
        client.line("an archived txn", |line| {
            let saved: Value = serde_json::from_str(line).ok()?;
            (saved["saved_txn"].as_u64()? >= txn).then_some(())
        });
    };
    saved(&mut client, 2);
    let second = run(&[
        "backup",
        "full",
        "--target",
        "near",
        "--node",
        &node.address,
    ]);
    assert!(
        second.status.code() == FAILED && stderr(&second).contains("one runs at a time"),
        "{}",
        stderr(&second)
    );
    node.put("c", "3");
    saved(&mut client, 3);
    client.end(Signal::KILL);
    let status = || good_json(&["backup", "status", "--node", &node.address]);
    wait_for("the run has ended with its client", || {
        status()["running"].is_null().then_some(())
    });
    let listed = good_json(&["backup", "list", "--at", &bed.place]);
    assert_eq!(
        (&newest(&listed)["end_txn"], &newest(&listed)["sealed"]),
        (&3.into(), &true.into()),
        "{listed}"
    );
    let restored = bed.dir("r1");
    run_ok(&[
        "restore",
        "--from",
        &bed.place,
        "--to",
        text(&restored),
        "--to-txn",
        "2",
    ]);
    let restored = scan(&Node::start(&restored, &[]));
    assert!(
        restored.contains('b') && !restored.contains('c'),
        "{restored}"
    );
}

#[test]
#[ignore = "long"]
fn a_full_backup_stops_when_its_client_exits_and_can_be_resumed() {
    let bed = BackupBed::new("");
    let node = bed.bootstrap("n1", &[]);
    for number in 0..40 {
        node.put(
            &format!("k{number}"),
            &format!("{number}{}", "v".repeat(100_000)),
        );
    }
    let status = || good_json(&["backup", "status", "--node", &node.address]);
    let line = [
        "backup",
        "full",
        "--target",
        "near",
        "--node",
        &node.address,
        "--limit-mib-s",
        "1",
    ];
    let mut client = Process::start(&line, &bed.dir("full.log"));
    wait_for("the backup makes progress", || {
        status()["running"]["done_bytes"]
            .as_u64()
            .filter(|done| *done > 0)
    });
    client.end(Signal::KILL);
    let stopped = wait_for("the run has ended with its client", || {
        Some(status()).filter(|now| now["running"].is_null())
    });
    assert!(
        stopped["last"]["error"]
            .as_str()
            .is_some_and(|why| why.contains("was stopped")),
        "{stopped}"
    );
    let listed = good_json(&["backup", "list", "--at", &bed.place]);
    assert_eq!(
        (
            listed["chains"].as_array().map(Vec::len),
            listed["leftovers"].as_array().map(Vec::len)
        ),
        (Some(0), Some(1))
    );
    let id = listed["leftovers"][0]["id"].clone();
    let done = backup(&node, "full");
    assert_eq!(
        (&done["resumed"], &done["backup"]["id"]),
        (&true.into(), &id),
        "{done}"
    );
    assert!(run_ok(&["backup", "verify", "--at", &bed.place, "--deep"]).contains("sound"));
}

#[test]
fn a_node_flushes_its_running_backup_at_shutdown() {
    let bed = BackupBed::new("");
    let mut node = bed.bootstrap("n1", &[]);
    node.put("a", "1");
    let line = [
        "backup",
        "follow",
        "--target",
        "near",
        "--node",
        &node.address,
        "--every",
        "3600",
        "--json",
    ];
    let mut client = Process::start(&line, &bed.dir("follow.log"));
    client.line("the initial full backup", |line| {
        line.contains("\"full\"").then_some(())
    });
    node.put("b", "2");
    // The next flush is an hour away, but the shutdown still archives all earlier commits.
    node.process.stop(Signal::TERM);
    client.wait();
    let listed = good_json(&["backup", "list", "--at", &bed.place]);
    assert_eq!(newest(&listed)["end_txn"], 2, "{listed}");
    assert!(run_ok(&["backup", "verify", "--at", &bed.place]).contains("sound"));
}

#[test]
fn a_named_database_is_restored_from_its_folder_in_a_bucket() {
    let server = S3Server::start(0);
    let bed = BackupBed::in_bucket(&server, "calamus/eu-1");
    let node = bed.bootstrap("n1", &[]);
    let ask = |line: &str, flag: &str| {
        let mut words: Vec<_> = line.split(' ').collect();
        words.extend([flag, &node.address]);
        run_ok(&words)
    };
    ask("database create shop", "--endpoints");
    for kind in ["full", "incremental"] {
        ask(&format!("put t k {kind} --database shop"), "--endpoints");
        ask(
            &format!("backup {kind} --target near --database shop"),
            "--node",
        );
    }
    ask("put t k later --database shop", "--endpoints");
    assert!(
        server
            .objects()
            .join("cold/calamus/eu-1/databases")
            .is_dir()
    );

    ask(
        "restore --as past --target near --database shop",
        "--endpoints",
    );
    let restored = ask("get t k --database past", "--endpoints");
    assert_eq!(restored.trim(), "incremental");
}

#[test]
fn backup_and_restore_work_with_a_bucket() {
    let server = S3Server::start(7);
    let bed = BackupBed::in_bucket(&server, "calamus/eu-1");
    let with_bucket = |arguments: &[&str]| {
        let output = calamus(arguments)
            .envs(server.environment())
            .output()
            .unwrap();
        assert_eq!(
            output.status.code(),
            DONE,
            "{arguments:?}: {}{}",
            stdout(&output),
            stderr(&output)
        );
        stdout(&output)
    };
    let node = bed.bootstrap("n1", &[]);
    node.put("a", "1");
    server.go_wrong(10);
    for (kind, value) in [("full", "2"), ("incremental", "3")] {
        node.put("a", value);
        wait_for("a backup gets through", || {
            let output = run(&["backup", kind, "--target", "near", "--node", &node.address]);
            (output.status.code() == DONE).then_some(())
        });
    }
    let written = scan(&node);
    server.go_wrong(0);
    assert!(with_bucket(&["backup", "verify", "--at", &bed.place, "--deep"]).contains("sound"));
    let restored = bed.dir("r1");
    with_bucket(&["restore", "--from", &bed.place, "--to", text(&restored)]);
    assert_eq!(scan(&Node::start(&restored, &[])), written);
}
