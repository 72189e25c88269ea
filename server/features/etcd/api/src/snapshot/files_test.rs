use std::fs::File;
use std::io::{ErrorKind, Read, Write};

use bytes::Bytes;
use calamus_proto::etcd::{authpb, importpb, mvccpb};

use super::bolt_writer::BoltWriter;
use super::page::{BRANCH, Header};
use super::schema::{self, Position};
use super::{Contents, SnapshotError, SnapshotFile, SnapshotWriter};

pub(super) type All = (Contents, Vec<importpb::Version>);

pub(super) fn put(revision: i64, sub: u32, key: &str, value_bytes: usize) -> importpb::Version {
    let key = key.to_owned().into();
    let value = vec![b'v'; value_bytes].into();
    let kv = mvccpb::KeyValue {
        key,
        create_revision: revision,
        mod_revision: revision,
        version: 1,
        value,
        lease: 0,
    };
    importpb::Version {
        sub,
        deleted: false,
        kv: Some(kv),
    }
}

fn delete(revision: i64, sub: u32, key: &str) -> importpb::Version {
    let kv = mvccpb::KeyValue {
        key: key.to_owned().into(),
        mod_revision: revision,
        ..Default::default()
    };
    importpb::Version {
        sub,
        deleted: true,
        kv: Some(kv),
    }
}

/// `count` versions, some of them deletes and some larger than a page.
pub(super) fn history(count: i64) -> All {
    let version = |n: i64| match (2 + n / 3, (n % 3) as u32, format!("key {n}")) {
        (revision, sub, key) if n % 7 == 6 => delete(revision, sub, &key),
        (revision, sub, key) => put(
            revision,
            sub,
            &key,
            if n % 50 == 9 { 9000 } else { n as usize % 90 },
        ),
    };
    let user = |name: &'static str| authpb::User {
        name: name.into(),
        password: "hash".into(),
        ..Default::default()
    };
    let role = authpb::Role {
        name: "root".into(),
        ..Default::default()
    };
    let accounts = importpb::Accounts {
        enabled: true,
        users: vec![user("ann"), user("root")],
        roles: vec![role],
    };
    let leases = [1, 300, i64::MAX, -5]
        .map(|id| importpb::Lease {
            id,
            ttl_seconds: 60,
        })
        .into();
    (
        Contents {
            revision: 2 + count / 3,
            compacted: 2,
            leases,
            accounts,
        },
        (0..count).map(version).collect(),
    )
}

fn bytes_of(mut file: File) -> Vec<u8> {
    let mut bytes = Vec::new();
    file.read_to_end(&mut bytes).unwrap();
    bytes
}

pub(super) fn file_of(bytes: &[u8]) -> File {
    let mut file = tempfile::tempfile().unwrap();
    file.write_all(bytes).unwrap();
    file
}

pub(super) fn write((contents, versions): &All, page_size: usize) -> Vec<u8> {
    let mut writer = SnapshotWriter::with_page_size(file_of(b""), page_size);
    versions
        .iter()
        .for_each(|version| writer.push(version).unwrap());
    bytes_of(writer.finish(contents).unwrap())
}

pub(super) fn read_file(file: File) -> Result<All, SnapshotError> {
    let file = SnapshotFile::open(file)?;
    Ok((file.contents()?, file.versions().collect::<Result<_, _>>()?))
}

pub(super) fn read(bytes: &[u8]) -> Result<All, SnapshotError> {
    read_file(file_of(bytes))
}

/// A snapshot from etcd 3.5.1, after these commands of `etcdctl`:
///
/// ```text
/// put a 1; put a 2; put gone x; del gone; compact --physical 3; put large <10,000 times x>
/// lease grant 600; put leased y --lease <it>; user add root:secret; user grant-role root root; role add reader
/// role grant-permission reader read a --prefix; user add ann --no-password; user grant-role ann reader; auth enable
/// ```
pub(super) const REAL_GZIP: &[u8] = include_bytes!("etcd-3.5.1.db.gz");

pub(super) fn real() -> Vec<u8> {
    let mut bytes = Vec::new();
    flate2::read::GzDecoder::new(REAL_GZIP)
        .read_to_end(&mut bytes)
        .unwrap();
    bytes
}

#[test]
fn a_snapshot_of_real_etcd_is_read_with_and_without_its_hash() {
    let bytes = real();
    let all = read(&bytes).unwrap();
    let (
        Contents {
            revision,
            compacted,
            leases,
            accounts,
        },
        versions,
    ) = &all;
    assert_eq!(
        (*revision, *compacted, leases.len(), leases[0].ttl_seconds),
        (7, 3, 1, 600)
    );
    let kvs: Vec<_> = versions
        .iter()
        .map(|version| version.kv.clone().unwrap())
        .collect();
    let keys: Vec<_> = kvs
        .iter()
        .map(|kv| (kv.mod_revision, str::from_utf8(&kv.key).unwrap()))
        .collect();
    assert_eq!(
        keys,
        [
            (3, "a"),
            (4, "gone"),
            (5, "gone"),
            (6, "large"),
            (7, "leased")
        ]
    );
    assert_eq!(
        (kvs[0].create_revision, kvs[0].version, &kvs[0].value[..]),
        (2, 2, &b"2"[..])
    );
    assert_eq!(versions[2], delete(5, 0, "gone"));
    assert_eq!(
        (&kvs[3].value[..], kvs[4].lease),
        (&[b'x'; 10_000][..], leases[0].id)
    );
    let [ann, root] = &accounts.users[..] else {
        panic!("{accounts:?}")
    };
    assert!(accounts.enabled && root.password.starts_with(b"$2a$") && ann.password.is_empty());
    assert_eq!(ann.roles, ["reader"]);
    assert_eq!(accounts.roles[0].key_permission[0].range_end, "b");

    assert_eq!(read(&bytes[..bytes.len() - 32]).unwrap(), all);
    assert_eq!(read(&write(&all, 4096)).unwrap(), all);
}

#[test]
fn what_is_written_is_read_with_any_page_size() {
    for (page_size, count) in [
        (512, 3000),
        (4096, 0),
        (4096, 1),
        (4096, 9000),
        (16 << 10, 500),
        (64 << 10, 2000),
    ] {
        let all = history(count);
        assert!(
            read(&write(&all, page_size)).unwrap() == all,
            "{count} versions in pages of {page_size}"
        );
    }
}

#[test]
fn the_revision_needs_no_version() {
    for (revision, compacted, versions) in [
        (1, 0, 0),
        (9, 0, 0),
        (9, 9, 0),
        (1 << 40, 0, 3),
        (1 << 40, 1 << 40, 3),
    ] {
        let all = (
            Contents {
                revision,
                compacted,
                ..Contents::default()
            },
            history(versions).1,
        );
        assert_eq!(read(&write(&all, 4096)).unwrap(), all);
    }
    assert_eq!(read(&write(&All::default(), 4096)).unwrap().0.revision, 1);
}

/// A database with no versions and these entries in its bucket `meta`.
fn with_meta(entries: &[(&[u8], &[u8])]) -> Result<All, SnapshotError> {
    let mut bolt = BoltWriter::new(file_of(b""), 4096);
    bolt.end_bucket(schema::VERSIONS).unwrap();
    entries
        .iter()
        .for_each(|(key, value)| bolt.push(key, value).unwrap());
    bolt.end_bucket(schema::META).unwrap();
    read_file(bolt.finish().unwrap().0)
}

#[test]
fn an_unfinished_compaction_counts_and_holds_the_revision() {
    let [finished, scheduled] = [4, 8].map(|revision| Position::start_of(revision).encode());
    let (contents, _) = with_meta(&[
        (schema::COMPACTION_FINISHED, &finished),
        (schema::COMPACTION_SCHEDULED, &scheduled),
    ])
    .unwrap();
    assert_eq!((contents.revision, contents.compacted), (8, 8));
}

#[test]
fn only_another_major_version_is_refused() {
    assert!(with_meta(&[(schema::STORAGE_VERSION, b"3.6.0")]).is_ok());
    assert!(with_meta(&[(schema::STORAGE_VERSION, b"")]).is_ok());
    let error = with_meta(&[(schema::STORAGE_VERSION, b"4.0.0")]).unwrap_err();
    assert!(error.to_string().contains("etcd 4.0.0"), "{error}");
}

/// bbolt panics when it deletes below such a branch.
#[test]
fn no_branch_has_one_child() {
    for (leaves, key_bytes) in
        (1..=50).flat_map(|leaves| [(leaves, 8), (leaves, 140), (leaves, 900)])
    {
        let mut bolt = BoltWriter::new(file_of(b""), 512);
        (0..leaves).for_each(|n| {
            bolt.push(&vec![n; key_bytes], &vec![0; 1440 - key_bytes])
                .unwrap()
        });
        bolt.end_bucket("tree").unwrap();
        let bytes = bytes_of(bolt.finish().unwrap().0);
        let mut offset = 0;
        while let Some(header) = Header::decode(&bytes[offset..]) {
            assert!(
                header.id == offset as u64 / 512 && (header.kind != BRANCH || header.count > 1)
            );
            offset += 512 * (1 + header.overflow as usize);
        }
    }
}

#[test]
fn accounts_are_sorted_as_etcd_expects() {
    let (mut contents, _) = history(0);
    let permission = |key: &'static str| authpb::Permission {
        key: key.into(),
        ..Default::default()
    };
    contents.accounts.users.reverse();
    contents.accounts.users[0].roles = vec!["z".into(), "root".into()];
    contents.accounts.roles[0].key_permission = vec![permission("b"), permission("a")];
    let accounts = read(&write(&(contents, Vec::new()), 4096))
        .unwrap()
        .0
        .accounts;
    assert_eq!(accounts.users[1].roles, ["root", "z"]);
    assert_eq!(
        accounts.roles[0].key_permission,
        [permission("a"), permission("b")]
    );
}

#[test]
fn the_writer_refuses_what_etcd_could_not_load() {
    let mut writer = SnapshotWriter::new(file_of(b""));
    writer.push(&put(5, 1, "a", 0)).unwrap();
    for wrong in [
        put(5, 1, "b", 0),
        delete(5, 1, "b"),
        put(4, 2, "b", 0),
        put(6, 0, "", 0),
        Default::default(),
    ] {
        assert_eq!(
            writer.push(&wrong).unwrap_err().kind(),
            ErrorKind::InvalidInput
        );
    }
    let behind = Contents {
        revision: 4,
        ..Contents::default()
    };
    assert_eq!(
        writer.finish(&behind).unwrap_err().kind(),
        ErrorKind::InvalidInput
    );

    let (mut nameless, _) = history(0);
    nameless.accounts.users[0].name = Bytes::new();
    assert_eq!(
        SnapshotWriter::new(file_of(b""))
            .finish(&nameless)
            .unwrap_err()
            .kind(),
        ErrorKind::InvalidInput
    );
}

#[test]
fn the_writer_replaces_a_longer_file() {
    let contents = history(0).0;
    let file = SnapshotWriter::new(file_of(&[7; 200_000]))
        .finish(&contents)
        .unwrap();
    assert!(bytes_of(file) == write(&(contents, Vec::new()), 4096));
}
