//! Replicas in a cluster with access control. `security/walk.rs` tries a replica's certificate on
//! every call.

use calamus_client::{Credentials, Txn};
use calamus_harness::lazy_channel_with;
use calamus_proto::etcd::etcdserverpb as etcd;
use calamus_proto::v1::kv_client::KvClient;
use calamus_proto::v1::watch_client::WatchClient;
use calamus_proto::v1::watch_request::Start;
use calamus_proto::v1::{GetRequest, WatchRequest};
use rustix::process::Signal;
use tonic::{Code, Status};

use super::{Bed, attempt, ok, refused, words};
use crate::common::{LIMIT, Node, calamus, content, stdout, wait_for};

const PASSWORD: &str = "open sesame, please";

struct Guarded {
    bed: Bed,
    n1: Node,
    certs: String,
}

impl Guarded {
    /// The user `ann` may read and write the tree `t`.
    fn start() -> Guarded {
        let bed = Bed::new();
        let certs = bed.dir("certs").display().to_string();
        ok(&format!(
            "pki init {certs} --node n1=127.0.0.1 --node s1=127.0.0.1 --user admin --user ann"
        ));
        for name in ["r1", "r2"] {
            ok(&format!("pki replica {certs} {name} --host 127.0.0.1"));
        }
        let n1 = bed.node("n1", &format!("--bootstrap --etcd --certs {certs}/n1"));
        let guarded = Guarded { bed, n1, certs };
        for command in [
            "auth enable",
            "role grant t --read --write --tree t",
            "put t k v",
        ] {
            ok(&guarded.as_admin(command, &guarded.n1));
        }
        let add = guarded.as_admin("user add ann --role t --set-password", &guarded.n1);
        assert!(
            calamus(&words(&add))
                .env("CALAMUS_NEW_PASSWORD", PASSWORD)
                .output()
                .unwrap()
                .status
                .success()
        );
        guarded
    }

    fn as_admin(&self, command: &str, node: &Node) -> String {
        format!(
            "{command} --certs {}/admin --endpoints {}",
            self.certs, node.address
        )
    }

    fn replica(&self, name: &str, of: &Node, flags: &str) -> Node {
        self.bed.replica(
            name,
            of,
            &format!("--etcd --certs {}/{name} {flags}", self.certs),
        )
    }

    fn certificate_of(&self, name: &str) -> Credentials {
        Credentials::from_dir(format!("{}/{name}", self.certs)).unwrap()
    }

    fn wait_for_status(&self, node: &Node, text: &str) {
        let command = self.as_admin("replica status", node);
        wait_for(text, || {
            stdout(&attempt(&command)).contains(text).then_some(())
        });
    }
}

async fn put(node: &Node, who: &Credentials, tree: &str) -> Result<(), Status> {
    let channel = lazy_channel_with(who.dialer(), &node.address, LIMIT).unwrap();
    let request = who
        .request(&channel, Txn::new().put(tree, "k", "new").request().clone())
        .await?;
    KvClient::new(channel).txn(request).await.map(drop)
}

async fn read(node: &Node, who: &Credentials) -> Result<(), Status> {
    let channel = lazy_channel_with(who.dialer(), &node.address, LIMIT).unwrap();
    let request = GetRequest {
        tree: "t".to_owned(),
        key: "k".into(),
        consistency: 1,
        at_least: None,
    };
    KvClient::new(channel).get(request).await.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long"]
async fn a_write_that_is_passed_on_has_only_its_callers_rights() {
    let guarded = Guarded::start();
    let anonymous = guarded.certificate_of("");
    let ann = anonymous.clone().with_password("ann", PASSWORD);
    // The stand-by's own certificate has every right.
    for node in [
        guarded.replica("r1", &guarded.n1, ""),
        guarded.replica("s1", &guarded.n1, "--standby"),
    ] {
        guarded.wait_for_status(&node, "following");
        put(&node, &ann, "t").await.unwrap();
        assert_eq!(
            put(&node, &ann, "other").await.unwrap_err().code(),
            Code::PermissionDenied
        );
        let referred = put(&node, &guarded.certificate_of("ann"), "other")
            .await
            .unwrap_err();
        assert!(
            referred.message().contains(&guarded.n1.address),
            "{referred}"
        );
        ok(&guarded.as_admin("put t k referred", &node));

        let channel = lazy_channel_with(anonymous.dialer(), &node.address, LIMIT).unwrap();
        let request = etcd::PutRequest {
            key: "e".into(),
            ..Default::default()
        };
        let refusal = etcd::kv_client::KvClient::new(channel)
            .put(request)
            .await
            .unwrap_err();
        assert!(
            refusal.message().contains("user name is empty"),
            "{refusal}"
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long"]
async fn a_revoked_replica_gets_nothing_more_and_stops_trusting_its_rights() {
    let guarded = Guarded::start();
    let n1 = &guarded.n1;
    let r1 = guarded.replica("r1", n1, "--rights-max-age-s 3");
    let r2 = guarded.replica("r2", &r1, "--delay 1h");
    let ann = guarded.certificate_of("ann");
    assert_eq!(
        read(&r2, &ann).await.unwrap_err().code(),
        Code::PermissionDenied
    );
    read(&r2, &guarded.certificate_of("admin")).await.unwrap();

    let channel = lazy_channel_with(ann.dialer(), &r1.address, LIMIT).unwrap();
    let request = WatchRequest {
        tree: "t".to_owned(),
        start: Some(Start::Now(Default::default())),
        ..WatchRequest::default()
    };
    let mut open_watch = WatchClient::new(channel)
        .watch(request)
        .await
        .unwrap()
        .into_inner();

    ok(&guarded.as_admin("replica revoke r1", n1));
    guarded.wait_for_status(&r1, "is revoked");
    guarded.wait_for_status(n1, "replicas: 1; not current: 0");
    let wait = calamus_harness::Wait::until("its rights are too old");
    while read(&r1, &ann).await.is_ok() {
        wait.pause().await.unwrap();
    }
    assert!(
        read(&r1, &ann)
            .await
            .unwrap_err()
            .message()
            .contains("--rights-max-age-s")
    );
    while open_watch.message().await.is_ok() {
        wait.pause().await.unwrap();
    }
    let export = attempt(&format!(
        "standby lost {} --certs {}/admin",
        r1.address, guarded.certs
    ));
    assert_eq!(export.status.code(), Some(4), "{export:?}");
    ok(&guarded.as_admin("replica allow r1", n1));
    guarded.wait_for_status(n1, "replicas: 2; not current: 0");
}

#[test]
#[ignore = "long"]
fn each_role_needs_its_kind_of_certificate_and_a_switch_keeps_the_users() {
    let guarded = Guarded::start();
    let Guarded { bed, n1, certs } = &guarded;
    let serve = format!(
        "serve --dir {} --listen 127.0.0.1:0 --replica-of {}",
        bed.dir("new").display(),
        n1.address
    );
    refused(
        &format!("{serve} --name s1 --certs {certs}/s1"),
        "pki replica",
    );
    refused(
        &format!("{serve} --name r1 --certs {certs}/r1 --standby"),
        "pki node",
    );
    refused(
        &format!("{serve} --name r2 --certs {certs}/r1"),
        "of the replica \"r1\"",
    );

    let s1 = guarded.replica("s1", n1, "--standby");
    refused(
        &format!("standby switch --to {} --certs {certs}/ann", s1.address),
        "may not",
    );
    ok(&format!(
        "standby switch --to {} --certs {certs}/admin",
        s1.address
    ));
    ok(&guarded.as_admin("put t k switched", n1));
}

#[test]
#[ignore = "long"]
fn a_user_can_promote_a_member_that_has_started_without_a_quorum() {
    let bed = Bed::new();
    let certs = bed.dir("certs").display().to_string();
    ok(&format!(
        "pki init {certs} --node n1=127.0.0.1 --node n2=127.0.0.1 --user admin"
    ));
    let mut n1 = bed.node("n1", &format!("--bootstrap --certs {certs}/n1"));
    let mut n2 = bed.node(
        "n2",
        &format!("--replica-of {} --standby --certs {certs}/n2", n1.address),
    );
    let admin = format!("--certs {certs}/admin");
    ok(&format!(
        "standby switch --to {},{} {admin}",
        n1.address, n2.address
    ));
    n2.process.end(Signal::KILL);
    n1.process.end(Signal::KILL);

    n1 = bed.restart("n1", &format!("--certs {certs}/n1"));
    ok(&format!(
        "standby promote --yes --to {} {admin}",
        n1.address
    ));
    ok(&format!("put t k v --endpoints {} {admin}", n1.address));
}

#[test]
#[ignore = "long"]
fn a_database_with_access_control_feeds_only_the_replicas_that_it_allows() {
    let guarded = Guarded::start();
    let Guarded { bed, n1, certs } = &guarded;
    let in_hr = |command: &str, node: &Node| {
        let address = &node.address;
        format!("{command} --database hr --certs {certs}/ann --endpoints {address}")
    };
    let shows = |command: &str, node: &Node, text: &str| {
        let line = in_hr(command, node);
        wait_for(text, || {
            stdout(&attempt(&line)).contains(text).then_some(())
        });
    };
    ok(&guarded.as_admin("database create hr --admin ann", n1));
    ok(&in_hr("auth disable", n1));
    let r1 = guarded.replica("r1", n1, "--replica-database hr");
    shows("replica status", &r1, "following");
    ok(&in_hr("auth enable", n1));
    shows("replica status", &r1, "has not allowed");

    // Neither the admin of `default` nor the right to the membership is enough.
    let allow = guarded.as_admin("replica allow r1 --database hr", n1);
    refused(&allow, "not a user");
    ok(&in_hr("role grant ops --membership", n1));
    ok(&in_hr("user add admin --role ops", n1));
    refused(&allow, "may not");
    ok(&in_hr("replica allow r1", n1));
    shows("replica status", n1, "allowed: r1");
    shows("replica status", &r1, "allowed: r1");

    let serve = format!(
        "serve --dir {} --name r2 --listen 127.0.0.1:0 --certs {certs}/r2 --replica-database hr",
        bed.dir("r2").display()
    );
    for parent in [n1, &r1] {
        refused(
            &format!("{serve} --replica-of {}", parent.address),
            "has not allowed",
        );
    }

    // The key is a stored format.
    let Guarded { bed, mut n1, .. } = guarded;
    n1.process.stop(Signal::TERM);
    let key = b"allowed/r1";
    let has_key = |bytes: &[u8]| bytes.windows(key.len()).any(|found| found == key);
    let files = content(&bed.dir("n1").join("databases"));
    assert!(files.iter().any(|(_, bytes)| has_key(bytes)));
}
