//! The size of a recording of prometheus-node-exporter. Calamus gets it in the order of time, and
//! Prometheus by `promtool`'s backfill. Neither size includes a log or free pages.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{BufWriter, Write};
use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use calamus_client::{Selection, Series, SeriesCollection};
use serde::Deserialize;
use serde_json::Value;

use super::data::{Lines, RECORDING};
use super::options::{LayersArgs, Rival};
use super::samples::await_folding;
use crate::calamus::Calamus;
use crate::cases::Case;
use crate::process::{disk_usage, output};
use crate::report::Figures;

const SCRAPES_AN_APPEND: usize = 10;

/// A line of the recording.
#[derive(Deserialize)]
struct Recorded {
    labels: BTreeMap<String, String>,
    seconds: Vec<i64>,
    values: Vec<String>,
}

pub async fn run(args: &LayersArgs, calamus: &Calamus, dir: &Path) -> Result<()> {
    let recording = read_recording(args)?;
    let samples = recording
        .iter()
        .map(|series| series.samples.len() as u64)
        .sum();
    let mut case = Case::new("bytes a sample", 1);
    case.add("calamus", Some(calamus));
    if args.vs.contains(&Rival::Prometheus) {
        case.add("prometheus", None);
    }
    case.run(async |calamus, _| match calamus {
        Some(calamus) => store(calamus, &recording, samples).await,
        None => backfill(dir, &recording, samples).await,
    })
    .await
}

fn sizes(compressed_bytes: u64, all_bytes: u64, samples: u64) -> Figures {
    Figures::from([
        (
            "in blocks or chunks",
            compressed_bytes as f64 / samples as f64,
        ),
        ("in all", all_bytes as f64 / samples as f64),
    ])
}

async fn store(calamus: &Calamus, recording: &[Series], samples: u64) -> Result<Figures> {
    let collection = calamus.client.series("node");
    replay(&collection, recording).await?;
    let info = await_folding(&calamus.client, samples).await?;
    verify(&collection, recording).await?;
    Ok(sizes(info.block_bytes, info.bytes, samples))
}

/// Returns the series, sorted by their labels. A scale above 1 repeats them for further instances.
fn read_recording(args: &LayersArgs) -> Result<Vec<Series>> {
    let lines = Lines::read(args, RECORDING)?;
    let mut recording = Vec::new();
    for number in 0..args.scaled(lines.count()) {
        let mut recorded: Recorded = serde_json::from_slice(lines.get(number))?;
        // To both systems, an empty label is no label.
        recorded.labels.retain(|_, value| !value.is_empty());
        let instance = format!("host{}:9100", number / lines.count());
        let mut series = Series::new(recorded.labels)
            .label("job", "node")
            .label("instance", instance);
        for (second, value) in recorded.seconds.iter().zip(&recorded.values) {
            series.samples.push((second * 1000, value.parse()?));
        }
        recording.push(series);
    }
    recording.sort_by(|one, other| one.labels.cmp(&other.labels));
    Ok(recording)
}

async fn replay(collection: &SeriesCollection, recording: &[Series]) -> Result<()> {
    for nth in 0.. {
        let part_of = |series: &Series| {
            let samples = series.samples.chunks(SCRAPES_AN_APPEND).nth(nth)?;
            Some(Series::new(&series.labels).samples(samples.iter().copied()))
        };
        let parts: Vec<_> = recording.iter().filter_map(part_of).collect();
        if parts.is_empty() {
            break;
        }
        collection.append(parts).await?;
    }
    Ok(())
}

/// Every sample must come back bit for bit.
async fn verify(collection: &SeriesCollection, recording: &[Series]) -> Result<()> {
    let mut stored = collection.query(Selection::all()).await?;
    stored.sort_by(|one, other| one.labels.cmp(&other.labels));
    ensure!(
        stored.len() == recording.len(),
        "{} series came back",
        stored.len()
    );
    let bits = |&(time_ms, value): &(i64, f64)| (time_ms, value.to_bits());
    for (found, sent) in stored.iter().zip(recording) {
        let found_bits = found.samples.iter().map(bits);
        let is_equal = found.labels == sent.labels && found_bits.eq(sent.samples.iter().map(bits));
        ensure!(is_equal, "the series {:?} came back changed", sent.labels);
    }
    Ok(())
}

async fn backfill(dir: &Path, recording: &[Series], samples: u64) -> Result<Figures> {
    write_open_metrics(&dir.join("node.txt"), recording)?;
    let mut promtool = Command::new("promtool");
    promtool
        .current_dir(dir)
        .args(["tsdb", "create-blocks-from"]);
    // By default, a recording that crosses an even hour would pay for two indexes.
    let arguments = [
        "--max-block-duration=486h",
        "openmetrics",
        "node.txt",
        "prometheus",
    ];
    let hint = "the backfill has failed; it needs promtool (Debian: apt install prometheus)";
    output(promtool, &arguments).await.context(hint)?;

    let blocks = dir.join("prometheus");
    let mut stored = 0;
    for block in fs::read_dir(&blocks)? {
        let meta: Value = serde_json::from_slice(&fs::read(block?.path().join("meta.json"))?)?;
        stored += meta["stats"]["numSamples"].as_u64().unwrap_or_default();
    }
    ensure!(
        stored == samples,
        "Prometheus has {stored} samples, not {samples}"
    );
    let parts = disk_usage(&blocks, part_of_block);
    let chunk_bytes = parts.get("chunks").context("Prometheus has no chunks")?;
    Ok(sizes(*chunk_bytes, parts.values().sum(), samples))
}

/// Gives `chunks` for `BLOCK/chunks/000001`.
fn part_of_block(path: &Path) -> String {
    path.iter().nth(1).unwrap_or_default().display().to_string()
}

fn write_open_metrics(path: &Path, recording: &[Series]) -> Result<()> {
    let mut file = BufWriter::new(File::create(path)?);
    for series in recording {
        let mut labels = series.labels.clone();
        let name = labels
            .remove(Series::NAME_LABEL)
            .context("a series has no name")?;
        let pairs = labels
            .iter()
            .map(|(name, value)| format!("{name}={value:?}"));
        let pairs = pairs.collect::<Vec<_>>().join(",");
        for (time_ms, value) in &series.samples {
            writeln!(file, "{name}{{{pairs}}} {value} {}", time_ms / 1000)?;
        }
    }
    writeln!(file, "# EOF")?;
    Ok(file.flush()?)
}
