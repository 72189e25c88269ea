//! How to make each kind of state, and how to see it.

use std::time::Duration;

use calamus_commands::common::block_on;
use calamus_host::feature::state_of;
use calamus_proto::etcd::etcdserverpb::kv_client::KvClient;
use calamus_proto::etcd::etcdserverpb::lease_client::LeaseClient;
use calamus_proto::etcd::etcdserverpb::{LeaseGrantRequest, PutRequest, RangeRequest};
use calamus_replication::layer::{OnDump, StateKind};

use super::Place;
use crate::common::{channel, wait_for};

/// The tree of a client that has all state which belongs to a tree.
pub const TREE: &str = "users";

pub struct Row {
    /// The tree of its [`StateKind`].
    pub declared_as: &'static str,
    pub make: fn(&Place),
    /// Panics unless the state is there, if the client's tree has this name.
    pub check: fn(&Place, &str),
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
        make: |place| {
            place.ok(r#"put users ann {"mail":"a@example.org","job":"rowing"} --ttl 100h"#);
        },
        check: |place, tree| {
            let left =
                humantime::parse_duration(place.ok(&format!("ttl {tree} ann")).trim()).unwrap();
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
        make: |place| {
            let lease = place.ok("lease grant 100h");
            place.ok(&format!(
                r#"put users bob {{"mail":"b@example.org"}} --lease {}"#,
                lease.trim()
            ));
        },
        check: |place, tree| {
            let listed = place.ok("lease list");
            let lease = listed
                .split_whitespace()
                .find(|word| word.parse::<u64>().is_ok());
            place.ok(&format!("get {tree} bob"));
            place.ok(&format!("lease revoke {}", lease.unwrap()));
            assert_eq!(place.run(&format!("get {tree} bob")).status.code(), Some(4));
        },
        export: None,
        export_says: Some("lease"),
        lost: &[&[r#""key":"bob""#, r#""lease":"#]],
    },
    Row {
        declared_as: "$previous",
        make: |place| drop(place.ok("keep-previous users")),
        check: |place, tree| {
            assert_eq!(
                place.ok(&format!("keep-previous {tree}")),
                "nothing to change\n"
            )
        },
        export: None,
        export_says: None,
        lost: &[&["keep_previous", "users"]],
    },
    Row {
        declared_as: "$index",
        make: |place| drop(place.ok("index create users by_mail mail --unique")),
        check: |place, tree| {
            let found = place.ok(&format!("index query {tree} by_mail --keys"));
            assert!(found.starts_with("ann\n"), "{found}");
        },
        export: Some(["index export users", "index import FILE"]),
        export_says: None,
        lost: &[&["create_index", "by_mail"]],
    },
    Row {
        declared_as: "$indexed",
        make: |_| {},
        check: |place, tree| {
            place.refuses(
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
        make: |place| drop(place.ok("text create users jobs job --language english")),
        check: |place, tree| {
            assert_eq!(
                place.ok(&format!("text search {tree} jobs rows --keys")),
                "ann\n"
            )
        },
        export: Some(["text export users", "text import FILE"]),
        export_says: None,
        lost: &[&["create_index", "jobs"]],
    },
    Row {
        declared_as: "$counters",
        make: |place| drop(place.ok("counter add views home 100")),
        check: |place, _| assert_eq!(place.ok("counter add views home 1"), "101\n"),
        export: Some(["counter export views", "counter merge views FILE"]),
        export_says: None,
        lost: &[&["views", "home", r#""value":"100""#]],
    },
    Row {
        declared_as: "$series",
        make: |place| {
            place.ok(r#"series add weather temp{city="Oslo"} -3.5 --at 2024-01-01"#);
            place.ok(r#"series add weather temp{city="Oslo"} 77.25 --at 2024-06-01"#);
            place.ok("series retention weather --samples 10d --rollups forever --at-once");
        },
        check: |place, _| {
            let samples = place.ok("series query weather");
            assert!(samples.contains("77.25"), "{samples}");
            let rollups = place.ok("series query weather --by day");
            assert!(
                rollups.contains("77.25") && rollups.contains("-3.5"),
                "{rollups}"
            );
            assert!(place.ok("series retention weather").contains("10d"));
        },
        export: Some(["series export weather", "series import weather FILE"]),
        export_says: Some("retention"),
        lost: &[&["weather", "Oslo", "77.25"], &["weather", "set_retention"]],
    },
    Row {
        declared_as: "$etcd",
        make: |place| block_on(put_into_etcd(place)),
        check: |place, _| {
            // After a salvage, the revision jumps first.
            let range = RangeRequest {
                key: "pod".into(),
                ..RangeRequest::default()
            };
            let found = wait_for("etcd's API answers", || {
                block_on(async {
                    KvClient::new(channel(&place.address))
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

pub async fn put_into_etcd(place: &Place) {
    let channel = channel(&place.address);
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

pub fn make_all(place: &Place) {
    place.ok("values add tags ann early tall");
    for row in ROWS {
        (row.make)(place);
    }
}

pub fn check_all(place: &Place) {
    assert_eq!(place.ok("values list tags").lines().count(), 2);
    for row in ROWS {
        println!("checking {}", row.declared_as);
        (row.check)(place, TREE);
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
