//! Wrong certificate files, files as people save them, and files that change under a running node.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use calamus_tls::files;
use calamus_tls::pki::{Authority, in_days};
use rustix::process::Signal;

use crate::common::{FAILED, Node, free_address, run, run_ok, stderr, stdout, text};

struct Bed {
    temp: tempfile::TempDir,
    authority: Authority,
}

impl Bed {
    fn new() -> Bed {
        let temp = tempfile::tempdir().unwrap();
        let authority = Authority::create(&temp.path().join("certs"), in_days(999)).unwrap();
        authority.issue_user("admin", in_days(99)).unwrap();
        Bed { temp, authority }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.temp.path().join(name)
    }

    fn issue(&self, name: &str, host: &str, expires: SystemTime) -> PathBuf {
        self.authority
            .issue_node(name, &[host.to_owned()], expires)
            .unwrap()
    }

    fn start(&self, certs: &Path) -> Node {
        Node::start(
            &self.path("n1"),
            &[
                "--name",
                "n1",
                "--listen",
                &free_address(),
                "--bootstrap",
                "--certs",
                text(certs),
            ],
        )
    }
}

#[test]
#[ignore = "long"]
fn a_wrong_file_is_named_with_its_cause_and_a_way_out() {
    let bed = Bed::new();
    let other = Authority::create(&bed.path("other"), in_days(9))
        .unwrap()
        .issue_user("admin", in_days(9))
        .unwrap();
    let n2 = bed.issue("n2", "127.0.0.1", in_days(99));
    let replace = |name: &'static str, bytes: Vec<u8>| {
        move |dir: &Path| fs::write(dir.join(name), &bytes).unwrap()
    };
    let take = |from: PathBuf| {
        move |dir: &Path| {
            ["tls.crt", "tls.key"]
                .iter()
                .for_each(|name| drop(fs::copy(from.join(name), dir.join(name))))
        }
    };
    let read = |dir: &Path, name: &str| fs::read(dir.join(name)).unwrap();
    let certificate = read(&n2, "tls.crt");
    let key = read(&n2, "tls.key");
    let encrypted = String::from_utf8(key.clone())
        .unwrap()
        .replace("PRIVATE KEY", "ENCRYPTED PRIVATE KEY");
    let certificate_der = files::certificates(&n2, &certificate).unwrap()[0]
        .0
        .to_vec();
    let key_der = files::key(&n2, &key).unwrap().secret_der().to_vec();
    let expired = |_: &Path| {
        drop(bed.issue(
            "n1",
            "127.0.0.1",
            SystemTime::now() - Duration::from_secs(9),
        ))
    };
    let elsewhere = |_: &Path| drop(bed.issue("n1", "db1.example", in_days(99)));
    type Case<'a> = (&'a dyn Fn(&Path), [&'a str; 3]);
    let cases: [Case<'_>; 13] = [
        (&expired, ["tls.crt", "expired on", "calamus pki renew"]),
        (
            &elsewhere,
            [
                "tls.crt",
                "valid for db1.example, and this node advertises 127.0.0.1",
                "--host 127.0.0.1",
            ],
        ),
        (
            &replace("tls.key", key.clone()),
            ["tls.key", "key of another certificate", "copy both files"],
        ),
        (
            &replace("tls.key", encrypted.into_bytes()),
            ["tls.key", "encrypted with a passphrase", "openssl pkey"],
        ),
        (
            &replace("tls.key", key_der),
            ["tls.key", "DER", "openssl pkey -inform der"],
        ),
        (
            &replace("tls.crt", certificate_der),
            ["tls.crt", "DER", "openssl x509 -inform der"],
        ),
        (
            &replace("tls.crt", key.clone()),
            ["tls.crt", "no complete certificate", "swapped"],
        ),
        (
            &replace("tls.crt", certificate[..300].to_vec()),
            ["tls.crt", "no complete certificate", "whole file"],
        ),
        (
            &replace("ca.crt", Vec::new()),
            ["ca.crt", "empty", "copy the file again"],
        ),
        (
            &replace("ca.crt", read(&other, "ca.crt")),
            [
                "tls.crt",
                "not a trusted authority",
                "ca.crt holds its authority",
            ],
        ),
        (
            &|dir| fs::remove_file(dir.join("tls.key")).unwrap(),
            ["tls.key", "No such file", "check the path"],
        ),
        (
            &take(n2.clone()),
            [
                "tls.crt",
                "the node \"n2\", and this is \"n1\"",
                "its own files",
            ],
        ),
        (
            &take(bed.path("certs/admin")),
            [
                "tls.crt",
                "the user \"admin\", not of a node",
                "calamus pki node",
            ],
        ),
    ];
    for (spoil, [file, cause, way_out]) in cases {
        let certs = bed.issue("n1", "127.0.0.1", in_days(99));
        spoil(&certs);
        let dir = bed.path("n1");
        let output = run(&[
            "serve",
            "--dir",
            text(&dir),
            "--name",
            "n1",
            "--listen",
            "127.0.0.1:0",
            "--bootstrap",
            "--certs",
            text(&certs),
        ]);
        let said = stderr(&output);
        let named = format!("cannot use {}", certs.join(file).display());
        assert!(
            output.status.code() == FAILED
                && [&named, cause, way_out]
                    .iter()
                    .all(|words| said.contains(words)),
            "{cause}: {said}"
        );
        assert!(
            !dir.exists() && !said.contains(std::str::from_utf8(&key[60..90]).unwrap()),
            "{cause}"
        );
        fs::remove_dir_all(certs).unwrap();
    }
}

#[test]
#[ignore = "long"]
fn files_work_however_they_were_saved_and_a_client_says_what_is_wrong() {
    let bed = Bed::new();
    let certs = bed.issue("n1", "127.0.0.1", in_days(99));
    let resave = |name: &str, save: &dyn Fn(String) -> Vec<u8>| {
        let path = certs.join(name);
        fs::write(&path, save(fs::read_to_string(&path).unwrap())).unwrap();
    };
    resave("tls.crt", &|pem| {
        format!("\u{feff}{}", pem.replace('\n', "\r\n")).into_bytes()
    });
    resave("tls.key", &|pem| {
        format!("\u{feff}{pem}")
            .encode_utf16()
            .flat_map(u16::to_le_bytes)
            .collect()
    });
    resave("ca.crt", &|pem| {
        format!("Our authority\n\n  {}", pem.replace('\n', " \n\n  ")).into_bytes()
    });
    fs::set_permissions(certs.join("tls.key"), fs::Permissions::from_mode(0o644)).unwrap();
    let node = bed.start(&certs);
    node.process.wait_for_log(&format!(
        "other users may read {}",
        certs.join("tls.key").display()
    ));
    let admin = bed.path("certs/admin");
    let root = bed.path("certs");
    let other = bed.path("other");
    run_ok(&[
        "put",
        "t",
        "k",
        "v",
        "--endpoints",
        &node.address,
        "--certs",
        text(&admin),
    ]);

    Authority::create(&other, in_days(9)).unwrap();
    let plain = Node::bootstrap(&bed.path("plain"));
    let by_name = node.address.replace("127.0.0.1", "localhost");
    for (address, flags, words) in [
        (&node.address, &[][..], "this node requires TLS"),
        (
            &node.address,
            &["--certs", text(&root)],
            "needs a certificate or a token",
        ),
        (
            &node.address,
            &["--certs", text(&other)],
            "not a trusted authority",
        ),
        (
            &by_name,
            &["--certs", text(&admin)],
            "valid for 127.0.0.1, not for localhost",
        ),
        (
            &plain.address,
            &["--certs", text(&admin)],
            "does not speak TLS",
        ),
    ] {
        for command in [
            &["get", "t", "k"][..],
            &["cluster", "status"],
            &["cluster", "wait"],
        ] {
            let output = run(&[command, &["--endpoints", address], flags].concat());
            let said = stderr(&output);
            assert!(
                output.status.code() == FAILED
                    && said.contains(words)
                    && said.contains("check --certs"),
                "{command:?}: {said}"
            );
        }
    }
}

#[test]
#[ignore = "long"]
fn changed_files_are_taken_up_and_broken_ones_are_not() {
    let bed = Bed::new();
    // It is an hour old, so this is within the last twelfth of its lifetime.
    let soon = SystemTime::now() + Duration::from_mins(5);
    let certs = bed.issue("n1", "127.0.0.1", soon);
    let admin = bed.path("certs/admin");
    let mut node = bed.start(&certs);
    let flags = ["--endpoints", &node.address, "--certs", text(&admin)];
    let status = || {
        run_ok(&[&["cluster", "status"], &flags[..]].concat())
            .split_whitespace()
            .collect::<Vec<_>>()
            .join(" ")
    };
    assert!(
        status().contains("n1: the certificate of the node \"n1\" expires on")
            && status().contains("in a day or less")
    );
    node.process
        .wait_for_log("in a day or less; renew it with `calamus pki renew`, or at the authority");
    let shown = run(&["pki", "show", text(&bed.path("certs"))]);
    assert!(
        shown.status.code() == Some(4)
            && stdout(&shown).contains("the node \"n1\" at 127.0.0.1; expires on"),
        "{shown:?}"
    );
    let mut watch = crate::common::Process::start(
        &[&["watch", "t", "--from-oldest"], &flags[..]].concat(),
        &bed.path("watch.log"),
    );

    fs::copy(admin.join("tls.key"), certs.join("tls.key")).unwrap();
    node.process.wait_for_log("keeping the earlier TLS files");
    assert!(status().contains("in a day or less"));
    run_ok(&[
        "pki",
        "renew",
        text(&bed.path("certs")),
        "n1",
        "--days",
        "2",
    ]);
    node.process.wait_for_log("took up the changed TLS files");
    assert!(!status().contains("expires"), "{}", status());
    run_ok(&[&["put", "t", "k", "renewed"], &flags[..]].concat());
    watch.line("the write", |line| line.contains("renewed").then_some(()));
    assert!(!node.process.read_log().contains("ending a connection"));

    run_ok(&["pki", "rotate", text(&bed.path("certs"))]);
    assert!(
        stderr(&run(&["pki", "retire", text(&bed.path("certs"))]))
            .contains("an older authority has signed it")
    );
    for (file, mode) in [("ca.key", 0o600), ("n1/tls.key", 0o600), ("n1", 0o700)] {
        assert_eq!(
            fs::metadata(bed.path("certs").join(file))
                .unwrap()
                .permissions()
                .mode()
                & 0o777,
            mode,
            "{file}"
        );
    }
    node.process.stop(Signal::TERM);
}
