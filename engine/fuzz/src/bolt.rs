//! Damages a bbolt file, the format of etcd's snapshots. The reader is included as source, which
//! spares a build of gRPC.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::sync::LazyLock;

use arbitrary::Arbitrary;

use self::bolt_reader::BoltReader;
use self::bolt_writer::BoltWriter;
use self::page::Meta;

#[path = "../../../server/features/etcd/api/src/snapshot/bolt_reader.rs"]
mod bolt_reader;
#[path = "../../../server/features/etcd/api/src/snapshot/bolt_writer.rs"]
mod bolt_writer;
#[expect(dead_code, reason = "some errors concern etcd's records")]
#[path = "../../../server/features/etcd/api/src/snapshot/error.rs"]
mod error;
#[path = "../../../server/features/etcd/api/src/snapshot/page.rs"]
mod page;

const PAGE_BYTES: usize = 512;
/// Names and numbers of entries. The last has three levels.
const BUCKETS: [(&str, u32); 3] = [("empty", 0), ("few", 3), ("many", 120)];

/// The fuzzer's input.
#[derive(Arbitrary, Debug)]
pub struct Input {
    /// A root page and a number of pages, for a newer meta page with a valid checksum.
    meta: Option<(u8, u8)>,
    length: Option<u16>,
    edits: Vec<Edit>,
}

#[derive(Arbitrary, Debug)]
struct Edit {
    page: u8,
    at: u8,
    bytes: Vec<u8>,
}

/// A valid file, and a file for each input to overwrite.
static SOUND: LazyLock<(Vec<u8>, File)> = LazyLock::new(|| {
    let mut writer = BoltWriter::new(tempfile::tempfile().expect("a temporary file"), PAGE_BYTES);
    for (name, count) in BUCKETS {
        for number in 0..count {
            writer
                .push(
                    &number.to_be_bytes(),
                    &vec![7; if number == 50 { 2000 } else { 70 }],
                )
                .expect("it is valid");
        }
        writer.end_bucket(name).expect("it is valid");
    }
    let (file, length) = writer.finish().expect("it is valid");
    let mut bytes = vec![0; length as usize];
    file.read_exact_at(&mut bytes, 0).expect("it was written");
    (bytes, file)
});

/// Every walk ends, in order, and returns no more bytes than the file has. An unchanged file is
/// read whole.
pub fn run(input: &Input) {
    let (sound, file) = &*SOUND;
    let mut bytes = sound.clone();
    if let Some((root, pages)) = input.meta {
        let old = Meta::decode(sound).expect("it is valid");
        let new = Meta {
            root: root.into(),
            pages: pages.into(),
            transaction: old.transaction + 2,
            ..old
        }
        .encode(0);
        bytes[..new.len()].copy_from_slice(&new);
    }
    for Edit {
        page,
        at,
        bytes: new,
    } in &input.edits
    {
        let start = usize::from(*page) * PAGE_BYTES % sound.len() + usize::from(*at);
        bytes[start..]
            .iter_mut()
            .zip(new)
            .for_each(|(byte, new)| *byte = *new);
    }
    bytes.truncate(input.length.map_or(usize::MAX, usize::from));
    file.write_all_at(&bytes, 0)
        .and_then(|()| file.set_len(bytes.len() as u64))
        .expect("a temporary file");

    let reader = BoltReader::open(file.try_clone().expect("a descriptor"), bytes.len() as u64);
    for (name, count) in BUCKETS {
        let found = reader.as_ref().ok().and_then(|reader| walk(reader, name));
        assert!(
            bytes != *sound || found == Some(count as usize),
            "{found:?} entries in `{name}`"
        );
    }
}

/// The number of entries, if the whole bucket can be read.
fn walk(reader: &BoltReader, name: &str) -> Option<usize> {
    let bucket = reader.bucket(name).ok()??;
    let last = reader.last(&bucket);
    let mut entries: Vec<_> = reader.entries(&bucket).collect();
    let is_whole = entries.pop_if(|entry| entry.is_err()).is_none();
    let entries: Vec<_> = entries
        .into_iter()
        .map(|entry| entry.expect("only the last item fails"))
        .collect();
    assert!(entries.is_sorted_by(|a, b| a.key < b.key));
    let bytes: usize = entries
        .iter()
        .map(|entry| entry.key.len() + entry.value.len())
        .sum();
    assert!(bytes as u64 <= reader.file().metadata().expect("a temporary file").len());
    is_whole.then(|| {
        assert_eq!(
            last.expect("the bucket is intact").map(|it| it.key),
            entries.last().map(|it| it.key.clone())
        );
        entries.len()
    })
}

#[test]
fn a_sound_file_is_read_whole_and_a_cycle_ends() {
    run(&Input {
        meta: None,
        length: None,
        edits: Vec::new(),
    });
    // The first child of each branch becomes that branch.
    for page in 3..=40 {
        run(&Input {
            meta: None,
            length: None,
            edits: vec![Edit {
                page,
                at: 24,
                bytes: vec![page],
            }],
        });
    }
}
