//! A cluster with values of 256 B under numbered keys, and the bytes that loading them writes.

use std::path::Path;
use std::time::Instant;

use anyhow::{Result, ensure};

use super::LargeArgs;
use crate::calamus::{self, Calamus, TREE};
use crate::engine::device::DeviceCounter;
use crate::report::Figures;
use crate::workload::{PUTS, Workload, key};

/// Less than a journal retains, so that the load finds no segments to recycle.
const ORDERED_MIB: u64 = 128;

pub struct Entries {
    pub calamus: Calamus,
    pub count: u64,
}

impl Entries {
    /// Starts empty nodes, if the disk has space for the entries.
    pub async fn start(
        args: &LargeArgs,
        binary: &Path,
        dir: &Path,
        default_mib: u64,
    ) -> Result<Entries> {
        let data_bytes = args.data_mib.unwrap_or(default_mib) << 20;
        calamus::require_space(dir, args.nodes.into(), data_bytes + data_bytes / 4)?;
        Ok(Entries {
            calamus: Calamus::start(binary, dir, args.nodes.into()).await?,
            count: data_bytes / entry_bytes(),
        })
    }

    /// Writes all entries in key order, and waits until every node has them.
    pub async fn fill(&mut self) -> Result<()> {
        let began = Instant::now();
        let workload = Workload {
            keys: self.count,
            ..PUTS
        };
        calamus::fill(&self.calamus.client, &workload).await?;
        self.calamus.cluster.equal_states().await?;
        println!("stored {} entries in {:.1?}", self.count, began.elapsed());
        Ok(())
    }

    /// Fails unless the tree has the right number of entries, and the nodes have equal digests.
    pub async fn verify(&mut self) -> Result<()> {
        let trees = self.calamus.client.list_trees().await?;
        let tree = trees.iter().find(|tree| tree.name == TREE);
        let found = tree.map_or(0, |tree| tree.entries);
        ensure!(
            found == self.count,
            "the tree has {found} of {} entries",
            self.count
        );
        self.calamus.cluster.equal_states().await?;
        Ok(())
    }
}

fn entry_bytes() -> u64 {
    (key(&PUTS.prefix(), 0).len() + PUTS.value_bytes) as u64
}

/// The count includes a clean shutdown, whose checkpoint writes the remaining pages.
pub async fn ordered(args: &LargeArgs, binary: &Path, dir: &Path) -> Result<()> {
    let mut entries = Entries::start(args, binary, dir, ORDERED_MIB).await?;
    let device = DeviceCounter::for_dir(dir)?;
    let before = device.bytes()?;
    entries.fill().await?;
    entries.verify().await?;
    entries.calamus.cluster.shut_down().await?;
    let written = device.bytes()? - before;

    let stored = entries.count * entry_bytes() * u64::from(args.nodes);
    ensure!(
        written >= stored,
        "the device has counted fewer bytes than were stored; pass a --dir on a single disk"
    );
    let figures = Figures::from([("bytes written for a byte", written as f64 / stored as f64)]);
    figures.print("a node");
    Ok(())
}
