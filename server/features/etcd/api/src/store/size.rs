//! Estimates the data file that an import fills, before anything is written.
//!
//! It errs upwards in two ways. No delta counts as shorter than its value, which would need all values
//! in memory. And the leaves of all trees but the log count as half empty, as right after a split.

use std::collections::HashMap;
use std::hash::BuildHasher;

use calamus_disk::ids::PAGE_BYTES;
use calamus_engine::tree::page::PAGE_HEADER_BYTES;
use calamus_proto::etcd::importpb::Version;

use super::layout::{CHANGE_HEADER_BYTES, MARK_EVERY, TRAILER_BYTES, mark};
use super::log::{MAX_PARTS, PART_BYTES, PART_KEY_BYTES};
use super::{Position, delta};

const BODY_BYTES: usize = PAGE_BYTES - PAGE_HEADER_BYTES;
/// What the engine adds to each entry of a leaf: a slot, a header, and perhaps a page number.
const ENTRY_BYTES: usize = 26;
/// The engine gives the value of a longer entry pages of its own.
const MAX_INLINE_BYTES: usize = BODY_BYTES / 4;
const LEASE_ID_BYTES: usize = 8;

/// Takes the versions of an import in their order.
#[derive(Default)]
pub(crate) struct ImportSize {
    /// By the hash of its key, each key that exists after the versions so far.
    newest: HashMap<u64, Newest>,
    bytes: u64,
    /// The file must also hold keys that a later version deletes.
    peak_bytes: u64,
}

#[derive(Clone, Copy)]
struct Newest {
    value_bytes: u32,
    has_lease: bool,
}

impl Newest {
    /// In the trees of keys and of leased keys.
    fn disk_bytes(self, key: &[u8]) -> u64 {
        let mut bytes = scattered(key.len(), self.value_bytes as usize + TRAILER_BYTES);
        if self.has_lease {
            bytes += scattered(LEASE_ID_BYTES + key.len(), 0);
        }
        bytes
    }
}

impl ImportSize {
    pub fn add(&mut self, version: &Version) {
        let Some(pair) = &version.kv else {
            return;
        };
        let hash = self.newest.hasher().hash_one(&pair.key);
        let new = (!version.deleted).then_some(Newest {
            value_bytes: u32::try_from(pair.value.len()).unwrap_or(u32::MAX),
            has_lease: pair.lease != 0,
        });
        let previous = match new {
            Some(new) => self.newest.insert(hash, new),
            None => self.newest.remove(&hash),
        };

        let has_mark = version.deleted || pair.version % MARK_EVERY == 0;
        if has_mark {
            self.bytes += scattered(mark(&pair.key, Position::default()).len(), 0);
        }
        let previous_bytes = previous.map_or(0, |it| it.value_bytes as usize);
        let is_delta = delta::VALUE_BYTES.contains(&pair.value.len())
            && previous_bytes <= *delta::VALUE_BYTES.end();
        let new_bytes = if is_delta && !has_mark {
            0
        } else {
            pair.value.len()
        };
        let record_count = new.iter().chain(&previous).count();
        let framing_bytes = CHANGE_HEADER_BYTES + record_count * TRAILER_BYTES;
        self.bytes += logged(framing_bytes + pair.key.len() + new_bytes + previous_bytes);

        self.bytes += new.map_or(0, |new| new.disk_bytes(&pair.key));
        self.peak_bytes = self.peak_bytes.max(self.bytes);
        let freed_bytes = previous.map_or(0, |previous| previous.disk_bytes(&pair.key));
        self.bytes = self.bytes.saturating_sub(freed_bytes);
    }

    /// The bytes for the versions so far, and for this many leases.
    pub fn bytes(&self, leases: usize) -> u64 {
        let lease_bytes = scattered(LEASE_ID_BYTES, size_of::<i64>());
        let bytes = self.peak_bytes + leases as u64 * lease_bytes;
        // For the branches, and for the free pages that the engine leaves in the file.
        bytes + bytes / 16
    }
}

/// An entry of a tree that gets its keys in any order.
fn scattered(key_bytes: usize, value_bytes: usize) -> u64 {
    let in_leaf = ENTRY_BYTES + key_bytes;
    if in_leaf + value_bytes <= MAX_INLINE_BYTES {
        return 2 * (in_leaf + value_bytes) as u64;
    }
    2 * in_leaf as u64 + own_pages(value_bytes)
}

/// A change in the log, whose leaves are full but for less than one part.
fn logged(change_bytes: usize) -> u64 {
    let entry_bytes = ENTRY_BYTES + PART_KEY_BYTES;
    let parts = change_bytes.div_ceil(PART_BYTES);
    if parts > MAX_PARTS {
        return entry_bytes as u64 + own_pages(change_bytes);
    }
    let bytes = (change_bytes + parts * entry_bytes) as u64;
    bytes + bytes / 7
}

fn own_pages(value_bytes: usize) -> u64 {
    (value_bytes.div_ceil(BODY_BYTES) * PAGE_BYTES) as u64
}

#[cfg(test)]
mod tests {
    use calamus_proto::etcd::importpb::import_step::Step;
    use calamus_proto::etcd::importpb::{Begin, ImportStep, Versions};
    use calamus_proto::etcd::mvccpb::KeyValue;
    use rand::rngs::SmallRng;
    use rand::{Rng, RngExt, SeedableRng};

    use super::*;
    use crate::Options;
    use crate::layer::Command;
    use crate::rig::Rig;

    /// Puts of values that no delta shortens. Every tenth change of an existing key deletes it.
    fn history(changes: i64, keys: u32, value_bytes: usize) -> Vec<Version> {
        let mut random = SmallRng::seed_from_u64(1);
        let mut counts = HashMap::new();
        let mut versions = Vec::new();
        for revision in 2..changes + 2 {
            let number = random.random_range(0..keys);
            let version: &mut i64 = counts.entry(number).or_default();
            let deleted = *version > 0 && revision % 10 == 0;
            *version = if deleted { 0 } else { *version + 1 };
            let mut value = vec![0; if deleted { 0 } else { value_bytes }];
            random.fill_bytes(&mut value);
            let pair = KeyValue {
                key: format!("/registry/objects/{number}").into(),
                create_revision: 2,
                mod_revision: revision,
                version: *version,
                value: value.into(),
                lease: (number % 2).into(),
            };
            versions.push(Version {
                sub: 0,
                deleted,
                kv: Some(pair),
            });
        }
        versions
    }

    /// By how many bytes an import lets the data file grow.
    async fn growth_by(versions: &[Version]) -> u64 {
        let rig = Rig::start(Options::default(), true).await;
        let file_bytes = || rig.etcd.node().status().page_count * PAGE_BYTES as u64;
        let send = |step| {
            let step = Some(step);
            rig.call(Command::Import(ImportStep { id: 1, step }))
        };
        let mut growth = 0;
        rig.run(async {
            send(Step::Begin(Begin::default())).await.unwrap();
            let before = file_bytes();
            for part in versions.chunks(versions.len() / 10) {
                let versions = part.to_vec();
                send(Step::Versions(Versions { versions })).await.unwrap();
                growth = growth.max(file_bytes() - before);
            }
        })
        .await;
        growth
    }

    #[tokio::test]
    async fn an_import_takes_at_most_the_estimate_and_at_least_half_of_it() {
        for (changes, keys, value_bytes) in [
            (4000, 1_000_000, 10),
            (2000, 20, 400),
            (600, 1_000_000, 1900),
            (300, 1_000_000, 2100),
            (500, 5, 4000),
            (30, 10, 70_000),
        ] {
            let versions = history(changes, keys, value_bytes);
            let mut size = ImportSize::default();
            for version in &versions {
                size.add(version);
            }
            let estimate = size.bytes(0);
            let growth = growth_by(&versions).await;
            assert!(
                (estimate / 2..=estimate).contains(&growth),
                "values of {value_bytes} bytes take {growth}, and the estimate is {estimate}"
            );
        }
    }
}
