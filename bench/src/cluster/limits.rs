//! What the machine can do without a database: the ceilings of the rows.

use std::fs::File;
use std::io::{self, BufReader, Write};
use std::net::{TcpListener, TcpStream};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::Result;
use bytes::Bytes;
use serde_json::json;
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_client::HealthClient;

use crate::calamus::Calamus;
use crate::report::Figures;
use crate::workload::{PUTS, Target, Workload};

/// The time for each limit.
const LENGTH: Duration = Duration::from_secs(1);
const BLOCK_BYTES: usize = 4 << 10;
const CHUNK_BYTES: usize = 1 << 20;

/// Measures and prints the limits. The cluster must be idle.
pub async fn print(calamus: &Arc<Calamus>, dir: &Path, json: bool) -> Result<()> {
    let mut figures = Figures::default();
    for (limit, found, unit) in [
        (
            "empty gRPC call, 1 client",
            empty_calls(calamus, 1).await?,
            "op/s",
        ),
        (
            "empty gRPC call, 256",
            empty_calls(calamus, 256).await?,
            "op/s",
        ),
        (
            "write 4 KiB and sync",
            syncs(&tempfile::tempfile_in(dir)?)?,
            "op/s",
        ),
        (
            "sequential writes, synced",
            sequential_writes(&tempfile::tempfile_in(dir)?)? / 1e6,
            "MB/s",
        ),
        ("copy through a socket", socket_copy()? / 1e6, "MB/s"),
    ] {
        if json {
            println!(
                "{}",
                json!({ "limit": limit, "found": found, "unit": unit })
            );
        } else {
            figures.add(format!("{limit}, {unit}"), found);
        }
    }
    figures.print("the machine");
    Ok(())
}

/// Makes a health check for each put. It takes the same connections and gRPC server, but does not
/// touch the database.
pub struct EmptyCalls(pub Arc<Calamus>);

impl Target for EmptyCalls {
    async fn put(&self, client: usize, _: Bytes, _: Bytes) -> Result<()> {
        let mut health = HealthClient::new(self.0.leader_channel(client));
        health.check(HealthCheckRequest::default()).await?;
        Ok(())
    }

    async fn get(&self, _: usize, _: Bytes) -> Result<Option<usize>> {
        anyhow::bail!("an empty call reads nothing")
    }
}

/// Empty calls a second.
async fn empty_calls(calamus: &Arc<Calamus>, clients: usize) -> Result<f64> {
    let target = Arc::new(EmptyCalls(calamus.clone()));
    let measured = Workload { clients, ..PUTS }.run(&target, LENGTH, 1).await?;
    measured.ensure_no_errors()?;
    Ok(measured.operations_a_second())
}

/// Repeats a numbered step, and returns the steps a second.
fn repeat(mut step: impl FnMut(usize) -> io::Result<()>) -> Result<f64> {
    let began = Instant::now();
    let mut steps = 0;
    while began.elapsed() < LENGTH {
        step(steps)?;
        steps += 1;
    }
    Ok(steps as f64 / began.elapsed().as_secs_f64())
}

/// Syncs a second. As in a journal, the blocks exist already, so a sync writes no metadata.
fn syncs(file: &File) -> Result<f64> {
    const BLOCKS: usize = 1024;
    let write =
        |block: usize| file.write_all_at(&[1; BLOCK_BYTES], (block % BLOCKS * BLOCK_BYTES) as u64);
    (0..BLOCKS).try_for_each(write)?;
    file.sync_all()?;
    repeat(|block| write(block).and_then(|()| file.sync_data()))
}

/// Bytes a second.
fn sequential_writes(mut file: &File) -> Result<f64> {
    let bytes = vec![1; 16 * CHUNK_BYTES];
    Ok(repeat(|_| file.write_all(&bytes).and_then(|()| file.sync_data()))? * bytes.len() as f64)
}

/// Bytes a second between two threads, over loopback.
fn socket_copy() -> Result<f64> {
    let listener = TcpListener::bind("127.0.0.1:0")?;
    let mut sender = TcpStream::connect(listener.local_addr()?)?;
    let mut receiver = BufReader::with_capacity(CHUNK_BYTES, listener.accept()?.0);
    let receiving = std::thread::spawn(move || io::copy(&mut receiver, &mut io::sink()));
    let chunk = vec![1; CHUNK_BYTES];
    let chunks = repeat(move |_| sender.write_all(&chunk))?;
    receiving.join().expect("receiving does not panic")?;
    Ok(chunks * CHUNK_BYTES as f64)
}
