//! How to make each kind of state, and how to see it.

use std::time::Duration;

use calamus_commands::common::block_on;
use calamus_host::feature::state_of;
use calamus_proto::etcd::etcdserverpb::kv_client::KvClient;
use calamus_proto::etcd::etcdserverpb::lease_client::LeaseClient;
use calamus_proto::etcd::etcdserverpb::{LeaseGrantRequest, PutRequest, RangeRequest};
use calamus_replication::layer::{OnDump, StateKind};

use super::Remote;
use crate::common::{channel, wait_for};

/// The tree of a client that has all state which belongs to a tree.
pub const TREE: &str = "users";

pub struct Row {
    /// The tree of its [`StateKind`].
    pub declared_as: &'static str,
    pub make: fn(&Remote),
    /// Panics unless the state is there, if the client's tree has this name.
    pub check: fn(&Remote, &str),
    /// A command that writes `FILE` or stdout, and one that reads `FILE`.
    pub export: Option<[&'static str; 2]>,
    /// What the dump of [`TREE`] or its own export says, if that leaves a part out.
    pub export_says: Option<&'static str>,
    /// For each list, one line of the report of lost writes has all its texts.
    pub lost: &'static [&'static [&'static str]],
}

impl Row {
    pub fn kind(&self) -> &'static StateKind {
        let kinds = state_of(&calamus_server::features().create());
        kinds.of_tree(self.declared_as).unwrap()
    }
}

pub const ROWS: &[Row] = &[
    Row {
        declared_as: "$leases.expiry",
        make: |remote| {
            remote.ok(r#"put users ann {"mail":"a@example.org","job":"rowing"} --ttl 100h"#);
        },
        check: |remote, tree| {
            let left =
                humantime::parse_duration(remote.ok(&format!("ttl {tree} ann")).trim()).unwrap();
            assert!(
                left.abs_diff(Duration::from_hours(100)) < Duration::from_hours(1),
                "{left:?}"
            );
        },
        export: Some(["dump users FILE", "load FILE --tree users"]),
        export_says: None,
        lost: &[&[r#""key":"ann""#, r#""expires":true"#]],
    },
    Row {
        declared_as: "$leases",
        make: |remote| {
            let lease = remote.ok("lease grant 100h");
            remote.ok(&format!(
                r#"put users bob {{"mail":"b@example.org"}} --lease {}"#,
                lease.trim()
            ));
        },
        check: |remote, tree| {
            let listed = remote.ok("lease list");
            let lease = listed
                .split_whitespace()
                .find(|word| word.parse::<u64>().is_ok());
            remote.ok(&format!("get {tree} bob"));
            remote.ok(&format!("lease revoke {}", lease.unwrap()));
            assert_eq!(
                remote.run(&format!("get {tree} bob")).status.code(),
                Some(4)
            );
        },
        export: None,
        export_says: Some("lease"),
        lost: &[&[r#""key":"bob""#, r#""lease":"#]],
    },
    Row {
        declared_as: "$previous",
        make: |remote| drop(remote.ok("keep-previous users")),
        check: |remote, tree| {
            assert_eq!(
                remote.ok(&format!("keep-previous {tree}")),
                "nothing to change\n"
            )
        },
        export: None,
        export_says: None,
        lost: &[&["keep_previous", "users"]],
    },
    Row {
        declared_as: "$index",
        make: |remote| drop(remote.ok("index create users by_mail mail --unique")),
        check: |remote, tree| {
            let found = remote.ok(&format!("index query {tree} by_mail --keys"));
            assert!(found.starts_with("ann\n"), "{found}");
        },
        export: Some(["index export users", "index import FILE"]),
        export_says: None,
        lost: &[&["create_index", "by_mail"]],
    },
    Row {
        declared_as: "$indexed",
        make: |_| {},
        check: |remote, tree| {
            remote.refuses(
                &format!(r#"put {tree} eve {{"mail":"a@example.org"}}"#),
                "by_mail",
            )
        },
        export: None,
        export_says: None,
        lost: &[],
    },
    Row {
        declared_as: "$text",
        make: |remote| drop(remote.ok("text create users jobs job --language english")),
        check: |remote, tree| {
            assert_eq!(
                remote.ok(&format!("text search {tree} jobs rows --keys")),
                "ann\n"
            )
        },
        export: Some(["text export users", "text import FILE"]),
        export_says: None,
        lost: &[&["create_index", "jobs"]],
    },
    Row {
        declared_as: "$counters",
        make: |remote| drop(remote.ok("counter add views home 100")),
        check: |remote, _| assert_eq!(remote.ok("counter add views home 1"), "101\n"),
        export: Some(["counter export views", "counter merge views FILE"]),
        export_says: None,
        lost: &[&["views", "home", r#""value":"100""#]],
    },
    Row {
        declared_as: "$series",
        make: |remote| {
            remote.ok(r#"series add weather temp{city="Oslo"} -3.5 --at 2024-01-01"#);
            remote.ok(r#"series add weather temp{city="Oslo"} 77.25 --at 2024-06-01"#);
            remote.ok("series retention weather --samples 10d --rollups forever --at-once");
        },
        check: |remote, _| {
            let samples = remote.ok("series query weather");
            assert!(samples.contains("77.25"), "{samples}");
            let rollups = remote.ok("series query weather --by day");
            assert!(
                rollups.contains("77.25") && rollups.contains("-3.5"),
                "{rollups}"
            );
            assert!(remote.ok("series retention weather").contains("10d"));
        },
        export: Some(["series export weather", "series import weather FILE"]),
        export_says: Some("retention"),
        lost: &[&["weather", "Oslo", "77.25"], &["weather", "set_retention"]],
    },
    Row {
        declared_as: "$etcd",
        make: |remote| block_on(put_into_etcd(remote)),
        check: |remote, _| {
            // After a salvage, the revision jumps first.
            let range = RangeRequest {
                key: "pod".into(),
                ..RangeRequest::default()
            };
            let found = wait_for("etcd's API answers", || {
                block_on(async {
                    KvClient::new(channel(&remote.address))
                        .range(range.clone())
                        .await
                        .ok()
                })
            });
            let pair = &found.get_ref().kvs[0];
            assert_eq!(
                (&pair.value[..], pair.lease, pair.mod_revision),
                (&b"running"[..], 7, 2)
            );
        },
        export: Some(["etcd export FILE", "etcd import FILE"]),
        export_says: None,
        lost: &[&["pod", "running", r#""lease":"7""#]],
    },
];

pub async fn put_into_etcd(remote: &Remote) {
    let channel = channel(&remote.address);
    let grant = LeaseGrantRequest {
        ttl: 360_000,
        id: 7,
    };
    LeaseClient::new(channel.clone())
        .lease_grant(grant)
        .await
        .unwrap();
    let put = PutRequest {
        key: "pod".into(),
        value: "running".into(),
        lease: 7,
        ..PutRequest::default()
    };
    KvClient::new(channel).put(put).await.unwrap();
}

pub fn make_all(remote: &Remote) {
    remote.ok("values add tags ann early tall");
    for row in ROWS {
        (row.make)(remote);
    }
}

pub fn check_all(remote: &Remote) {
    assert_eq!(remote.ok("values list tags").lines().count(), 2);
    for row in ROWS {
        println!("checking {}", row.declared_as);
        (row.check)(remote, TREE);
    }
}

#[test]
fn each_kind_of_data_has_a_row_with_its_export() {
    for kind in state_of(&calamus_server::features().create()).iter() {
        if !matches!(kind.dump, OnDump::Copied { .. }) {
            continue;
        }
        let row = ROWS.iter().find(|row| row.declared_as == kind.tree);
        let row = row.unwrap_or_else(|| panic!("{} needs a row in this table", kind.tree));
        match kind.export {
            Some(command) => assert!(row.export.unwrap()[0].starts_with(command)),
            None => assert!(row.export.is_none()),
        }
    }
}
