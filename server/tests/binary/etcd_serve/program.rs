//! The program as a service manager and other tools see it.

use std::os::unix::net::UnixDatagram;

use rustix::process::Signal;

use super::{Bed, Identity, ready};
use crate::common::{LIMIT, calamus, run_ok, stderr, stdout, text};

#[test]
fn it_prints_its_version_and_its_flags_as_etcd() {
    let bed = Bed::new();
    let version = stdout(&bed.etcd().arg("--version").output().unwrap());
    assert!(
        version.starts_with("etcd Version: 3.7.5\nGit SHA: "),
        "{version}"
    );
    assert_eq!(run_ok(&["etcd", "serve", "-version"]), version);
    assert!(run_ok(&["etcd", "serve", "--help"]).contains("--initial-cluster-state"));
    let unknown = bed
        .etcd()
        .args(["--bootstrap", "--version"])
        .output()
        .unwrap();
    assert_eq!(unknown.status.code(), Some(2));
    assert!(stderr(&unknown).contains("--bootstrap"));
}

#[tokio::test]
#[ignore = "long"]
async fn it_runs_in_a_unit_of_systemd_by_variables_and_then_by_a_file() {
    let bed = Bed::new();
    let identity = Identity::new("a");
    let client_url = format!("http://{}", identity.client);
    let manager = UnixDatagram::bind(bed.path("notify")).unwrap();
    manager.set_read_timeout(Some(LIMIT)).unwrap();
    let mut command = bed.etcd();
    command
        .env("NOTIFY_SOCKET", bed.path("notify"))
        .env("ETCD_NAME", "a")
        .env("ETCD_DATA_DIR", bed.path("a/default"));
    command
        .env("ETCD_LISTEN_PEER_URLS", identity.peer_url())
        .env("ETCD_LISTEN_CLIENT_URLS", &client_url);
    command.env("ETCD_SNAPSHOT_COUNT", "10000");
    let mut process = bed.run(command);
    let mut message = [0; 64];
    let length = manager.recv(&mut message).unwrap();
    assert_eq!(&message[..length], b"READY=1");
    identity.put("k").await;
    process.signal(Signal::HUP);
    process.wait_for_log("the configuration was reloaded");
    process.stop(Signal::TERM);
    let log = process.read_log();
    assert!(
        log.matches("--snapshot-count").count() == 1 && !log.contains("need a restart"),
        "{log}"
    );

    let file = bed.path("etcd.conf.yml");
    let settings = [
        "name: a".to_owned(),
        format!("data-dir: {}", text(&bed.path("a/default"))),
        format!("listen-peer-urls: {}", identity.peer_url()),
        format!("listen-client-urls: {client_url}"),
    ];
    std::fs::write(&file, settings.join("\n")).unwrap();
    let mut command = calamus(&["etcd", "serve", "--config-file", text(&file)]);
    command.env("CALAMUS_RESERVE_MIB", "8");
    let mut process = bed.run(command);
    ready(&mut process);
    assert!(identity.has("k").await);
}
