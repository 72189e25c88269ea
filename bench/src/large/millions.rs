//! The load of Kubernetes on a node with millions of small objects, against a node with few. The
//! node that waits for its turn is frozen, so that each pays for its own checkpoints.

use std::path::Path;

use anyhow::Result;
use rustix::process::Signal;

use super::memory::Memory;
use super::objects::{Objects, disk_bytes};
use super::{LargeArgs, member};
use crate::calamus;
use crate::cases::Case;
use crate::etcd_api::load::OBJECTS;
use crate::etcd_api::server::Server;
use crate::report::{Figures, Ratios};

const FEW: u64 = 100_000;
const MANY: u64 = 10_000_000;
const OBJECT_BYTES: usize = 1024;

pub async fn run(args: &LargeArgs, binary: &Path, dir: &Path) -> Result<()> {
    let [few, many] = [FEW, MANY].map(|count| args.scale.of(count).max(OBJECTS.keys));
    calamus::require_space(dir, 1, (few + many) * disk_bytes(OBJECT_BYTES))?;
    let (mut many, memory) = start(binary, dir, many).await?;
    let (mut few, _) = start(binary, dir, few).await?;

    let case = Case::new("objects on one node", args.rounds);
    let mut case = case.rotating_from(0).ratios(Ratios::OthersToFirst);
    for objects in [&few, &many] {
        case.add(objects.count().to_string(), objects);
    }
    case.run(async |objects, _| {
        let node = &objects.server().nodes()[0];
        node.thaw()?;
        let updates = objects.update(args.round_length()).await?;
        node.freeze().await?;
        Ok(Figures::from([
            ("updates a second", updates.operations_a_second()),
            ("p99 ms", updates.p99()),
        ]))
    })
    .await?;
    for objects in [&few, &many] {
        objects.server().nodes()[0].thaw()?;
    }
    few.verify().await?;
    drop(few);
    let mut usage = Figures::default();
    memory.add_usage(many.server(), &mut usage).await?;
    usage.print("the larger node");

    let mut restarts = Case::new("a restart after kill -9", args.rounds);
    restarts.add(many.count().to_string(), &mut many);
    restarts
        .run(async |objects, _| {
            // The kill must find a journal to replay.
            objects.update(args.round_length()).await?;
            let key = objects.last_key();
            let seconds = member::restart(objects.server_mut()?, 0, Signal::KILL, &key).await?;
            objects.verify_newest().await?;
            Ok(Figures::from([("seconds", seconds)]))
        })
        .await?;
    many.verify().await
}

/// Returns a frozen node with so many objects.
async fn start(binary: &Path, dir: &Path, count: u64) -> Result<(Objects, Memory)> {
    let server = Server::start(Some(binary), dir, 1).await?;
    let memory = Memory::watch(server.nodes())?;
    let mut objects = Objects::new(server, OBJECT_BYTES);
    objects.grow(count).await?;
    objects.server().nodes()[0].freeze().await?;
    Ok((objects, memory))
}
