//! Changes the manifests and the parts of a chain of backups, and recomputes their hashes.

use std::collections::BTreeMap;
use std::path::Path;

use arbitrary::Arbitrary;
use calamus_disk::ids::TxnId;
use calamus_disk::le::u32_at;
use calamus_engine::Database;
use calamus_engine::backup::{
    BackupOptions, Backups, Manifest, NewNode, RestoreOptions, RestorePoint,
};
use calamus_fuzz::Accepted;
use xxhash_rust::xxh3::{xxh3_64, xxh3_128};

use super::copies::{COPIES, empty_disk, empty_store, go_on};
use super::sound::{DIRECTORY, contents, options, shared};

const PART_HEADER_BYTES: usize = 48;
const CHUNK_HEADER_BYTES: usize = 24;
const CHUNK_SUM_OFFSET: usize = 16;

type Objects = BTreeMap<String, Vec<u8>>;

/// The fuzzer's input.
#[derive(Arbitrary, Debug)]
pub struct Input {
    point: Point,
    first: Edit,
    further: Vec<Edit>,
}

#[derive(Arbitrary, Clone, Copy, Debug)]
enum Point {
    End,
    Txn(u8),
    Time(u64),
}

#[derive(Arbitrary, Debug)]
enum Edit {
    /// Sets one of the numbers of a manifest.
    Number {
        in_increment: bool,
        field: u8,
        value: Number,
    },
    /// Overwrites bytes of a chunk or of its header.
    Chunk {
        in_increment: bool,
        chunk: u8,
        at: Offset,
        bytes: Vec<u8>,
    },
    /// Removes a chunk, or repeats it.
    Copies {
        in_increment: bool,
        chunk: u8,
        is_repeated: bool,
    },
}

/// A number that is likely to be at a limit.
#[derive(Arbitrary, Clone, Copy, Debug)]
pub enum Number {
    /// It is near the valid one.
    Near(i8),
    /// It is the largest, or up to 3 below.
    Largest(u8),
    /// It is just below a power of two.
    Below {
        /// The exponent, modulo 64, less one.
        bits: u8,
        /// How far below.
        by: u8,
    },
}

impl Number {
    /// The number that replaces `valid`.
    pub fn instead_of(self, valid: u64) -> u64 {
        match self {
            Number::Near(by) => valid.wrapping_add_signed((by % 4).into()),
            Number::Largest(by) => u64::MAX - u64::from(by % 4),
            Number::Below { bits, by } => (u64::MAX >> (bits % 64)).saturating_sub(by.into()),
        }
    }
}

#[derive(Arbitrary, Clone, Copy, Debug)]
enum Offset {
    Early(u8),
    Any(u16),
}

/// One backup of the chain.
struct Backup {
    manifest: Manifest,
    part_header: Vec<u8>,
    chunks: Vec<Vec<u8>>,
}

impl Backup {
    fn read(manifest: &[u8]) -> Backup {
        let manifest = Manifest::decode(manifest).unwrap();
        let part = &COPIES.objects[&part_name(&manifest)];
        let (part_header, mut rest) = part.split_at(PART_HEADER_BYTES);
        let mut chunks = Vec::new();
        while !rest.is_empty() {
            let length = CHUNK_HEADER_BYTES + u32_at(rest, 8) as usize;
            chunks.push(rest.split_off(..length).unwrap().to_vec());
        }
        Backup {
            manifest,
            part_header: part_header.to_vec(),
            chunks,
        }
    }

    /// Stores the part, and describes it in the manifest.
    fn write_part(&mut self, objects: &mut Objects) {
        let mut part = self.part_header.clone();
        for chunk in &self.chunks {
            let (header, stored) = chunk.split_at(CHUNK_HEADER_BYTES);
            let fields = &header[..CHUNK_SUM_OFFSET];
            let sum = xxh3_64(&[fields, stored].concat());
            part.extend([fields, &sum.to_le_bytes(), stored].concat());
        }
        self.manifest.parts[0].bytes = part.len() as u64;
        self.manifest.parts[0].hash = xxh3_128(&part);
        self.manifest.stored_bytes = part.len() as u64;
        objects.insert(part_name(&self.manifest), part);
    }
}

fn part_name(manifest: &Manifest) -> String {
    format!("{}/part-000001", manifest.id)
}

fn set_number(manifest: &mut Manifest, field: u8, value: Number) {
    let mut page_count = manifest.page_count.into();
    let mut numbers = vec![
        &mut page_count,
        &mut manifest.timeline,
        &mut manifest.as_of_micros,
        &mut manifest.pages,
        &mut manifest.frames,
        &mut manifest.raw_bytes,
        &mut manifest.stored_bytes,
        &mut manifest.parts[0].bytes,
    ];
    for position in [&mut manifest.start, &mut manifest.end] {
        numbers.extend([&mut position.txn_id, &mut position.wall_time_micros]);
        numbers.extend(position.term.as_mut());
        numbers.extend(position.index.as_mut());
    }
    let number = numbers.swap_remove(usize::from(field) % numbers.len());
    *number = value.instead_of(*number);
    manifest.page_count = page_count as u32;
}

fn manifests() -> impl Iterator<Item = &'static [u8]> {
    let objects = COPIES.objects.iter();
    objects.filter_map(|(name, bytes)| name.ends_with("manifest").then_some(&bytes[..]))
}

fn edited(edits: &[&Edit]) -> Objects {
    let mut chain: Vec<Backup> = manifests().map(Backup::read).collect();
    for edit in edits {
        match **edit {
            Edit::Chunk {
                in_increment,
                chunk,
                at,
                ref bytes,
            } => {
                let chunks = &mut chain[usize::from(in_increment)].chunks;
                let place = usize::from(chunk) % chunks.len().max(1);
                let Some(chunk) = chunks.get_mut(place) else {
                    continue;
                };
                let start = match at {
                    Offset::Early(at) => usize::from(at),
                    Offset::Any(at) => usize::from(at),
                } % chunk.len();
                for (old, new) in chunk[start..].iter_mut().zip(bytes) {
                    *old = *new;
                }
            }
            Edit::Copies {
                in_increment,
                chunk,
                is_repeated,
            } => {
                let chunks = &mut chain[usize::from(in_increment)].chunks;
                if chunks.is_empty() {
                    continue;
                }
                let place = usize::from(chunk) % chunks.len();
                if is_repeated {
                    chunks.push(chunks[place].clone());
                } else {
                    chunks.remove(place);
                }
            }
            Edit::Number { .. } => {}
        }
    }

    let mut objects = Objects::new();
    for backup in &mut chain {
        backup.write_part(&mut objects);
    }
    for edit in edits {
        if let Edit::Number {
            in_increment,
            field,
            value,
        } = **edit
        {
            set_number(&mut chain[usize::from(in_increment)].manifest, field, value);
        }
    }
    let mut previous_hash = 0;
    for Backup { manifest, .. } in &mut chain {
        if let Some(parent) = &mut manifest.parent {
            parent.manifest = previous_hash;
        }
        let bytes = manifest.encode();
        previous_hash = xxh3_128(&bytes);
        objects.insert(format!("{}/manifest", manifest.id), bytes);
    }
    objects
}

/// Listing and verifying end. A restore fails, or gives a state that the database has had.
pub fn run(input: &Input) -> Accepted {
    let edits: Vec<_> = std::iter::once(&input.first)
        .chain(&input.further)
        .collect();
    restore(&edited(&edits), input.point)
}

fn restore(objects: &Objects, point: Point) -> Accepted {
    let store = empty_store();
    for (name, bytes) in objects {
        store.put(name, bytes).ok()?;
    }
    let backups = Backups::new(store, BackupOptions::default());
    for chain in backups.list().expect("the store is readable").chains {
        assert!(chain.stored_bytes() >= chain.increment_bytes());
    }
    backups.verify(&mut go_on).expect("damage is reported");

    let disk = shared(&empty_disk());
    let directory = Path::new(DIRECTORY);
    let node = NewNode {
        name: "restored",
        listen: "",
        advertise: "",
        membership: None,
    };
    let mut how = RestoreOptions::default();
    how.engine = options();
    how.point = match point {
        Point::End => RestorePoint::End,
        Point::Txn(txn_id) => RestorePoint::Txn(TxnId((txn_id % 8).into())),
        Point::Time(micros) => RestorePoint::Time(micros),
    };
    let restored = backups.restore(&disk, directory, node, &how, &mut go_on);
    restored.ok()?;
    let database = Database::open_with(disk, directory, options()).expect("it was verified");
    let mut found = contents(&database.read());
    found.plain.remove("$timelines").expect("a restore adds it");
    assert!(COPIES.states.contains(&found));
    Some(())
}

/// Takes the JSON of a manifest. An accepted one encodes to the same value.
pub fn read_manifest(json: &[u8]) -> Accepted {
    let last_line = format!("xxh3-128 {:032x}\n", xxh3_128(json));
    let manifest = Manifest::decode(&[json, last_line.as_bytes()].concat()).ok()?;
    assert_eq!(manifest.backup_id().as_str(), manifest.id);
    assert!(manifest.start.next_index() <= manifest.end.next_index());
    assert_eq!(Manifest::decode(&manifest.encode()), Ok(manifest));
    Some(())
}

#[cfg(test)]
mod tests {
    use calamus_fuzz::Fuzz;

    use super::*;

    #[test]
    fn the_unchanged_chain_is_restored() {
        assert_eq!(edited(&[]), COPIES.objects);
        assert!(restore(&COPIES.objects, Point::End).is_some());
    }

    #[test]
    fn a_manifest_with_an_impossible_size_is_damage() {
        const STORED_BYTES: u8 = 6;
        let huge = Edit::Number {
            in_increment: true,
            field: STORED_BYTES,
            value: Number::Largest(0),
        };
        assert!(restore(&edited(&[&huge]), Point::End).is_none());
    }

    #[test]
    fn a_full_backup_that_ends_later_than_its_manifest_says_is_damage() {
        const START_TXN_ID: u8 = 8;
        const END_TXN_ID: u8 = 12;
        let earlier = |in_increment, field| Edit::Number {
            in_increment,
            field,
            value: Number::Near(-1),
        };
        let objects = edited(&[&earlier(false, END_TXN_ID), &earlier(true, START_TXN_ID)]);
        assert!(restore(&objects, Point::Txn(2)).is_none());
    }

    #[test]
    fn fuzz_backup_manifest() {
        let without_hash = |manifest: &'static [u8]| {
            let last_line = manifest.trim_ascii_end().rsplit(|byte| *byte == b'\n');
            &manifest[..manifest.len() - 1 - last_line.take(1).flatten().count()]
        };
        let samples = manifests().map(without_hash);
        let words = ["null", r#"{"term":1,"index":1,"bytes":"00"}"#, "full"];
        Fuzz::new(samples).words(words).run(read_manifest);
    }
}
