//! Changes the stream by which a peer seeds a node.

use std::path::Path;

use arbitrary::Arbitrary;
use calamus_disk::ids::{LogId, PageNumber, TxnId};
use calamus_engine::Database;
use calamus_engine::replica::seed::SeedChunk;
use calamus_fuzz::Accepted;
use xxhash_rust::xxh3::xxh3_64;

use super::backup::Number;
use super::copies::COPIES;
use super::sound::{DIRECTORY, contents, options, shared};

/// The fuzzer's input.
#[derive(Arbitrary, Debug)]
pub struct Input {
    first: Edit,
    further: Vec<Edit>,
}

#[derive(Arbitrary, Debug)]
struct Edit {
    chunk: u8,
    change: Change,
}

#[derive(Arbitrary, Debug)]
enum Change {
    Remove,
    CopyTo(u8),
    /// Sets a number of the chunk. In a manifest, that is any 8 bytes.
    Number {
        field: u8,
        value: Number,
    },
    /// Overwrites bytes of a manifest or of pages.
    Bytes {
        at: u16,
        bytes: Vec<u8>,
    },
    /// Keeps so many of its bytes or frames.
    Cut(u16),
}

fn apply(stream: &mut Vec<SeedChunk>, edit: &Edit) {
    if stream.is_empty() {
        return;
    }
    let place = usize::from(edit.chunk) % stream.len();
    match &edit.change {
        Change::Remove => drop(stream.remove(place)),
        Change::CopyTo(to) => stream.insert(usize::from(*to) % stream.len(), stream[place].clone()),
        Change::Number { field, value } => set_number(&mut stream[place], *field, *value),
        Change::Bytes { at, bytes } => change_bytes(&mut stream[place], |old| {
            let start = usize::from(*at) % old.len().max(1);
            for (old, new) in old[start..].iter_mut().zip(bytes) {
                *old = *new;
            }
        }),
        Change::Cut(length) => match &mut stream[place] {
            SeedChunk::Frames(frames) => frames.truncate(usize::from(*length) % 4),
            other => change_bytes(other, |old| old.truncate(usize::from(*length))),
        },
    }
}

/// A manifest gets a valid checksum.
fn change_bytes(chunk: &mut SeedChunk, change: impl FnOnce(&mut Vec<u8>)) {
    match chunk {
        SeedChunk::Manifest(bytes) => {
            let mut body = bytes[..bytes.len() - 8].to_vec();
            change(&mut body);
            body.extend(xxh3_64(&body).to_le_bytes());
            *bytes = body.into();
        }
        SeedChunk::Pages { bytes, .. } => {
            let mut pages = bytes.to_vec();
            change(&mut pages);
            *bytes = pages.into();
        }
        _ => {}
    }
}

fn set_number(chunk: &mut SeedChunk, field: u8, value: Number) {
    let change_id = |id: &mut Option<LogId>| {
        let (term, index) = id.map_or((0, 0), |id| (id.term.0, id.index.0));
        *id = match field % 3 {
            0 => None,
            1 => Some(LogId::new(value.instead_of(term), index)),
            _ => Some(LogId::new(term, value.instead_of(index))),
        };
    };
    match (chunk, field % 4) {
        (SeedChunk::Pages { first, .. }, 0 | 1) => {
            *first = PageNumber(value.instead_of(first.0.into()) as u32);
        }
        (SeedChunk::PagesDone { target_txn, .. }, 0) => {
            *target_txn = TxnId(value.instead_of(target_txn.0));
        }
        (SeedChunk::PagesDone { pages_sent, .. }, 1) => *pages_sent = value.instead_of(*pages_sent),
        (SeedChunk::Done { chain, .. }, 0) => *chain = value.instead_of(*chain),
        (SeedChunk::Pages { target, .. } | SeedChunk::PagesDone { target, .. }, _) => {
            change_id(target);
        }
        (SeedChunk::Done { last, .. }, _) => change_id(last),
        (other, _) => change_bytes(other, |body| {
            let words = body.as_chunks_mut().0;
            let place = usize::from(field) % words.len().max(1);
            if let Some(word) = words.get_mut(place) {
                *word = value.instead_of(u64::from_le_bytes(*word)).to_le_bytes();
            }
        }),
    }
}

/// Whether the seeding succeeds or fails, the directory opens again, with a state that the database
/// has had.
pub fn run(input: &Input) -> Accepted {
    let mut stream = COPIES.stream.clone();
    for edit in std::iter::once(&input.first).chain(&input.further) {
        apply(&mut stream, edit);
    }
    receive(stream)
}

fn receive(stream: Vec<SeedChunk>) -> Accepted {
    let disk = COPIES.early_disk();
    let open = || Database::open_with(shared(&disk), Path::new(DIRECTORY), options());
    let database = open().expect("it is undamaged");
    let mut receiver = database.engine().seed_receiver().expect("it is the first");
    let fed = stream.into_iter().try_for_each(|one| receiver.feed(one));
    let seeded = fed.and_then(move |()| receiver.finish());
    drop(database);

    let found = contents(&open().expect("it opens after a seeding").read());
    if seeded.is_err() {
        assert_eq!(found, COPIES.states[0], "a failed seeding changes nothing");
        return None;
    }
    assert!(COPIES.states.contains(&found));
    Some(())
}

#[test]
fn the_unchanged_stream_is_received() {
    assert!(receive(COPIES.stream.clone()).is_some());
}
