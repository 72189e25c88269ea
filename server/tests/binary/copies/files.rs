//! The dump of a database as a file: stored, large, cut off, and loaded where it came from.

use calamus_commands::common::block_on;
use calamus_proto::etcd::etcdserverpb::kv_client::KvClient;
use calamus_proto::etcd::etcdserverpb::lease_client::LeaseClient;
use calamus_proto::etcd::etcdserverpb::{LeaseRevokeRequest, RangeRequest};

use super::table::{ROWS, TREE, put_into_etcd};
use super::{lone_node, path};
use crate::common::{BackupBed, channel, client, wait_for};

/// Version 0.2.0 has dumped the state of `table::make_all`. Every later version must load it.
const STORED: &str = "tests/fixtures/database-1.dump";
/// The rows that the table had then.
const STORED_ROWS: usize = 9;

#[test]
fn a_stored_dump_of_version_1_is_loaded() {
    let bed = BackupBed::new("");
    let (_n1, remote) = lone_node(&bed, "n1");
    remote.ok(&format!("database load {STORED}"));
    for row in &ROWS[..STORED_ROWS] {
        (row.check)(&remote, TREE);
    }
}

#[test]
fn a_large_dump_is_loaded_whole_or_not_at_all() {
    let bed = BackupBed::new("");
    let (n1, source) = lone_node(&bed, "n1");
    let target = source.create("copy");
    let largest = "v".repeat(calamus_engine::MAX_VALUE_BYTES);
    block_on(async {
        client(&n1.address)
            .await
            .put("blobs", "k", largest.clone())
            .await
            .unwrap()
    });
    let many: Vec<_> = (0..5_000).map(|number| number.to_string()).collect();
    source.ok(&format!("values add sets k {}", many.join(" ")));
    let file = path(&bed, "all");
    source.ok(&format!("database dump {file}"));

    let whole = std::fs::read(&file).unwrap();
    let cut = path(&bed, "cut");
    std::fs::write(&cut, &whole[..whole.len() - 1]).unwrap();
    target.refuses(&format!("database load {cut}"), "cut off");
    assert!(!target.ok("trees").contains("blobs"));

    target.ok(&format!("database load {file}"));
    assert!(target.ok("get blobs k") == largest);
    assert!(target.ok("values list sets") == source.ok("values list sets"));
    target.refuses(&format!("database load {file}"), "needs an empty database");
}

#[test]
fn a_load_into_its_own_database_repeats_no_site_of_counters_and_no_revision() {
    let bed = BackupBed::new("");
    let (n1, remote) = lone_node(&bed, "n1");
    let file = path(&bed, "all");
    let later = path(&bed, "later");
    remote.ok("counter add views home 1");
    block_on(put_into_etcd(&remote));
    remote.ok(&format!("database dump {file}"));
    remote.ok("counter add views home 10");
    std::fs::write(&later, remote.ok("counter export views")).unwrap();

    remote.refuses(&format!("database load {file}"), "has counters");
    remote.ok("counter drop views --yes");
    let revoked = block_on(async {
        LeaseClient::new(channel(&n1.address))
            .lease_revoke(LeaseRevokeRequest { id: 7 })
            .await
    });
    let last_revision = revoked.unwrap().into_inner().header.unwrap().revision;
    remote.ok(&format!("database load {file}"));

    remote.ok("counter add views home 100");
    remote.ok(&format!("counter merge views {later}"));
    assert_eq!(remote.ok("counter get views home"), "111\n");
    let range = RangeRequest {
        key: "pod".into(),
        ..RangeRequest::default()
    };
    let found = wait_for("etcd's API answers", || {
        block_on(async {
            KvClient::new(channel(&n1.address))
                .range(range.clone())
                .await
                .ok()
        })
    });
    assert!(found.into_inner().header.unwrap().revision > last_revision);
}
