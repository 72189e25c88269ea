//! The fuzz targets of the files that etcd has written.

use std::fs;

use bytes::Bytes;
use calamus_fuzz::Fuzz;
use calamus_proto::etcd::etcdserverpb::compare::{CompareTarget, TargetUnion};
use calamus_proto::etcd::etcdserverpb::request_op::Request as Operation;
use calamus_proto::etcd::etcdserverpb::{
    CompactionRequest, Compare, DeleteRangeRequest, LeaseGrantRequest, LeaseRevokeRequest,
    PutRequest, RangeRequest, RequestOp, TxnRequest,
};
use prost::Message;
use prost::encoding::{bytes as bytes_field, message};
use serde_json::json;
use tempfile::TempDir;

use super::files_test::{All, history, read, write};
use super::frames::{
    CHECKSUM_RECORD, ENTRY_RECORD, Entry, IDS_RECORD, REQUEST_ENTRY, Record, STATE_RECORD,
    read_records,
};
use super::raft_log::{Base, Ids, MemberChange, MemberIds};
use super::{Backlog, checksum};
use crate::takeover::StoppedMember;

const PAGE_BYTES: usize = 512;

/// A database without its hash, which holds no entry of the log.
fn database(change: impl FnOnce(&mut All)) -> Vec<u8> {
    let mut all = history(8);
    all.0.accounts.enabled = false;
    change(&mut all);
    let mut bytes = write(&all, PAGE_BYTES);
    bytes.truncate(bytes.len() - checksum::LENGTH as usize);
    bytes
}

/// What is read from a database can be written and read again. A log is replayed on it too.
#[test]
fn fuzz_etcd_snapshot() {
    let member = Member::new();
    Fuzz::new([database(|_| {})]).mutations(300).run(|bytes| {
        let all = read(bytes).ok()?;
        let (contents, versions) = read(&write(&all, 4096)).unwrap();
        assert_eq!(contents.revision, all.0.revision);
        assert_eq!((contents.leases, versions), (all.0.leases, all.1));
        member.store("db", bytes);
        let _ = StoppedMember::read(member.0.path(), member.0.path(), |_| {});
        Some(())
    });
}

#[test]
fn numbers_that_the_next_write_would_overflow_are_refused() {
    let member = Member::new();
    assert!(member.read().is_some());
    member.store("db", &database(|all| all.0.revision = i64::MAX));
    assert!(member.read().is_none());
    let last_version = |all: &mut All| all.1[1].kv.as_mut().unwrap().version = i64::MAX;
    member.store("db", &database(last_version));
    assert!(member.read().is_none());
}

/// The directory of a stopped member.
struct Member(TempDir);

impl Member {
    fn new() -> Member {
        let member = Member(tempfile::tempdir().unwrap());
        member.store("db", &database(|_| {}));
        member.store("0.wal", &log_of(&records()));
        member
    }

    fn store(&self, name: &str, bytes: &[u8]) {
        fs::write(self.0.path().join(name), bytes).unwrap();
    }

    /// Revisions ascend, and the two readers of the log agree on whether it has writes.
    fn read(&self) -> Option<()> {
        let folder = self.0.path();
        let backlog = Backlog::read(&folder.join("db"), folder);
        let member = StoppedMember::read(folder, folder, |_| {}).ok()?;
        let mut last = (0, 0);
        for version in member.versions() {
            let version = version.expect("it was read before");
            let place = (version.kv.unwrap().mod_revision, version.sub);
            assert!(last < place && place.0 <= member.contents.revision);
            last = place;
        }
        let has_replayed = member.contents.revision > history(8).0.revision;
        let backlog = backlog.expect("it checks less");
        assert!(backlog.writes > 0 || !has_replayed);
        Some(())
    }
}

fn field(number: u32, content: &impl Message) -> Vec<u8> {
    let mut encoded = Vec::new();
    message::encode(number, content, &mut encoded);
    encoded
}

fn bytes_at(number: u32, content: impl Into<Vec<u8>>) -> Vec<u8> {
    let mut encoded = Vec::new();
    bytes_field::encode(number, &content.into(), &mut encoded);
    encoded
}

/// One request of each kind that a takeover replays, and a member's name in both forms.
fn requests() -> Vec<Vec<u8>> {
    let put = PutRequest {
        key: "key 1".into(),
        lease: 7,
        ..PutRequest::default()
    };
    let delete = DeleteRangeRequest {
        key: "key 2".into(),
        range_end: "key 4".into(),
        ..DeleteRangeRequest::default()
    };
    let one = |operation| {
        vec![RequestOp {
            request: Some(operation),
        }]
    };
    let inner = TxnRequest {
        compare: vec![Compare {
            key: "key 1".into(),
            target: CompareTarget::Version.into(),
            target_union: Some(TargetUnion::Version(2)),
            ..Compare::default()
        }],
        success: one(Operation::RequestPut(put.clone())),
        failure: one(Operation::RequestRange(RangeRequest::default())),
    };
    let txn = TxnRequest {
        success: one(Operation::RequestTxn(inner)),
        ..TxnRequest::default()
    };
    let compaction = CompactionRequest {
        revision: 3,
        ..CompactionRequest::default()
    };
    let name = [vec![0x08, 2], bytes_at(2, bytes_at(1, "b"))].concat();
    vec![
        field(8, &LeaseGrantRequest { ttl: 60, id: 7 }),
        field(4, &put),
        field(5, &delete),
        field(6, &txn),
        field(7, &compaction),
        field(9, &LeaseRevokeRequest { id: 7 }),
        bytes_at(1301, name),
        [
            bytes_at(2, "PUT"),
            bytes_at(3, "/0/members/1/attributes"),
            bytes_at(4, r#"{"name":"a"}"#),
        ]
        .concat(),
    ]
}

/// The records of a log. Each is its kind in one byte, and then its data.
fn records() -> Vec<Vec<u8>> {
    const MEMBERS_ENTRY: i32 = 1;
    const COMMITTED_UP_TO_2: &[u8] = b"\x18\x02";
    let change = |kind| MemberChange {
        kind,
        member: 2,
        description: r#"{"id":2,"peerURLs":["http://b:1"],"isPromote":false}"#.into(),
    };
    let changes = [MemberChange::LEARNER, MemberChange::UPDATE]
        .map(|kind| (MEMBERS_ENTRY, change(kind).encode_to_vec()));
    let requests = requests().into_iter().map(|data| (REQUEST_ENTRY, data));

    let record = |kind: i64, data: &[u8]| [&[kind as u8], data].concat();
    let ids = Ids {
        member: 1,
        cluster: 9,
    };
    let mut records = vec![
        record(CHECKSUM_RECORD, b""),
        record(IDS_RECORD, &ids.encode_to_vec()),
    ];
    for (index, (kind, data)) in (1..).zip(changes.into_iter().chain(requests)) {
        let entry = Entry {
            kind,
            term: 2,
            index,
            data: data.into(),
        };
        records.push(record(ENTRY_RECORD, &entry.encode_to_vec()));
    }
    records.push(record(STATE_RECORD, COMMITTED_UP_TO_2));
    records
}

/// A file of the log, with valid checksums.
fn log_of(records: &[impl AsRef<[u8]>]) -> Vec<u8> {
    let mut log = Vec::new();
    let mut checksum = 0;
    for record in records {
        let (kind, data) = record.as_ref().split_first().unwrap_or((&0, &[]));
        checksum = crc32c::crc32c_append(checksum, data);
        let record = Record {
            kind: (*kind).into(),
            checksum,
            data: Bytes::copy_from_slice(data),
        }
        .encode_to_vec();
        let padding = record.len().next_multiple_of(8) - record.len();
        let mark = if padding > 0 {
            0x80 | padding as u64
        } else {
            0
        };
        log.extend((mark << 56 | record.len() as u64).to_le_bytes());
        log.extend(record);
        log.resize(log.len() + padding, 0);
    }
    log
}

/// The content of a `.snap` file, without its checksum.
fn snap() -> Vec<u8> {
    let member = json!({"Children": {
        "raftAttributes": {"Value": r#"{"peerURLs":["http://a:1"]}"#},
        "attributes": {"Value": r#"{"name":"a"}"#},
    }});
    let cluster = json!({"Children": {
        "members": {"Children": {"1": member}},
        "removed_members": {"Children": {"f": {}}},
    }});
    let store = json!({"Root": {"Children": {"0": cluster}}});
    let base = Base {
        members: MemberIds {
            voters: vec![1],
            learners: Vec::new(),
        },
        index: 0,
        term: 1,
    };
    [bytes_at(1, store.to_string()), field(2, &base)].concat()
}

/// The input is a file of the log. No record is larger than its frame.
#[test]
fn fuzz_etcd_log_frames() {
    let member = Member::new();
    let sample = [log_of(&records()), vec![0; 16]].concat();
    Fuzz::new([sample]).mutations(300).run(|bytes| {
        member.store("0.wal", bytes);
        let mut data_bytes = 0;
        let end = read_records(&member.0.path().join("0.wal"), |record| {
            data_bytes += record.data.len();
            true
        });
        assert!(end.is_ok() && data_bytes <= bytes.len());
        member.read()
    });
}

/// The first part is the `.snap` file, and the others are records. All get valid checksums.
#[test]
fn fuzz_etcd_member() {
    let member = Member::new();
    let sample = calamus_fuzz::join([snap()].into_iter().chain(records()));
    Fuzz::new([sample]).mutations(300).run(|input| {
        let parts = calamus_fuzz::split(input);
        let mut snap_file = Vec::new();
        prost::encoding::uint32::encode(1, &crc32c::crc32c(parts[0]), &mut snap_file);
        snap_file.extend(bytes_at(2, parts[0]));
        member.store("0.snap", &snap_file);
        member.store("0.wal", &log_of(&parts[1..]));
        member.read()
    });
}
