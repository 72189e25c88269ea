//! A restart or a reload drops no protection unless it is told to.

use std::path::Path;

use rustix::process::Signal;

use super::etcd_flags::{CLIENT_FLAGS, PEER_FLAGS, flags, words};
use crate::common::{BackupBed, FAILED, Node, content, free_address, run, run_ok, stderr, text};

fn start_and_stop(dir: &Path, line: &str) -> String {
    let mut node = Node::start(dir, &words(&flags(line)));
    node.process.stop(Signal::TERM);
    node.process.read_log()
}

#[track_caller]
fn assert_needs(dir: &Path, line: &str, dropped: &str) {
    let output = run(&[&["serve", "--dir", text(dir)], &words(&flags(line))[..]].concat());
    let asked = format!("`--drop-protection {dropped}`");
    assert!(
        output.status.code() == FAILED && stderr(&output).contains(&asked),
        "{dropped}: {output:?}"
    );
}

#[test]
fn a_node_with_certificates_starts_without_them_only_on_purpose() {
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path().join("n1");
    let certs = temp.path().join("certs");
    run_ok(&["pki", "init", text(&certs), "--node", "n1=127.0.0.1"]);
    let certs = format!("--certs={}", certs.join("n1").display());
    start_and_stop(
        &dir,
        &format!("--name=n1 --bootstrap --listen={} {certs}", free_address()),
    );
    let before = content(&dir);
    assert_needs(&dir, "", "tls");
    assert_needs(&dir, "--drop-protection=audit", "tls");
    assert_needs(&dir, &format!("{certs} --allow-plain"), "tls-only");
    assert_needs(&dir, PEER_FLAGS, "node-mark");
    assert!(
        content(&dir) == before,
        "a refused start has changed the directory"
    );
    assert!(start_and_stop(&dir, "--drop-protection=tls").contains("no longer has TLS"));
    start_and_stop(&dir, "");
}

#[test]
#[ignore = "long"]
fn each_flag_that_protects_is_remembered() {
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path().join("n1");
    let clients = format!("--etcd-listen={}", free_address());
    let audit = format!("--audit={}", temp.path().join("audit").display());
    let all = format!(
        "{clients} {CLIENT_FLAGS} {PEER_FLAGS} {audit} --audit-writes --client-crl-file=empty.crl \
         --peer-crl-file=revoked.crl --peer-cert-allowed-cn=peer \
         --client-cert-allowed-hostname=app --tls-min-version=TLS1.3"
    );
    start_and_stop(
        &dir,
        &format!("--name=n1 --bootstrap --listen={} {all}", free_address()),
    );
    let without = |starts: &[&str]| {
        let kept = all
            .split_whitespace()
            .filter(|flag| !starts.iter().any(|start| flag.starts_with(start)));
        kept.collect::<Vec<_>>().join(" ")
    };
    for (omitted, dropped) in [
        (&["--peer-"][..], "tls"),
        (
            &[
                "--peer-trusted",
                "--peer-client",
                "--peer-crl",
                "--peer-cert-allowed",
            ],
            "peer-certificates",
        ),
        (&["--peer-crl"], "peer-revocation-list"),
        (&["--peer-cert-allowed"], "peer-allow-list"),
        (
            &["--cert-file", "--key-file", "--trusted", "--client-"],
            "client-tls",
        ),
        (&["--trusted", "--client-"], "client-certificates"),
        (&["--client-crl"], "client-revocation-list"),
        (&["--client-cert-allowed"], "client-allow-list"),
        (&["--tls-min"], "tls-version"),
        (&["--audit="], "audit-file"),
        (&["--audit-writes"], "audit-writes"),
    ] {
        assert_needs(&dir, &without(omitted), dropped);
    }
    assert_needs(
        &dir,
        &all.replace(&clients, &format!("{clients},http://127.0.0.1:0")),
        "client-tls-only",
    );
    start_and_stop(&dir, &all);
}

#[test]
fn a_target_loses_its_key_neither_by_a_reload_nor_by_a_restart() {
    let bed = BackupBed::new("");
    let dir = bed.dir("n1");
    let key = bed.dir("key");
    run_ok(&["backup", "key", text(&key)]);
    bed.schedule(&format!("key_file = \"{}\"", key.display()));
    let mut node = bed.bootstrap("n1", &[]);
    bed.schedule("");
    node.process.signal(Signal::HUP);
    node.process
        .wait_for_log("nothing was reloaded: this node would lose a protection");
    node.process.stop(Signal::TERM);

    // Without its configuration the node writes no backup, and it remembers the key meanwhile.
    start_and_stop(&dir, "");
    let config = format!("--config={}", bed.config.display());
    assert_needs(&dir, &config, "backup-encryption:near");
    start_and_stop(
        &dir,
        &format!("{config} --drop-protection=backup-encryption:near"),
    );
}
