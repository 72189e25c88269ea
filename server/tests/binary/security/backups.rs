//! Encrypted backups, and the users in a restored cluster.

use std::fs;

use crate::common::{
    BackupBed, FAILED, Node, content, free_address, run, run_ok, stderr, stdout, text,
};

#[test]
#[ignore = "long"]
fn an_encrypted_backup_opens_only_with_its_key_and_restores_its_users() {
    let bed = BackupBed::new("");
    let path = |name: &str| text(&bed.dir(name)).to_owned();
    let key = path("backup.key");
    let wrong = path("wrong.key");
    let certs = path("certs");
    let place = &bed.place;
    run_ok(&["backup", "key", &key]);
    run_ok(&["backup", "key", &wrong]);
    run_ok(&[
        "pki",
        "init",
        &certs,
        "--node",
        "n1=127.0.0.1",
        "--user",
        "admin",
        "--user",
        "ann",
    ]);
    bed.schedule(&format!("key_file = \"{key}\"\n"));
    let node = bed.node("n1", &["--bootstrap", "--certs", &path("certs/n1")]);
    let call = |address: &str, user: &str, command: &[&str]| {
        let flag = if command[0] == "backup" {
            "--node"
        } else {
            "--endpoints"
        };
        run(&[
            command,
            &[flag, address, "--certs", &path(&format!("certs/{user}"))],
        ]
        .concat())
    };
    let admin = |command: &[&str]| {
        let output = call(&node.address, "admin", command);
        assert!(output.status.success(), "{command:?}: {output:?}");
    };
    let value = "0123456789abcdefghijklmnopqrstuvwxyz-in-the-clear";
    admin(&["auth", "enable"]);
    admin(&["put", "t", "k", value]);
    admin(&["backup", "full", "--target", "near"]);
    // The increment has a newer key.
    let old_key = path("old.key");
    fs::copy(&key, &old_key).unwrap();
    run_ok(&["backup", "key", &key]);
    admin(&["role", "grant", "reader", "--read", "--tree", "t"]);
    admin(&["user", "add", "ann", "--role", "reader"]);
    admin(&["backup", "incremental", "--target", "near"]);
    let objects = content(&bed.dir("backups"));
    for (path, bytes) in &objects {
        assert!(
            !["in-the-clear", "database_id"]
                .iter()
                .any(|word| memchr::memmem::find(bytes, word.as_bytes()).is_some()),
            "{path:?}"
        );
    }

    let restored = path("restored");
    for (flags, words) in [
        (&[][..], "are encrypted; give their key"),
        (&["--key-file", &wrong], "the key is wrong"),
        (&["--key-file", &old_key], "the key is wrong"),
    ] {
        for command in [
            &["backup", "check", "--at", place][..],
            &["restore", "--from", place, "--to", &restored],
        ] {
            let output = run(&[command, flags].concat());
            assert!(
                output.status.code() == FAILED && stderr(&output).contains(words),
                "{command:?}: {output:?}"
            );
        }
    }
    for (object, bytes) in &objects {
        fs::write(
            object,
            [&bytes[..100], &[!bytes[100]], &bytes[101..]].concat(),
        )
        .unwrap();
        let output = run(&["backup", "verify", "--at", place, "--key-file", &key]);
        assert!(
            output.status.code() == Some(4) && stdout(&output).contains("fails authentication"),
            "{object:?}: {output:?}"
        );
        fs::write(object, bytes).unwrap();
    }
    run_ok(&[
        "restore",
        "--from",
        place,
        "--to",
        &restored,
        "--listen",
        &free_address(),
        "--key-command",
        &format!("cat {key}"),
    ]);

    let plain = run(&["serve", "--dir", &restored]);
    assert!(
        stderr(&plain).contains("access control is on in its database"),
        "{plain:?}"
    );
    // The owner of the machine makes a new authority. The users keep their names and rights.
    fs::remove_dir_all(&certs).unwrap();
    run_ok(&[
        "pki",
        "init",
        &certs,
        "--node",
        "n1=127.0.0.1",
        "--user",
        "ann",
    ]);
    let copy = Node::start(&bed.dir("restored"), &["--certs", &path("certs/n1")]);
    assert_eq!(
        stdout(&call(&copy.address, "ann", &["get", "t", "k"])).trim_end(),
        value
    );
    assert!(stderr(&call(&copy.address, "ann", &["put", "t", "k", "w"])).contains("may not write"));
    assert!(
        call(
            &copy.address,
            "n1",
            &["user", "change", "ann", "--role", "admin"]
        )
        .status
        .success()
    );
    assert!(
        call(&copy.address, "ann", &["put", "t", "k", "w"])
            .status
            .success()
    );
}

#[test]
fn a_location_with_plain_backups_takes_no_encrypted_ones() {
    let bed = BackupBed::new("");
    let key = bed.dir("backup.key");
    let mut node = bed.bootstrap("n1", &[]);
    run_ok(&["backup", "key", text(&key)]);
    run_ok(&[
        "backup",
        "full",
        "--node",
        &node.address,
        "--target",
        "near",
    ]);
    node.process.stop(rustix::process::Signal::TERM);
    bed.schedule(&format!("key_command = \"cat {}\"\n", text(&key)));
    let node = bed.node("n1", &[]);
    let before = content(&bed.dir("backups"));
    let refused = run(&[
        "backup",
        "full",
        "--node",
        &node.address,
        "--target",
        "near",
    ]);
    assert!(
        stderr(&refused).contains("are not encrypted"),
        "{refused:?}"
    );
    assert!(content(&bed.dir("backups")) == before);
    run_ok(&["backup", "verify", "--at", &bed.place]);
}
