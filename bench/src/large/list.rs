//! One streamed list of many large objects on one node, from memory and from a slow disk.
//!
//! The objects are written in random order, so that neighbours in the list are no neighbours in the
//! file. The node then restarts. Otherwise a list could reuse the memory of the loading, which would
//! hide what it needs.

use std::ops::Range;
use std::path::Path;
use std::time::Instant;

use anyhow::{Context, Result, ensure};
use calamus_proto::etcd::etcdserverpb::RangeRequest;
use calamus_proto::etcd::etcdserverpb::kv_client::KvClient;
use rand::seq::SliceRandom;
use rustix::process::Signal;
use tonic::transport::Channel;

use super::objects::{disk_bytes, load};
use super::{LargeArgs, cold, member};
use crate::backup::memory::Peak;
use crate::calamus;
use crate::cases::Case;
use crate::etcd_api::server::Server;
use crate::report::{Combine, Figures, mib};
use crate::workload::{key, values};

const OBJECTS: u64 = 150_000;
const OBJECT_BYTES: usize = 10_000;
const PREFIX: &str = "pod-";
/// One read may bring several objects, but a node that reads far less often evades the delay.
const LEAST_READS_AN_OBJECT: f64 = 0.1;

pub async fn run(args: &LargeArgs, binary: &Path, dir: &Path) -> Result<()> {
    let count = args.scale.of(OBJECTS);
    let systems = args.systems(binary);
    calamus::require_space(dir, systems.len() as u64, count * disk_bytes(OBJECT_BYTES))?;
    let slow_disk = cold::slow_disk(dir).await?;
    let mut numbers: Vec<u64> = (0..count).collect();
    numbers.shuffle(&mut rand::rng());
    let mut servers = Vec::new();
    for binary in systems {
        let mut server = Server::start_secure(binary, dir, 1).await?;
        load(&server, PREFIX, &numbers, OBJECT_BYTES).await?;
        member::restart(&mut server, 0, Signal::TERM, &key(PREFIX, 0)).await?;
        servers.push(server);
    }

    let title = format!("{count} objects, warm");
    let mut warm = Case::new(title, args.rounds).rotating_from(0);
    for server in &servers {
        warm.add(server.name(), server);
    }
    warm.run(async |server, _| measure(server, count).await)
        .await?;

    servers.truncate(1);
    servers[0].node_mut(0).environment = slow_disk;
    let mut cold = Case::new(format!("{count} objects, cold"), args.rounds);
    cold.add("calamus", &mut servers[0]);
    cold.run(async |server, _| measure_cold(server, count).await)
        .await
}

async fn measure_cold(server: &mut Server, count: u64) -> Result<Figures> {
    member::restart(server, 0, Signal::TERM, &key(PREFIX, 0)).await?;
    let before = cold::slow_reads(server.nodes())?[0];
    let mut figures = measure(server, count).await?;
    let reads = (cold::slow_reads(server.nodes())?[0] - before) / count as f64;
    ensure!(
        reads >= LEAST_READS_AN_OBJECT,
        "the list made only {reads:.2} slow reads for an object, so it was not cold: {figures}"
    );
    figures.add("slow reads for an object", reads);
    Ok(figures)
}

async fn measure(server: &Server, count: u64) -> Result<Figures> {
    let node = &server.nodes()[0];
    let channel = server.connect_to(node).await?;
    let written = values(OBJECT_BYTES);
    let peak = Peak::of(node.running()?.id())?;
    let processor_before = server.processor_seconds()?;
    let began = Instant::now();
    let mut first_part = None;
    stream(channel, PREFIX, 0..count, |number, value| {
        first_part.get_or_insert_with(|| began.elapsed());
        value == written[number as usize % written.len()]
    })
    .await?;
    let seconds = began.elapsed().as_secs_f64();
    let processor_seconds = server.processor_seconds()? - processor_before;

    let first_part = first_part.context("the list is empty")?;
    let mut figures = Figures::from([
        ("seconds", seconds),
        ("ms to the first part", first_part.as_secs_f64() * 1000.0),
        ("the node's processor seconds", processor_seconds),
    ]);
    let rise = "largest rise of the anonymous MiB";
    figures.add_as(Combine::Most, rise, mib(peak.growth()));
    Ok(figures)
}

/// Lists numbered keys by `RangeStream`. Fails unless all arrive once and in order, and `is_right`
/// accepts the value for each number.
pub async fn stream(
    channel: Channel,
    prefix: &str,
    numbers: Range<u64>,
    mut is_right: impl FnMut(u64, &[u8]) -> bool,
) -> Result<()> {
    let request = RangeRequest {
        key: key(prefix, numbers.start),
        range_end: key(prefix, numbers.end),
        ..RangeRequest::default()
    };
    let mut kv = KvClient::new(channel).max_decoding_message_size(usize::MAX);
    let mut parts = kv.range_stream(request).await?.into_inner();
    let mut number = numbers.start;
    while let Some(part) = parts.message().await? {
        for pair in part.range_response.context("a part is empty")?.kvs {
            ensure!(
                pair.key == key(prefix, number),
                "the list has {:?} in the place of object {number}",
                pair.key
            );
            ensure!(
                is_right(number, &pair.value),
                "object {number} has a wrong value"
            );
            number += 1;
        }
    }
    ensure!(
        number == numbers.end,
        "the list of {numbers:?} has ended at {number}"
    );
    Ok(())
}
