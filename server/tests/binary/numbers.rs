//! A number that was handed out never comes again, after any restore, recovery or import.

use std::collections::HashSet;
use std::path::Path;

use calamus_proto::etcd::etcdserverpb::kv_client::KvClient;
use calamus_proto::etcd::etcdserverpb::{DeleteRangeRequest, RangeRequest};
use calamus_proto::v1::OpenSessionRequest;
use calamus_proto::v1::kv_client::KvClient as OwnKvClient;
use rustix::process::Signal;

use crate::common::{BackupBed, LIMIT, Node, channel, client, run, run_json, run_ok, stderr, text};
use crate::etcd::put_request;

/// Returns the revision.
async fn put(node: &Node, key: &str) -> i64 {
    KvClient::new(channel(&node.address))
        .put(put_request(key, ""))
        .await
        .unwrap()
        .into_inner()
        .header
        .unwrap()
        .revision
}

/// Returns the revision.
async fn delete(node: &Node, key: &'static str) -> i64 {
    let delete = DeleteRangeRequest {
        key: key.into(),
        ..DeleteRangeRequest::default()
    };
    KvClient::new(channel(&node.address))
        .delete_range(delete)
        .await
        .unwrap()
        .into_inner()
        .header
        .unwrap()
        .revision
}

/// What clients have seen so far.
#[derive(Default)]
struct Seen {
    revision: i64,
    fence: u64,
    ids: HashSet<u64>,
}

impl Seen {
    /// Takes numbers of each kind, and checks that they are new.
    async fn take_more(&mut self, node: &Node) {
        let client = client(&node.address).await;
        for _ in 0..3 {
            let revision = put(node, "k").await;
            assert!(
                revision > self.revision,
                "revision {revision} after {}",
                self.revision
            );
            self.revision = revision;

            let lock = client.tree("locks").lock("l", LIMIT).await.unwrap();
            assert!(
                lock.fence() > self.fence,
                "fence {} after {}",
                lock.fence(),
                self.fence
            );
            self.fence = lock.fence();
            assert!(self.ids.insert(lock.lease().id()));
            lock.release().await.unwrap();

            let session = OwnKvClient::new(channel(&node.address))
                .open_session(OpenSessionRequest::default())
                .await
                .unwrap();
            assert!(self.ids.insert(session.into_inner().session_id));
        }
    }
}

/// Returns the id of the backup.
fn back_up(node: &Node) -> String {
    let made = run_json(&[
        "backup",
        "full",
        "--target",
        "near",
        "--node",
        &node.address,
    ])
    .unwrap();
    made["backup"]["id"].as_str().unwrap().to_owned()
}

fn restore(bed: &BackupBed, backup: &str, name: &str) -> Node {
    let dir = bed.dir(name);
    run_ok(&[
        "restore",
        "--from",
        &bed.place,
        "--backup",
        backup,
        "--to",
        text(&dir),
        "--name",
        name,
    ]);
    Node::start(&dir, &["--etcd"])
}

fn export(node: &Node, file: &Path) {
    run_ok(&["etcd", "export", text(file), "--endpoints", &node.address]);
}

#[tokio::test]
#[ignore = "long"]
async fn restores_in_any_order_and_a_recovery_repeat_no_number() {
    let bed = BackupBed::new("");
    let mut seen = Seen::default();
    let old = bed.bootstrap("old", &["--etcd"]);
    old.put("before", "etcd");
    let before_etcd = back_up(&old);
    seen.take_more(&old).await;
    let newer = back_up(&old);
    seen.take_more(&old).await;
    drop(old);

    for (name, backup) in [
        ("a", &before_etcd),
        ("b", &newer),
        ("c", &newer),
        ("d", &before_etcd),
    ] {
        let mut node = restore(&bed, backup, name);
        seen.take_more(&node).await;
        node.process.stop(Signal::TERM);
    }

    // The directory `a` lacks all that came later, like the survivor of a lost majority.
    let dir = bed.dir("a");
    let report = run_json(&["cluster", "recover", "--dir", text(&dir)]).unwrap();
    let cluster_id = report["cluster_id"].as_str().unwrap();
    run_ok(&[
        "cluster",
        "recover",
        "--dir",
        text(&dir),
        "--i-accept-loss",
        cluster_id,
    ]);
    seen.take_more(&Node::start(&dir, &["--etcd"])).await;
}

#[tokio::test]
#[ignore = "long"]
async fn restores_after_an_import_repeat_no_number() {
    let bed = BackupBed::new("");
    let file = bed.dir("etcd.db");
    let source = bed.bootstrap("source", &["--etcd"]);
    put(&source, "k").await;
    export(&source, &file);

    let mut seen = Seen::default();
    let moved = bed.bootstrap("moved", &["--etcd"]);
    run_ok(&["etcd", "import", text(&file), "--endpoints", &moved.address]);
    let backup = back_up(&moved);
    seen.take_more(&moved).await;
    for name in ["first", "second"] {
        seen.take_more(&restore(&bed, &backup, name)).await;
    }
}

#[tokio::test]
#[ignore = "long"]
async fn an_import_after_a_trial_continues_above_it() {
    let bed = BackupBed::new("");
    let file = bed.dir("etcd.db");
    let source = bed.bootstrap("source", &["--etcd"]);
    let mut exported = 0;
    for _ in 0..5 {
        exported = put(&source, "real").await;
    }
    export(&source, &file);

    for (name, trial_puts, keeps_revision) in [("short", 1, true), ("long", 10, false)] {
        let node = bed.bootstrap(name, &["--etcd"]);
        for _ in 0..trial_puts {
            put(&node, "trial").await;
        }
        let import = [
            "etcd",
            "import",
            text(&file),
            "--keep-revision",
            "--endpoints",
            &node.address,
        ];
        assert!(
            stderr(&run(&import)).contains("etcdctl del"),
            "a key is never dropped"
        );
        let handed_out = delete(&node, "trial").await;

        let said = run_ok(&import);
        assert_eq!(
            said.contains("watchers can resume"),
            keeps_revision,
            "{said}"
        );
        let read = |revision| RangeRequest {
            key: "real".into(),
            revision,
            ..RangeRequest::default()
        };
        let mut kv = KvClient::new(channel(&node.address));
        assert_eq!(
            kv.range(read(0)).await.unwrap().into_inner().kvs[0].mod_revision,
            exported
        );
        assert!(
            kv.range(read(handed_out))
                .await
                .unwrap_err()
                .message()
                .contains("compacted")
        );
        let next = put(&node, "new").await;
        assert!(next > handed_out);
        assert_eq!(next == exported + 1, keeps_revision);
    }
}
