//! Measures space amplification under random changes, and allocation speed in a fragmented 100 GB
//! file.

use std::collections::HashMap;
use std::os::unix::fs::MetadataExt;
use std::sync::Arc;
use std::time::Instant;

use anyhow::Result;
use calamus_disk::RealDisk;
use calamus_disk::error::StorageError;
use calamus_disk::ids::PageNumber;
use calamus_engine::tree::alloc::{Allocator, BitmapPages, PAGES_PER_GROUP, bitmap_page_of};
use calamus_engine::tree::btree::{PageRef, PageSource, ReadError};
use calamus_engine::tree::page::{PAGE_BYTES, PAGE_HEADER_BYTES, Page, PageKind};
use calamus_engine::{Database, EngineOptions};
use rand::rngs::SmallRng;
use rand::{Rng, RngExt, SeedableRng};

use crate::cases::Case;
use crate::report::{Figures, Ratios};

const TREE: &str = "t";

#[derive(Clone, Debug, clap::Args)]
pub struct SpaceArgs {
    /// Parent of the temporary data directory. Defaults to the build's target directory.
    #[arg(long)]
    dir: Option<std::path::PathBuf>,
    /// Entries to preload.
    #[arg(long, default_value_t = 200_000)]
    entries: usize,
    /// Operations per transaction.
    #[arg(long, default_value_t = 100)]
    batch: usize,
    /// Bytes to write and delete, as a multiple of the live bytes.
    #[arg(long, default_value_t = 10)]
    times: u64,
}

/// The percentages of deletes and of puts of new keys. All other operations overwrite a value.
struct OperationMix {
    name: &'static str,
    delete: u32,
    put: u32,
    value_bytes: std::ops::Range<usize>,
    /// The number of entries, as a percentage of `--entries`.
    entries: usize,
}

const MIXES: [OperationMix; 5] = [
    OperationMix {
        name: "updates",
        delete: 0,
        put: 0,
        value_bytes: 256..257,
        entries: 100,
    },
    OperationMix {
        name: "updates, any length",
        delete: 0,
        put: 0,
        value_bytes: 0..512,
        entries: 100,
    },
    OperationMix {
        name: "puts, deletes, updates",
        delete: 25,
        put: 25,
        value_bytes: 0..512,
        entries: 100,
    },
    OperationMix {
        name: "deletes alone",
        delete: 100,
        put: 0,
        value_bytes: 256..257,
        entries: 100,
    },
    OperationMix {
        name: "long values, all of it",
        delete: 25,
        put: 25,
        value_bytes: 8_000..64_000,
        entries: 1,
    },
];

pub fn run(args: &SpaceArgs) -> Result<()> {
    let mut case = Case::new("random changes", 1).ratios(Ratios::None);
    for mix in MIXES {
        case.add(mix.name, mix);
    }
    case.measure_blocking(|mix, _| run_mix(args, mix))?.print();
    find_runs()?.print("allocations in 100 GB, with every other page free");
    Ok(())
}

/// Checkpoints, then returns the data file's length and disk usage in bytes.
fn file_bytes(database: &Database, dir: &std::path::Path) -> Result<(u64, u64)> {
    database.engine().checkpoint()?;
    let metadata = dir
        .join(format!("g{}", database.engine().status().generation))
        .join("data")
        .metadata()?;
    Ok((metadata.len(), metadata.blocks() * 512))
}

fn run_mix(args: &SpaceArgs, mix: &OperationMix) -> Result<Figures> {
    let within = args
        .dir
        .clone()
        .unwrap_or_else(|| concat!(env!("CARGO_MANIFEST_DIR"), "/../target").into());
    let dir = tempfile::Builder::new()
        .prefix("calamus-bench-")
        .tempdir_in(within)?;
    let database = Database::open_with(
        Arc::new(RealDisk::new()),
        dir.path(),
        EngineOptions::default(),
    )?;
    database.write(|txn| txn.create_tree(TREE))?;
    let mut random = SmallRng::seed_from_u64(1);
    let mut pool = vec![0; 1 << 20];
    random.fill_bytes(&mut pool);
    let (mut entries, mut live): (Vec<([u8; 16], usize)>, u64) = (Vec::new(), 0);
    let mut change = |delete: u32,
                      put: u32,
                      entries: &mut Vec<([u8; 16], usize)>,
                      live: &mut u64|
     -> Result<u64> {
        let mut bytes = 0;
        database.write(|txn| {
            for _ in 0..args.batch {
                let dice = random.random_range(0..100);
                if dice < delete {
                    let (key, length) = entries.swap_remove(random.random_range(0..entries.len()));
                    txn.delete(TREE, &key)?;
                    *live -= 16 + length as u64;
                    bytes += 16 + length as u64;
                    continue;
                }
                let at = if dice < delete + put {
                    entries.push((random.random(), 0));
                    *live += 16;
                    entries.len() - 1
                } else {
                    random.random_range(0..entries.len())
                };
                let (key, length) = &mut entries[at];
                *live -= *length as u64;
                *length = random.random_range(mix.value_bytes.clone());
                let start = random.random_range(0..pool.len() - *length);
                txn.put(TREE, key, &pool[start..start + *length])?;
                *live += *length as u64;
                bytes += 16 + *length as u64;
            }
            Ok(())
        })?;
        Ok(bytes)
    };
    while entries.len() < args.entries * mix.entries / 100 {
        change(0, 100, &mut entries, &mut live)?;
    }
    let loaded = file_bytes(&database, dir.path())?.0 as f64 / live as f64;
    let began = Instant::now();
    let mut written = 0;
    let mut operations = 0;
    while written < args.times * live && entries.len() > args.batch {
        written += change(mix.delete, mix.put, &mut entries, &mut live)?;
        operations += args.batch;
    }
    let seconds = began.elapsed().as_secs_f64();
    let (length, blocks) = file_bytes(&database, dir.path())?;
    Ok(Figures::from([
        ("entries", entries.len() as f64),
        ("live MB", live as f64 / 1e6),
        ("written MB", written as f64 / 1e6),
        ("file against live, once loaded", loaded),
        ("file against live", length as f64 / live as f64),
        ("disk against live", blocks as f64 / live as f64),
        ("op/s", operations as f64 / seconds),
    ]))
}

/// The bitmaps of a file in memory.
struct Bitmaps(HashMap<PageNumber, Box<Page>>);

impl Bitmaps {
    fn get(&self, number: PageNumber) -> Result<PageRef<'_>, ReadError> {
        Ok(PageRef::Mapped(self.0.get(&number).ok_or_else(|| {
            StorageError::corrupted("data", 0, "no such page")
        })?))
    }
}

impl PageSource for Bitmaps {
    fn page(&self, number: PageNumber) -> Result<PageRef<'_>, ReadError> {
        self.get(number)
    }
}

impl BitmapPages for Bitmaps {
    fn page(&self, number: PageNumber) -> Result<PageRef<'_>, ReadError> {
        self.get(number)
    }

    fn page_mut(&mut self, number: PageNumber) -> Result<&mut Page, ReadError> {
        self.get(number)?;
        Ok(self.0.get_mut(&number).expect("looked up just now"))
    }

    fn new_bitmap(&mut self, number: PageNumber) -> Result<&mut Page, ReadError> {
        Ok(self.0.entry(number).insert_entry(Page::zeroed()).into_mut())
    }
}

/// Times allocations in a 100 GB file in which every other page is free.
fn find_runs() -> Result<Figures> {
    const ROUNDS: u32 = 100_000;
    let page_count = u32::try_from(100_000_000_000 / PAGE_BYTES as u64)? | 1;
    let mut pages = Bitmaps(HashMap::new());
    for first in (0..page_count).step_by(PAGES_PER_GROUP as usize) {
        let bitmap = pages.new_bitmap(bitmap_page_of(PageNumber(first)))?;
        bitmap.set_kind(PageKind::Bitmap);
        let in_file = (page_count - first).min(PAGES_PER_GROUP);
        for index in (0..in_file).filter(|index| index % 2 == 0 || first + index == 1) {
            bitmap.bytes_mut()[PAGE_HEADER_BYTES + index as usize / 8] |= 1 << (index % 8);
        }
    }
    let began = Instant::now();
    let mut page_count = page_count;
    let mut allocator = Allocator::load(&pages, page_count)?;
    let loaded = began.elapsed();
    let mut random = SmallRng::seed_from_u64(1);
    let began = Instant::now();
    allocator.allocate(&mut pages, &mut page_count, 33)?;
    let first = began.elapsed();
    let mut times = Vec::new();
    let before = allocator.searched_words();
    for round in 0..ROUNDS {
        // Free a random page to create a run of three. Then allocate 1, 3 or 33 pages.
        let page = PageNumber(random.random_range(1..page_count / 2 - 1) * 2);
        if allocator.is_allocated(&pages, page)? && bitmap_page_of(page) != page {
            allocator.free(&mut pages, &mut page_count, page, 1)?;
        }
        let began = Instant::now();
        allocator.allocate(&mut pages, &mut page_count, [1, 3, 33][round as usize % 3])?;
        times.push(began.elapsed());
    }
    times.sort_unstable();
    let quantile = |q: f64| times[((times.len() - 1) as f64 * q) as usize].as_nanos() as f64;
    let searched_words = (allocator.searched_words() - before) / u64::from(ROUNDS);
    Ok(Figures::from([
        ("ms to load the bitmaps", loaded.as_secs_f64() * 1e3),
        (
            "ms for the first run of 33 pages",
            first.as_secs_f64() * 1e3,
        ),
        ("then 1, 3 or 33 pages, p50 ns", quantile(0.5)),
        ("p99 ns", quantile(0.99)),
        ("max ns", quantile(1.0)),
        ("bitmap words searched for each", searched_words as f64),
    ]))
}
