use std::fs::File;
use std::os::unix::fs::FileExt;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::bolt_reader::BoltReader;
use super::bolt_writer::BoltWriter;
use super::files_test::{REAL_GZIP, file_of, history, read, read_file, real, write};
use super::page::{BRANCH, ELEMENT, HEADER, Header, LEAF, MAGIC, MAX_KEY_BYTES, Meta};
use super::{SnapshotError, SnapshotFile};

const PAGE: usize = 512;

/// A database of three levels. It has no hash, which would catch everything.
fn bare() -> Vec<u8> {
    let mut bytes = write(&history(200), PAGE);
    bytes.truncate(bytes.len() - 32);
    bytes
}

/// The offsets of the nodes of one kind.
fn nodes(bytes: &[u8], page_size: usize, kind: u16) -> Vec<usize> {
    let is_node = |&at: &usize| {
        Header::decode(&bytes[at..])
            .is_some_and(|header| header.id == (at / page_size) as u64 && header.kind == kind)
    };
    (0..bytes.len())
        .step_by(page_size)
        .filter(is_node)
        .collect()
}

fn changed(bytes: &[u8], at: usize, to: &[u8]) -> Vec<u8> {
    let mut bytes = bytes.to_vec();
    bytes[at..at + to.len()].copy_from_slice(to);
    bytes
}

#[track_caller]
fn assert_refused(bytes: &[u8], words: &str) {
    let error = read(bytes).map(drop).unwrap_err().to_string();
    assert!(error.contains(words), "{error}");
}

#[test]
fn other_files_are_named() {
    assert_refused(b"", "is empty");
    assert_refused(REAL_GZIP, "gzip format");
    assert_refused(&changed(&[0; 1024], 257, b"ustar"), "tar format");
    assert_refused(b"{\"kvs\": []}\n", "it is text");
    assert_refused(&[0; 8192], "not a bbolt database");
    assert_refused(
        &changed(&[0; 8192], HEADER, &MAGIC.to_be_bytes()),
        "big-endian",
    );

    let mut other = BoltWriter::new(file_of(b""), 4096);
    other.end_bucket("photos").unwrap();
    assert!(matches!(
        read_file(other.finish().unwrap().0),
        Err(SnapshotError::NotASnapshot { .. })
    ));
    let folder = tempfile::tempdir().unwrap();
    assert!(matches!(
        read_file(File::open(folder.path()).unwrap()),
        Err(SnapshotError::NotAFile)
    ));
}

#[test]
fn a_cut_or_changed_snapshot_is_refused() {
    let bytes = real();
    for length in [
        20,
        80,
        4096,
        8192 + 32,
        bytes.len() - 4096,
        bytes.len() - 33,
    ] {
        assert_refused(&bytes[..length], "cut off");
    }
    assert_refused(&bytes[..bytes.len() - 1], "31 bytes that are neither");
    for at in [0, 30, 5000, bytes.len() / 2, bytes.len() - 1] {
        assert_refused(&changed(&bytes, at, &[!bytes[at]]), "SHA-256");
    }
}

#[test]
fn one_intact_meta_page_is_enough_and_the_newer_one_wins() {
    for page_size in [PAGE, 4096, 64 << 10] {
        let mut bytes = write(&history(20), page_size);
        bytes.truncate(bytes.len() - 32);
        for at in [0, page_size] {
            assert_eq!(
                read(&changed(&bytes, at, &[0xAA; 80])).unwrap(),
                history(20)
            );
            let older = Meta {
                root: 2,
                transaction: 1,
                ..Meta::decode(&bytes).unwrap()
            };
            assert_eq!(
                read(&changed(&bytes, at, &older.encode(0))).unwrap(),
                history(20)
            );
        }
        assert_refused(
            &changed(&changed(&bytes, 40, &[9]), page_size + 40, &[9]),
            "neither of its two meta pages",
        );
    }
}

#[test]
fn impossible_trees_are_refused() {
    let bytes = bare();
    let leaf = nodes(&bytes, PAGE, LEAF)[0];
    let branch = nodes(&bytes, PAGE, BRANCH)[0];
    let child = |index: usize, page: usize| {
        changed(
            &bytes,
            branch + HEADER + index * ELEMENT + 8,
            &(page as u64).to_le_bytes(),
        )
    };
    assert_refused(&child(0, branch / PAGE), "cycle");
    assert_refused(&child(1, leaf / PAGE), "out of order");
    assert_refused(&child(0, 1), "refers to page 1 ");
    assert_refused(&child(0, 2), "not part of a tree");
    assert_refused(&child(0, usize::MAX), "refers to page");
    assert_refused(&changed(&bytes, branch + 10, &[0; 2]), "impossible number");
    assert_refused(&changed(&bytes, leaf + 10, &[0xFF; 2]), "impossible number");
    assert_refused(
        &changed(&bytes, leaf + 12, &[0xFF; 4]),
        "beyond the last page",
    );
    for field in [4, 8, 12] {
        assert_refused(
            &changed(&bytes, leaf + HEADER + field, &[0xFF; 4]),
            "misplaced element",
        );
    }
}

/// Such a key could name a user or a role, which no later snapshot could hold.
#[test]
fn a_key_that_bbolt_never_stores_is_refused() {
    const ENTRY_BYTES: usize = MAX_KEY_BYTES + 2;
    let mut writer = BoltWriter::new(file_of(b""), PAGE);
    writer.push(b"k", &[0; ENTRY_BYTES - 1]).unwrap();
    writer.end_bucket("bucket").unwrap();
    let (file, length) = writer.finish().unwrap();
    // The first tree follows the two meta pages and the free list.
    let lengths_offset = (3 * PAGE + HEADER + 8) as u64;

    let first_entry = |key_bytes: usize| {
        let lengths = [key_bytes, ENTRY_BYTES - key_bytes].map(|n| (n as u32).to_le_bytes());
        file.write_all_at(lengths.as_flattened(), lengths_offset)
            .unwrap();
        let reader = BoltReader::open(file.try_clone().unwrap(), length).unwrap();
        let bucket = reader.bucket("bucket").unwrap().unwrap();
        reader.entries(&bucket).next().unwrap().map(drop)
    };
    first_entry(MAX_KEY_BYTES).unwrap();
    for key_bytes in [0, MAX_KEY_BYTES + 1] {
        let error = first_entry(key_bytes).unwrap_err().to_string();
        assert!(
            error.contains(&format!("a key of {key_bytes} bytes")),
            "{error}"
        );
    }
}

/// Empty leaves have no keys that could be out of order, and the tree is not deep.
#[test]
fn branches_that_share_their_children_are_not_walked_for_ever() {
    let mut bytes = bare();
    let root = *nodes(&bytes, PAGE, BRANCH).last().unwrap() / PAGE;
    for (id, child) in [(root, 3)]
        .into_iter()
        .chain((3..=30).map(|id| (id, id + 1)))
    {
        let mut page = Vec::new();
        let (kind, count) = if id == 30 { (LEAF, 0) } else { (BRANCH, 20) };
        Header {
            id: id as u64,
            kind,
            count,
            overflow: 0,
        }
        .encode(&mut page);
        page.extend(
            [[0; 8], u64::to_le_bytes(child as u64)]
                .as_flattened()
                .repeat(20),
        );
        bytes = changed(&bytes, id * PAGE, &page);
    }
    assert_refused(&bytes, "again and again");
}

/// Set `SEED` to repeat a run.
#[test]
fn random_damage_gives_an_error_or_an_ordered_history() {
    let seed = std::env::var("SEED").map_or_else(|_| rand::random(), |seed| seed.parse().unwrap());
    println!("SEED={seed}");
    let mut random = StdRng::seed_from_u64(seed);
    let real = real();
    // The real file has inline buckets.
    for (bytes, page_size) in [(&bare()[..], PAGE), (&real[..real.len() - 32], 4096)] {
        let starts = [
            nodes(bytes, page_size, LEAF),
            nodes(bytes, page_size, BRANCH),
        ]
        .concat();
        let file = file_of(bytes);
        let mut refused = 0;
        for _ in 0..1500 {
            for _ in 0..random.random_range(1..4) {
                let reach = [HEADER, 80, page_size / 4, page_size - 8][random.random_range(0..4)];
                let at =
                    starts[random.random_range(0..starts.len())] + random.random_range(0..reach);
                let number = [0, u64::MAX, random.random(), random.random_range(0..200)]
                    [random.random_range(0..4)];
                file.write_all_at(
                    &number.to_le_bytes()[..1 << random.random_range(0..4)],
                    at as u64,
                )
                .unwrap();
            }
            refused += usize::from(!survives(file.try_clone().unwrap()));
            file.write_all_at(bytes, 0).unwrap();
        }
        assert!((200..1500).contains(&refused), "{refused} were refused");
    }
}

/// Whether all of the file can be read. Checks what can be read either way.
fn survives(file: File) -> bool {
    let Ok(file) = SnapshotFile::open(file) else {
        return false;
    };
    let contents = file.contents();
    let mut versions: Vec<_> = file.versions().collect();
    let failed = versions.pop_if(|version| version.is_err()).is_some();
    let place = |version: super::importpb::Version| (version.kv.unwrap().mod_revision, version.sub);
    let places: Vec<_> = versions
        .into_iter()
        .map(|version| place(version.unwrap()))
        .collect();
    assert!(places.is_sorted_by(|a, b| a < b));
    let Some(contents) = contents.ok().filter(|_| !failed) else {
        return false;
    };
    assert!(
        places.last().is_none_or(|last| last.0 <= contents.revision)
            && contents.compacted <= contents.revision
    );
    true
}
