//! Runs `calamus load` with its defaults on documents with random keys, while another client puts.

use std::fs::File;
use std::io::{BufWriter, Write};
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use calamus_client::Client;
use calamus_harness::process::clean_command;
use rand::distr::{Alphanumeric, SampleString};
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use serde_json::json;

use super::GrowthArgs;
use crate::calamus::{self, Calamus};
use crate::engine::device::DeviceCounter;
use crate::process::{output, usage};
use crate::report::Figures;
use crate::workload::WorkloadResult;

const LOADED_TREE: &str = "documents";
const DOCUMENT_BYTES: usize = 200;
const KEY_BYTES: usize = 16;
/// The other client's pause between two puts.
const PAUSE: Duration = Duration::from_millis(10);
const SAMPLE_EVERY: Duration = Duration::from_millis(100);

/// Seconds since the start, and the documents loaded by then.
type Progress = (f64, f64);

/// Loads the documents, and prints the rate by tenths, the bytes written and the other client's
/// latency.
pub async fn run(args: &GrowthArgs, dir: &Path) -> Result<()> {
    let binary = calamus::binary(args.common.binary.as_deref())?;
    let file = dir.join("documents.jsonl");
    write_documents(&file, args.documents)?;
    let calamus = Calamus::start(&binary, dir, 3).await?;
    let client = &calamus.client;
    let nodes = calamus.cluster.nodes();
    let device = DeviceCounter::for_dir(dir)?;
    // GB so far, as the mean of the nodes: by the counters of their processes, and by that of the
    // device.
    let written = || -> Result<[f64; 2]> {
        let own = nodes
            .iter()
            .map(|node| Ok(usage(node.running()?.id())?.written_bytes))
            .sum::<Result<u64>>()?;
        Ok([own, device.bytes()?].map(|bytes| bytes as f64 / 1e9 / nodes.len() as f64))
    };
    let mut load = clean_command(&binary);
    load.arg("load")
        .arg(&file)
        .args(["--endpoints", &calamus.cluster.addresses().join(",")]);

    let before = written()?;
    let began = Instant::now();
    let mut progress = vec![(0.0, 0.0)];
    let mut other = WorkloadResult::new();
    tokio::select! {
        loaded = output(load, &["--tree", LOADED_TREE, "--key", "id"]) => loaded.map(drop),
        failed = follow(client, began, &mut progress) => failed,
        failed = keep_putting(client, &mut other) => failed,
    }?;
    let (seconds, documents) = sample(client, began).await?;
    ensure!(
        documents == args.documents as f64,
        "the tree has {documents} of {} documents",
        args.documents
    );
    ensure!(
        !other.latency.is_empty(),
        "no put of the other client was answered during the load"
    );
    progress.push((seconds, documents));
    let after = written()?;

    let [written_gb, device_gb] = [0, 1].map(|counter| after[counter] - before[counter]);
    let data_gb = documents * (DOCUMENT_BYTES + KEY_BYTES) as f64 / 1e9;
    let rates = rates_by_tenth(&progress, documents);
    let fall = 1.0 - rates[9] / rates[0];
    let [p50, p99, longest] = [0.5, 0.99, 1.0].map(|share| other.quantile(share));
    if args.json {
        let line = json!({
            "documents": args.documents, "seconds": seconds, "rates": rates, "fall": fall, "data_gb": data_gb,
            "written_gb": written_gb, "device_gb": device_gb, "p50_ms": p50, "p99_ms": p99, "max_ms": longest,
        });
        println!("{line}");
    } else {
        let mut figures = Figures::from([
            ("seconds", seconds),
            ("GB of data", data_gb),
            ("GB for a node, by the device's count", device_gb),
            ("another client's put, p50 in ms", p50),
            ("another client's put, max in ms", longest),
        ]);
        for (tenth, rate) in (1..).zip(rates) {
            figures.add(format!("documents a second in tenth {tenth}"), rate);
        }
        figures.print(format!("a load of {documents} random keys"));
    }
    let summary = Figures::from([
        ("another client's put, p99 in ms", p99),
        ("GB that a node wrote", written_gb),
        ("fall of the rate from the first tenth to the last", fall),
    ]);
    summary.print_summary(args.json);
    Ok(())
}

fn write_documents(path: &Path, count: u64) -> Result<()> {
    let mut file = BufWriter::new(File::create(path)?);
    let mut rng = SmallRng::seed_from_u64(1);
    for _ in 0..count {
        let text = Alphanumeric.sample_string(
            &mut rng,
            DOCUMENT_BYTES - KEY_BYTES - r#"{"id":"","text":""}"#.len(),
        );
        writeln!(
            file,
            r#"{{"id":"{:0KEY_BYTES$x}","text":"{text}"}}"#,
            rng.random::<u64>()
        )?;
    }
    Ok(file.flush()?)
}

async fn sample(client: &Client, began: Instant) -> Result<Progress> {
    let tree = client
        .list_trees()
        .await?
        .into_iter()
        .find(|tree| tree.name == LOADED_TREE);
    Ok((
        began.elapsed().as_secs_f64(),
        tree.map_or(0.0, |tree| tree.entries as f64),
    ))
}

async fn follow(client: &Client, began: Instant, progress: &mut Vec<Progress>) -> Result<()> {
    loop {
        tokio::time::sleep(SAMPLE_EVERY).await;
        progress.push(sample(client, began).await?);
    }
}

async fn keep_putting(client: &Client, measured: &mut WorkloadResult) -> Result<()> {
    let tree = client.tree("other");
    loop {
        let sent = Instant::now();
        tree.put("key", rand::random::<[u8; DOCUMENT_BYTES]>())
            .await?;
        measured.record(sent.elapsed());
        tokio::time::sleep(PAUSE).await;
    }
}

/// The rate in each tenth of the documents, interpolated between samples that lead from 0 to
/// `documents`.
fn rates_by_tenth(progress: &[Progress], documents: f64) -> [f64; 10] {
    let time_of = |tenths: usize| {
        let loaded = documents * tenths as f64 / 10.0;
        let next = progress.partition_point(|sample| sample.1 < loaded.max(1.0));
        let (earlier, fewer) = progress[next - 1];
        let (later, more) = progress[next];
        earlier + (later - earlier) * (loaded - fewer) / (more - fewer)
    };
    std::array::from_fn(|tenth| documents / 10.0 / (time_of(tenth + 1) - time_of(tenth)))
}

#[test]
fn rates_include_stalls_but_not_the_start_and_the_end() {
    let progress = [
        (0.0, 0.0),
        (1.0, 0.0),
        (6.0, 50.0),
        (9.0, 50.0),
        (19.0, 100.0),
        (30.0, 100.0),
    ];
    assert_eq!(
        rates_by_tenth(&progress, 100.0),
        [10.0, 10.0, 10.0, 10.0, 10.0, 2.0, 5.0, 5.0, 5.0, 5.0]
    );
}
