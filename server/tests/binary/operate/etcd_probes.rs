//! etcd's pages for probes, on every port of a node.

use super::{get, http};
use crate::common::{BackupBed, FOLLOWING, Node, THREE, free_address, wait_for};

const ALL_READY: &str = "[+]data_corruption ok\n[+]serializable_read ok\n[+]linearizable_read \
                         ok\n[+]non_learner ok\nok\n";

/// A node with its own port, that of `--etcd-listen` and that of `--metrics-listen`.
pub struct Member {
    pub node: Node,
    ports: [String; 3],
}

impl Member {
    /// `start` gets `flags` and those of the ports.
    pub fn start(flags: &[&str], start: impl FnOnce(&[&str]) -> Node) -> Member {
        let etcd = free_address();
        let metrics = free_address();
        let node = start(
            &[
                &["--etcd-listen", &etcd, "--metrics-listen", &metrics],
                flags,
            ]
            .concat(),
        );
        Member {
            ports: [node.address.clone(), etcd, metrics],
            node,
        }
    }

    /// Asserts that each port answers `path` with this status, and with a body that contains
    /// `words`.
    #[track_caller]
    fn answers(&self, path: &str, status: u16, words: &str) {
        for port in &self.ports {
            let answer = get(port, path);
            assert!(
                answer.0 == status && answer.1.contains(words),
                "{path} at {port}: {answer:?}"
            );
        }
    }

    fn set_alarm(&self, action: &str, alarm: &str) {
        let request = format!(r#"{{"action": "{action}", "memberID": "1", "alarm": "{alarm}"}}"#);
        let (status, answer) = http(
            &self.node.address,
            "POST /v3/maintenance/alarm HTTP/1.1\r\nHost: a",
            request.as_bytes(),
        );
        assert_eq!(status, 200, "{answer}");
    }
}

pub fn every_port_has_all_pages_with_their_parameters(member: &Member) {
    for (path, body) in [
        ("/health", r#"{"health":"true","reason":""}"#),
        (
            "/version",
            r#"{"etcdcluster":"3.7.0","etcdserver":"3.7.5","storage":"3.7.0"}"#,
        ),
        ("/livez", "alive\n"),
        ("/readyz", "ready\n"),
        ("/livez?verbose", "[+]serializable_read ok\nok\n"),
        ("/readyz?verbose", ALL_READY),
        ("/readyz?exclude=no_such_check", "ok\n"),
        ("/livez?verbose=1&exclude=serializable%5Fread", "ok\n"),
        ("/livez/serializable_read", "ok\n"),
        ("/readyz/data_corruption", "ok\n"),
        ("/readyz/serializable_read", "ok\n"),
        (
            "/readyz/linearizable_read?verbose",
            "[+]linearizable_read ok\nok\n",
        ),
        ("/readyz/non_learner", "ok\n"),
    ] {
        for port in &member.ports {
            let (status, found) = get(port, path);
            let as_json = |text: &str| serde_json::from_str::<serde_json::Value>(text).ok();
            let is_same =
                found == body || as_json(body).is_some_and(|json| as_json(&found) == Some(json));
            assert!(
                status == 200 && is_same,
                "{path} at {port}: {status} {found:?}"
            );
        }
    }
    member.answers("/livez/linearizable_read", 404, "");
    member.answers("/metrics", 200, "\netcd_server_has_leader 1\n");
    for port in &member.ports {
        let (status, answer) = http(port, "POST /health HTTP/1.1\r\nHost: a", b"");
        assert!(status == 405 && answer.contains("allow: GET"), "{answer}");
    }
}

#[test]
fn an_alarm_fails_the_probes_that_do_not_exclude_it_and_never_the_liveness() {
    let bed = BackupBed::new("");
    let member = Member::start(&[], |flags| bed.bootstrap("n1", flags));
    member.set_alarm("ACTIVATE", "NOSPACE");
    member.answers("/health", 503, "ALARM NOSPACE");
    member.answers(
        "/health?serializable=true&exclude=CORRUPT",
        503,
        "ALARM NOSPACE",
    );
    member.answers("/health?exclude=NOSPACE", 200, "true");
    member.answers("/readyz?verbose", 200, ALL_READY);

    member.set_alarm("ACTIVATE", "CORRUPT");
    member.answers("/health?exclude=NOSPACE", 503, "ALARM CORRUPT");
    member.answers("/health?exclude=NOSPACE&exclude=CORRUPT", 200, "true");
    member.answers("/readyz", 503, "CORRUPT");
    member.answers(
        "/readyz/data_corruption",
        503,
        "[-]data_corruption failed: alarm activated: CORRUPT\n",
    );
    member.answers("/readyz?exclude=data_corruption", 200, "ok");
    member.answers("/livez?verbose", 200, "ok");

    member.set_alarm("DEACTIVATE", "CORRUPT");
    member.answers("/readyz", 200, "ready");
}

#[test]
#[ignore = "long"]
fn without_a_quorum_only_the_serializable_checks_pass() {
    let bed = BackupBed::new("");
    let member = Member::start(&[], |flags| {
        // Dropping the others kills them.
        let [survivor, ..] = bed.cluster(THREE, [flags, &[FOLLOWING], &[FOLLOWING]]);
        survivor
    });
    wait_for("not ready", || {
        (get(&member.node.address, "/readyz").0 == 503).then_some(())
    });
    member.answers("/health", 503, "RAFT NO LEADER");
    member.answers("/health?notserializable=true", 503, "RAFT NO LEADER");
    member.answers("/health?exclude=NOSPACE&serializable=true", 200, "true");
    member.answers(
        "/readyz/linearizable_read",
        503,
        "[-]linearizable_read failed: ",
    );
    member.answers("/readyz?exclude=linearizable_read", 200, "ok");
    member.answers("/livez/serializable_read", 200, "ok");
}

#[test]
#[ignore = "long"]
fn an_observer_stays_ready_unless_the_probes_are_those_of_etcd() {
    let bed = BackupBed::new("");
    let first = Member::start(&["--etcd-probes"], |flags| bed.bootstrap("n1", flags));
    first.answers("/livez", 200, "ok\n");
    first.answers("/readyz", 200, "ok\n");

    let joining = ["--join", &first.node.address, "--as", "observer"];
    let observer = Member::start(&joining, |flags| bed.node("n2", flags));
    observer.answers("/readyz", 200, "ready\n");
    observer.answers("/readyz/non_learner", 503, "not supported for learner");

    let probing = [&joining[..], &["--etcd-probes"]].concat();
    let learner = Member::start(&probing, |flags| bed.node("n3", flags));
    learner.answers("/readyz", 503, "[-]non_learner failed");
    learner.answers("/readyz?exclude=non_learner", 200, "ok\n");
}

pub fn a_node_without_the_api_of_etcd_has_none_of_its_pages(node: &Node, metrics: &str) {
    for port in [&node.address, metrics] {
        assert_eq!(
            ["/health", "/version", "/readyz/non_learner"].map(|path| get(port, path).0),
            [404; 3]
        );
        assert_eq!(get(port, "/readyz?verbose"), (200, "ready\n".to_owned()));
        assert!(!get(port, "/metrics").1.contains("\netcd_"));
    }
}
