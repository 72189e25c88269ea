//! Locks and abandoned uploads in a bucket.

use std::fs::File;
use std::path::PathBuf;
use std::time::{Duration, SystemTime};

use calamus_engine::backup::{BackupStore, LockMode};
use calamus_server::backup::object::{BucketStore, PIECE_BYTES, RetryPolicy};

use crate::common::{content, text};
use crate::s3::{BUCKET, S3Server};

fn open(server: &S3Server) -> BucketStore {
    BucketStore::with(server.builder(), BUCKET, "a", RetryPolicy::default()).unwrap()
}

/// The server's files whose paths contain `word`.
fn files(server: &S3Server, word: &str) -> Vec<PathBuf> {
    content(server.objects())
        .into_iter()
        .map(|(path, _)| path)
        .filter(|path| text(path).contains(word))
        .collect()
}

#[test]
fn a_listing_omits_the_named_databases() {
    let server = S3Server::start(0);
    let store = open(&server);
    for name in [
        "b/manifest",
        "databases/one.1/b/manifest",
        "e/manifest",
        "f",
    ] {
        store.put(name, b"x").unwrap();
    }
    let listed = store.list("").unwrap();
    let names: Vec<_> = listed.iter().map(|object| object.name.as_str()).collect();
    assert_eq!(names, ["b/manifest", "e/manifest", "f"]);
}

#[test]
fn readers_share_a_lock_that_excludes_a_removal() {
    let server = S3Server::start(0);
    let store = open(&server);
    let lock = |name, mode| store.lock(name, mode).unwrap();
    let readers = [
        lock("b/manifest", LockMode::Shared).unwrap(),
        lock("b/manifest", LockMode::Shared).unwrap(),
    ];
    assert!(lock("b/manifest", LockMode::Exclusive).is_none());
    assert!(lock("c/manifest", LockMode::Exclusive).is_some());
    assert_eq!(store.list("").unwrap(), []);
    drop(readers);
    let removal = lock("b/manifest", LockMode::Exclusive).unwrap();
    assert!(lock("b/manifest", LockMode::Shared).is_none());
    drop(removal);
    assert!(files(&server, "/calamus-locks/").is_empty());
}

#[test]
fn the_lock_of_a_dead_reader_ends() {
    let server = S3Server::start(0);
    let store = open(&server);
    store
        .put("calamus-locks/b/manifest/shared-0123456789abcdef", b"")
        .unwrap();
    assert!(
        store
            .lock("b/manifest", LockMode::Exclusive)
            .unwrap()
            .is_none()
    );
    let object = File::open(&files(&server, "/calamus-locks/")[0]).unwrap();
    object
        .set_modified(SystemTime::now() - Duration::from_secs(180))
        .unwrap();
    assert!(
        store
            .lock("b/manifest", LockMode::Exclusive)
            .unwrap()
            .is_some()
    );
    assert!(files(&server, "/calamus-locks/").is_empty());
}

#[test]
fn the_upload_of_a_killed_writer_is_aborted() {
    let server = S3Server::start(0);
    let mut writer = open(&server).create("b/part-000001").unwrap();
    writer.write(&vec![7; PIECE_BYTES]).unwrap();
    // As after a kill, nothing aborts the upload.
    std::mem::forget(writer);
    let pieces = || {
        let entries = std::fs::read_dir(server.objects()).unwrap().flatten();
        entries
            .filter(|entry| {
                entry
                    .file_name()
                    .to_string_lossy()
                    .starts_with(".upload_id-")
            })
            .count()
    };
    crate::common::wait_for("a stored piece", || (pieces() == 1).then_some(()));

    let store = open(&server);
    assert_eq!(store.list("").unwrap(), []);
    store
        .discard_unfinished(&|name| name != "b/part-000001")
        .unwrap();
    assert_eq!(pieces(), 1);
    store
        .discard_unfinished(&|name| name == "b/part-000001")
        .unwrap();
    assert_eq!(pieces(), 0);
    assert!(files(&server, "/calamus-uploads/").is_empty());
}
