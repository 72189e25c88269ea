//! A start on a data directory of etcd.

use std::fs::File;
use std::path::Path;

use calamus_etcd::snapshot::{Contents, SnapshotWriter};
use calamus_proto::etcd::importpb::Version;
use calamus_proto::etcd::mvccpb::KeyValue;

use super::{Bed, Seat};
use crate::common::{content, run, run_ok, stderr, text};

const HASH_BYTES: u64 = 32;
/// A frame of etcd's log with entry 1, which is empty, as that of a new leader.
pub const NO_WRITE: &[u8] = b"\x08\0\0\0\0\0\0\0\x08\x02\x1a\x04\x10\x01\x18\x01";
/// A frame with entry 2, which puts the key `late`.
const WRITE: &[u8] = b"\x10\0\0\0\0\0\0\0\x08\x02\x1a\x0c\x18\x02\x22\x08\x22\x06\x0a\x04late";

/// Lays out a member whose `db` has the key `k`.
pub fn create_member(dir: &Path, log: &[u8]) {
    std::fs::create_dir_all(dir.join("member/snap")).unwrap();
    std::fs::create_dir_all(dir.join("member/wal")).unwrap();
    std::fs::write(
        dir.join("member/wal/0000000000000000-0000000000000000.wal"),
        log,
    )
    .unwrap();
    let file = File::options()
        .read(true)
        .write(true)
        .create_new(true)
        .open(dir.join("member/snap/db"));
    let mut writer = SnapshotWriter::new(file.unwrap());
    let pair = KeyValue {
        key: "k".into(),
        create_revision: 2,
        mod_revision: 2,
        version: 1,
        ..KeyValue::default()
    };
    writer
        .push(&Version {
            sub: 0,
            deleted: false,
            kv: Some(pair),
        })
        .unwrap();
    let file = writer
        .finish(&Contents {
            revision: 2,
            ..Contents::default()
        })
        .unwrap();
    file.set_len(file.metadata().unwrap().len() - HASH_BYTES)
        .unwrap();
}

/// The words of the command in `advice` that begins with `program`.
pub fn advised<'a>(advice: &'a str, program: &str) -> Vec<&'a str> {
    let (_, rest) = advice
        .split_once(&format!(": {program} "))
        .unwrap_or_else(|| panic!("{program}: {advice}"));
    rest.lines().next().unwrap().split(' ').collect()
}

#[tokio::test]
#[ignore = "long"]
async fn a_node_does_not_begin_empty_and_its_advice_imports_the_data() {
    let bed = Bed::new();
    let seat = Seat::new("a");
    let dir = bed.path("a");
    create_member(&dir, NO_WRITE);
    let before = content(&dir);
    let own = run(&[
        "serve",
        "--dir",
        text(&dir),
        "--name",
        "a",
        "--listen",
        &seat.peer,
        "--bootstrap",
    ]);
    assert!(
        !own.status.success() && stderr(&own).contains("calamus etcd import"),
        "{}",
        stderr(&own)
    );
    let advice = bed.refusal(&seat, &[]);
    assert_eq!(content(&dir), before);

    let moved = advised(&advice, "mv");
    std::fs::rename(moved[0], moved[1]).unwrap();
    let process = bed.start(&seat, &[]);
    run_ok(&advised(&advice, "calamus"));
    assert!(seat.has("k").await);
    drop(process);

    // A runbook for etcd restores a snapshot, and moves its folder into place.
    create_member(&dir, NO_WRITE);
    assert!(
        bed.refusal(&seat, &[])
            .contains("also holds a database of Calamus")
    );
}

#[tokio::test]
#[ignore = "long"]
async fn a_db_file_that_lags_its_log_is_neither_advised_nor_imported() {
    let bed = Bed::new();
    let [a, b] = ["a", "b"].map(Seat::new);
    create_member(&bed.path("a"), &[NO_WRITE, WRITE].concat());
    let advice = bed.refusal(&a, &[]);
    assert!(
        advice.contains("its log has 1 more") && advice.contains("etcdctl snapshot save FILE"),
        "{advice}"
    );
    assert_eq!(advised(&advice, "calamus")[2], "FILE");

    let separate = format!("--wal-dir={}", text(&bed.path("a/member/wal")));
    assert!(
        bed.refusal(&b, &[&separate])
            .contains("write-ahead log of etcd")
    );
    let _process = bed.start(&b, &[]);
    let import = run(&[
        "etcd",
        "import",
        text(&bed.path("a/member/snap/db")),
        "--endpoints",
        &b.peer,
    ]);
    assert!(
        stderr(&import).contains("may lack writes"),
        "{}",
        stderr(&import)
    );
    assert!(!b.has("k").await);
}
