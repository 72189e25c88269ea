//! Tests the property that checkpoints rely on. Replay from the finished checkpoint to the target
//! produces the same bytes from any mixture of page versions up to the target, even with torn
//! pages. Replay that stops earlier usually does not.

use std::io::IoSlice;
use std::path::Path;
use std::sync::Arc;

use calamus_disk::{CrashChoice, Disk, OpenMode, SimDisk};
use calamus_engine::EngineOptions;
use calamus_engine::replica::{Engine, FailPoints};
use calamus_tests::engine_driver::node::{Node, read_file};
use calamus_tests::engine_driver::{Failure, failed};
use calamus_tests::oracle::Entry;
use parking_lot::Mutex;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

const DATA: &str = "/db/g1/data";
const SECTOR_BYTES: usize = 512;

fn small() -> EngineOptions {
    let mut small = super::enumerate::options(FailPoints::default());
    small.journal.segment_bytes = 1 << 20;
    small
}

/// A log, and the data file after each prefix of it: `files[n]` holds the first `n` entries.
struct History {
    log: Vec<Arc<Entry>>,
    files: Vec<Vec<u8>>,
}

fn history(random: &mut StdRng, entries: usize) -> Result<History, Failure> {
    let mut node = Node::new(&SimDisk::new(1), small()).create(1)?;
    let mut files = vec![node.data_file()?];
    while node.log.len() < entries {
        node.stage_random(random, 30_000)?;
        // The frames carry no commit index, so recovery stops at the target.
        let entries = node.frames(1, 0);
        if entries.is_empty() {
            continue;
        }
        node.append(&entries)?;
        node.apply(node.log.len())?;
        node.checkpoint()?;
        files.push(node.data_file()?);
    }
    Ok(History {
        log: node.log.clone(),
        files,
    })
}

/// A directory with the whole log and a finished checkpoint at `checkpoint`. The next checkpoint
/// has saved its `target`, but has written no page yet.
fn begun(history: &History, checkpoint: usize, target: usize) -> Result<SimDisk, Failure> {
    let sim = SimDisk::new(2);
    let taken: Arc<Mutex<Option<SimDisk>>> = Arc::default();
    let armed = Arc::new(Mutex::new(false));
    let from = sim.clone();
    let to = taken.clone();
    let when = armed.clone();
    let hook = move |_: &'static str, path: &Path| {
        if path == Path::new(DATA) && *when.lock() {
            to.lock()
                .get_or_insert_with(|| from.crash(CrashChoice::KeepAll));
        }
    };
    let mut node = Node::new(&sim, small())
        .with_hook(Arc::new(hook))
        .create(1)?;
    node.append(&history.log[..checkpoint])?;
    node.apply(checkpoint)?;
    node.checkpoint()?;
    node.append(&history.log[checkpoint..])?;
    node.apply(target)?;
    *armed.lock() = true;
    node.checkpoint()?;
    let taken = taken.lock().take();
    Ok(taken.expect("a checkpoint writes pages"))
}

/// Takes each sector, or each page, from a random version in `first..=last`. The length is between
/// those of the shortest and the longest version.
fn mixture(random: &mut StdRng, files: &[Vec<u8>], first: usize, last: usize) -> Vec<u8> {
    let versions = &files[first..=last];
    let unit = if random.random_ratio(1, 4) {
        8192
    } else {
        SECTOR_BYTES
    };
    let lengths = versions.iter().map(|file| file.len() / 8192);
    let shortest = lengths.clone().min().unwrap();
    let longest = lengths.max().unwrap();
    let mut mixed = vec![0; 8192 * random.random_range(shortest..=longest)];
    for (place, part) in mixed.chunks_mut(unit).enumerate() {
        let version = &versions[random.random_range(0..versions.len())];
        if let Some(bytes) = version.get(place * unit..(place + 1) * unit) {
            part.copy_from_slice(bytes);
        }
    }
    mixed
}

/// Recovers with `data` as the data file, and returns the resulting file.
fn recovered(begun: &SimDisk, data: &[u8]) -> Result<Vec<u8>, Failure> {
    let sim = begun.crash(CrashChoice::KeepAll);
    let file = sim
        .open(Path::new(DATA), OpenMode::Write)
        .map_err(failed("open"))?;
    file.set_len(data.len() as u64)
        .map_err(failed("set length"))?;
    file.write_at(&[IoSlice::new(data)], 0)
        .map_err(failed("write"))?;
    file.sync_data().map_err(failed("sync"))?;
    let (engine, _) =
        Engine::open(Arc::new(sim.clone()), Path::new("/db"), small()).map_err(failed("open"))?;
    engine.checkpoint().map_err(failed("checkpoint"))?;
    read_file(&sim, Path::new(DATA))
}

#[test]
#[ignore = "long"]
fn any_mixture_up_to_the_target_ends_in_the_same_bytes_and_stopping_earlier_does_not() {
    let mut mixtures = 0;
    let mut stopped = 0;
    let mut differed = 0;
    for seed in 0..6 {
        let mut random = StdRng::seed_from_u64(seed);
        let history = history(&mut random, 12).expect("the power stays on");
        let checkpoint = random.random_range(0..6);
        let target = random.random_range(checkpoint + 3..=12);
        let at_target = begun(&history, checkpoint, target).expect("the power stays on");
        let earlier = random.random_range(checkpoint + 1..target);
        let at_earlier = begun(&history, checkpoint, earlier).expect("the power stays on");
        for _ in 0..12 {
            let mixed = mixture(&mut random, &history.files, checkpoint, target);
            let place = format!("seed {seed}: from {checkpoint} to {target}");
            let found = recovered(&at_target, &mixed)
                .unwrap_or_else(|failure| panic!("{place}: {failure}"));
            assert!(found == history.files[target], "{place}: the bytes differ");
            mixtures += 1;
            // The same mixture, with a target that is too early.
            let found = recovered(&at_earlier, &mixed);
            stopped += 1;
            differed += u64::from(
                found.is_err() || found.is_ok_and(|found| found != history.files[earlier]),
            );
        }
    }
    println!(
        "replay: {mixtures} mixtures end in the target's bytes; stopped early, {differed} of \
         {stopped} do not"
    );
    assert!(
        differed > stopped / 2,
        "stopping early was right {} times of {stopped}",
        stopped - differed
    );
}
