//! The memory of the nodes. Anonymous memory favours a system that maps its data, and resident
//! memory one that reads it, so both are printed. Each figure is that of the largest node.

use std::time::Duration;

use anyhow::Result;
use calamus_harness::Node;

use crate::backup::memory::Peak;
use crate::etcd_api::server::Server;
use crate::process::{disk_usage, rss, rss_anon};
use crate::report::{Figures, mib};
use crate::scrape::budget_mib;

const INTERVAL: Duration = Duration::from_millis(100);

/// The name of the figure with which the peak compares. Only Calamus has it.
pub const BUDGET: &str = "MiB of the budget";

/// The id of each process, and the peak of its anonymous memory.
pub struct Memory(Vec<(u32, Peak)>);

impl Memory {
    pub fn watch(nodes: &[Node]) -> Result<Memory> {
        let mut peaks = Vec::new();
        for node in nodes {
            let pid = node.running()?.id();
            peaks.push((pid, Peak::every(INTERVAL, pid)?));
        }
        Ok(Memory(peaks))
    }

    pub fn add_to(&self, figures: &mut Figures) -> Result<()> {
        let mut anonymous = 0;
        let mut resident = 0;
        for (pid, _) in &self.0 {
            anonymous = anonymous.max(rss_anon(*pid)?);
            resident = resident.max(rss(*pid)?);
        }
        figures.add("resident MiB, with mapped files", mib(resident));
        figures.add("anonymous MiB", mib(anonymous));
        figures.add("anonymous MiB at the peak", self.peak_mib());
        Ok(())
    }

    /// As [`Memory::add_to`], with the size of a node's directory and the budget of Calamus.
    pub async fn add_usage(&self, server: &Server, figures: &mut Figures) -> Result<()> {
        let node = &server.nodes()[0];
        let files = disk_usage(node.directory(), |_| String::new());
        figures.add("MiB of a node's directory", mib(files.values().sum()));
        self.add_to(figures)?;
        if let Server::Calamus(_) = server {
            figures.add(BUDGET, budget_mib(node).await?);
        }
        Ok(())
    }

    pub fn peak_mib(&self) -> f64 {
        let peaks = self.0.iter().map(|(_, peak)| peak.most());
        mib(peaks.max().unwrap_or(0))
    }
}
