//! The bytes of version 1, which every later version must read.

use prost::Message;
use rand::prelude::*;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::block::Block;
use super::collection::Collection;
use super::summary::Summary;
use super::unfolded::{ChunkWriter, GroupSamples, SeriesGroup};
use super::{INLINE_BYTES, Sample, labels, time_key};
use crate::time::ALL_TIMES;

const COMPRESSED_BLOCK: &[u8] = &[
    8, 3, 16, 4, 26, 29, 112, 99, 111, 33, 3, 0, 193, 4, 1, 4, 2, 0, 0, 0, 16, 0, 40, 0, 0, 0, 0,
    0, 0, 0, 28, 0, 8, 1, 0, 34, 47, 112, 99, 111, 33, 3, 0, 193, 4, 1, 6, 2, 0, 0, 0, 50, 0, 232,
    255, 255, 255, 255, 255, 255, 253, 7, 0, 0, 0, 0, 0, 0, 0, 254, 47, 0, 0, 0, 0, 0, 0, 0, 2, 96,
    0, 6, 0, 0,
];
const EVEN_BLOCK: &[u8] = b"\x08\x03\x10\x04\x29\0\0\0\0\0\0\0\x40";
const CHUNK: &[u8] = b"\x81\x0a\0\0\0\0\0\0\0\x40\x02\x01\0\0\0\0\0\0\0\xc0";
const COLLECTION: &[u8] = &[
    8, 1, 16, 2, 24, 3, 32, 4, 40, 5, 48, 6, 58, 1, 7, 64, 8, 72, 9, 80, 20, 88, 22, 98, 2, 8, 12,
    106, 4, 8, 26, 16, 1, 114, 6, 8, 14, 18, 0, 24, 2, 120, 30,
];

fn sample(time: i64, value: f64) -> Sample {
    Sample { time, value }
}

fn bits(samples: &[Sample]) -> Vec<(i64, u64)> {
    samples
        .iter()
        .map(|one| (one.time, one.value.to_bits()))
        .collect()
}

#[test]
fn keys_labels_and_samples_have_their_golden_bytes() {
    assert_eq!(&time_key(1, 2), b"\0\0\0\0\0\0\0\x01\x80\0\0\0\0\0\0\x02");
    let stored = b"\x01a\x02bc";
    assert_eq!(labels::read(stored).unwrap(), [("a", "bc")]);
    let tags = [1, 0].map(|seed| xxh3_64_with_seed(stored, seed));
    assert_eq!(labels::all_tags(stored).unwrap(), tags);

    let mut writer = ChunkWriter::default();
    writer.push(65, sample(5, 2.0));
    writer.push(66, sample(4, -2.0));
    assert_eq!(
        (writer.chunks[0].group, &writer.chunks[0].bytes[..]),
        (1, CHUNK)
    );

    let even = [5, 7, 9].map(|time| sample(time, 2.0));
    assert_eq!(Block::pack(&even, None)[0].to_bytes(), EVEN_BLOCK);
    let block = Block::read(5, COMPRESSED_BLOCK.to_vec()).unwrap();
    let expected = [sample(5, 1.5), sample(6, 2.5), sample(9, -4.0)];
    assert_eq!(bits(&block.samples().unwrap()), bits(&expected));
}

#[test]
fn records_have_their_golden_bytes() {
    let read = Collection::read(COLLECTION).unwrap();
    assert_eq!(read.encode_to_vec(), COLLECTION);
    assert_eq!(
        (read.id, read.next_series, read.inbox_start, read.inbox_end),
        (2, 3, 4, 5)
    );
    assert_eq!(
        (read.inbox_bytes, read.unfolded_samples, read.folded_samples),
        (6, 8, 9)
    );
    assert_eq!(
        (read.newest_ms, read.horizon.samples_ms, read.swept_ms),
        (Some(11), 13, 15)
    );
    assert_eq!(read.sweep.unwrap().inbox_end, 14);
    assert!(
        Collection::read(&[8, 2])
            .unwrap_err()
            .to_string()
            .contains("version 2")
    );

    let group = SeriesGroup::decode(&[8, 1, 18, 6, 8, 2, 16, 3, 24, 7][..]).unwrap();
    let fold = group.fold.unwrap();
    assert_eq!(
        (group.hot_bytes, fold.end_sequence, fold.series, fold.time),
        (1, 2, 3, -4)
    );

    let summary = Summary::of(&[sample(0, 1.0), sample(1, 3.0)]);
    let golden = b"\x08\x02\x11\0\0\0\0\0\0\x10\x40\x19\0\0\0\0\0\0\xf0\x3f\
                   \x21\0\0\0\0\0\0\x08\x40\x29\0\0\0\0\0\0\0\x40";
    assert_eq!(summary.encode_to_vec(), golden);
}

#[test]
fn a_grace_has_its_golden_bytes() {
    let added = [
        130, 1, 12, 10, 4, 8, 4, 16, 1, 18, 2, 8, 99, 24, 61, 136, 1, 6,
    ];
    let stored = [COLLECTION, &added].concat();
    let read = Collection::read(&stored).unwrap();
    assert_eq!(read.encode_to_vec(), stored);
    let grace = read.graces[0];
    assert_eq!(
        (
            grace.horizon.samples_ms,
            grace.undo.samples_ms,
            grace.minutes_left
        ),
        (2, 99, 61)
    );
    assert_eq!(read.newest_plausible_ms, Some(3));
}

#[test]
fn damaged_bytes_never_panic() {
    for golden in [COMPRESSED_BLOCK, EVEN_BLOCK, CHUNK, COLLECTION] {
        for bit in 0..8 * golden.len() {
            let mut flipped = golden.to_vec();
            flipped[bit / 8] ^= 1 << (bit % 8);
            for damaged in [&flipped[..], &golden[..bit / 8]] {
                let _ = Block::read(5, damaged.to_vec()).and_then(|block| block.samples());
                let _ = GroupSamples::new(ALL_TIMES).add(damaged);
                let _ = Collection::read(damaged);
                let _ = labels::read(damaged);
            }
        }
    }
}

#[test]
fn blocks_keep_every_bit_and_fit_into_leaves() {
    let odd = [f64::MAX, f64::MIN, f64::INFINITY, -f64::NAN, -0.0, 5e-324];
    for seed in 0..150 {
        println!("seed {seed}");
        let mut random = StdRng::seed_from_u64(seed);
        let scale = *[0.0, 0.01, 1.0, 1e-310, 1e305].choose(&mut random).unwrap();
        let rarity = *[3, 50, 10_000].choose(&mut random).unwrap();
        let longest_step = *[1, 10, 1 << 35].choose(&mut random).unwrap();
        let mut samples = Vec::new();
        let mut time = ALL_TIMES.start;
        for _ in 0..=1 << random.random_range(0..12) {
            let value = match random.random_range(0..rarity) {
                0 => *odd.choose(&mut random).unwrap(),
                1 => f64::from_bits(random.random()),
                2 => f64::from_bits(0x7ff0_0000_0000_0002),
                _ => f64::from(random.random_range(0..1_000)) * scale,
            };
            samples.push(sample(time, value));
            time += random.random_range(1..=longest_step);
        }
        let mut unpacked = Vec::new();
        for block in Block::pack(&samples, None) {
            let stored = block.to_bytes();
            assert!(stored.len() <= INLINE_BYTES);
            unpacked.extend(Block::read(block.first, stored).unwrap().samples().unwrap());
        }
        assert!(bits(&unpacked) == bits(&samples));
    }
}
