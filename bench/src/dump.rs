//! Times `calamus dump` and `calamus load` for a whole tree, and compares every byte of the copy.
//!
//! Rates count keys and values, not the larger file. A dump ends with a sync, and a load is
//! acknowledged as durable.

use std::fs::{self, File};
use std::io::Write;
use std::path::Path;
use std::time::Instant;

use anyhow::{Result, ensure};
use calamus_client::{Client, Txn};
use calamus_harness::LIMIT;
use calamus_harness::process::clean_command;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use crate::Common;
use crate::calamus::{self, Calamus};
use crate::cases::Case;
use crate::process::output;
use crate::report::{Figures, Ratios};

const KEY_BYTES: usize = 16;
const VALUE_BYTES: usize = 500;
const FILL_BATCH: u64 = 2_000;
/// Most text values have a comma, a quote and a line break.
const RARE_CHARACTERS: &[u8] = b",\"\n";

/// Options of `dump`.
#[derive(Clone, Debug, clap::Args)]
pub struct DumpArgs {
    /// Entries of each tree, with keys of 16 bytes and values of 500.
    #[arg(long, default_value_t = 2_000_000, value_parser = clap::value_parser!(u64).range(1..))]
    entries: u64,
    /// Nodes of the cluster. They share one disk.
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u8).range(1..=9))]
    nodes: u8,
    #[command(flatten)]
    common: Common,
}

/// Makes an entry from its number.
type Make = fn(u64, &mut SmallRng) -> (Vec<u8>, Vec<u8>);

/// Measures each format on a new cluster, and prints the rates.
pub async fn run(args: DumpArgs) -> Result<()> {
    let binary = calamus::binary(args.common.binary.as_deref())?;
    let title = format!("{} entries, nodes: {}", args.entries, args.nodes);
    let mut case = Case::new(title, 1).ratios(Ratios::None);
    for (format, make) in [("entries", random_bytes as Make), ("csv", random_text)] {
        case.add(format, (format, make));
    }
    case.run(async |&mut (format, make), _| measure(&args, &binary, format, make).await)
        .await?;
    println!(
        "Every byte of both copies is equal. A load writes each byte twice on each node: journal \
         and data file."
    );
    Ok(())
}

async fn measure(args: &DumpArgs, binary: &Path, format: &str, make: Make) -> Result<Figures> {
    let bytes = args.entries * (KEY_BYTES + VALUE_BYTES) as u64;
    let megabytes = bytes as f64 / 1e6;
    let dir = args.common.temp_dir()?;
    let disk_seconds = write_and_sync(&dir.path().join("probe"), bytes)?;
    let calamus = Calamus::start(binary, dir.path(), args.nodes.into()).await?;
    fill(&calamus.client, args.entries, make).await?;
    let file = dir.path().join("dump");
    let timed = async |name: &str, before: &[&str], after: &[&str]| {
        let mut command = clean_command(binary);
        command.arg(name).args(before).arg(&file);
        command.args(["--endpoints", &calamus.cluster.addresses().join(",")]);
        let began = Instant::now();
        output(command, after).await?;
        anyhow::Ok(began.elapsed().as_secs_f64())
    };
    let dump_seconds = timed("dump", &["original"], &["--format", format]).await?;
    let load_seconds = timed("load", &[], &["--tree", "copy", "--entries"]).await?;
    compare(&calamus.client, args.entries).await?;
    Ok(Figures::from([
        ("MB of keys and values", megabytes),
        ("MB of the file", fs::metadata(&file)?.len() as f64 / 1e6),
        ("dump MB/s", megabytes / dump_seconds),
        ("load MB/s", megabytes / load_seconds),
        ("disk MB/s", megabytes / disk_seconds),
    ]))
}

fn random_bytes(number: u64, rng: &mut SmallRng) -> (Vec<u8>, Vec<u8>) {
    let mut value = vec![0; VALUE_BYTES];
    rng.fill(&mut value[..]);
    ([number.to_be_bytes(), rng.random()].concat(), value)
}

fn random_text(number: u64, rng: &mut SmallRng) -> (Vec<u8>, Vec<u8>) {
    let character = |byte: u8| match RARE_CHARACTERS.get(usize::from(byte)) {
        Some(rare) => *rare,
        None if byte < 40 => b' ',
        None => b'a' + byte % 26,
    };
    let mut value: Vec<u8> = random_bytes(number, rng)
        .1
        .into_iter()
        .map(character)
        .collect();
    value[..2].copy_from_slice("é".as_bytes());
    (format!("{number:0KEY_BYTES$}").into_bytes(), value)
}

async fn fill(client: &Client, entries: u64, make: Make) -> Result<()> {
    let mut rng = SmallRng::seed_from_u64(1);
    for first in (0..entries).step_by(FILL_BATCH as usize) {
        let batch = (first..entries.min(first + FILL_BATCH)).map(|number| make(number, &mut rng));
        let txn = batch.fold(Txn::new(), |txn, (key, value)| {
            txn.put("original", key, value)
        });
        client.txn(txn.idempotent().deadline(LIMIT)).await?;
    }
    Ok(())
}

/// Fails unless both trees have the same `entries` keys and values.
async fn compare(client: &Client, entries: u64) -> Result<()> {
    let mut original = client.tree("original").scan(..).await?;
    let mut copy = client.tree("copy").scan(..).await?;
    for number in 0..=entries {
        let both = [original.next_entry().await?, copy.next_entry().await?];
        let [one, other] = both.map(|entry| entry.map(|entry| (entry.key, entry.value)));
        ensure!(
            one == other && one.is_some() == (number < entries),
            "the copy differs at entry {number}"
        );
    }
    Ok(())
}

/// The seconds that the disk needs for `bytes` of sequential writes, with a sync after every
/// 64 MiB.
fn write_and_sync(path: &Path, bytes: u64) -> Result<f64> {
    let mut block = vec![0_u8; 1 << 20];
    SmallRng::seed_from_u64(1).fill(&mut block[..]);
    let mut file = File::create(path)?;
    let began = Instant::now();
    for (number, start) in (1..).zip((0..bytes).step_by(block.len())) {
        file.write_all(&block[..block.len().min((bytes - start) as usize)])?;
        if number % 64 == 0 {
            file.sync_data()?;
        }
    }
    file.sync_data()?;
    let seconds = began.elapsed().as_secs_f64();
    fs::remove_file(path)?;
    Ok(seconds)
}
