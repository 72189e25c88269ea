//! Lets a monitoring system follow a drill, so that its alerts can be tried.

use std::path::PathBuf;
use std::time::Duration;

use calamus_harness::{Context, Node, Result};

/// What a drill does for a monitoring system. By default, nothing.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct Monitoring {
    /// The file that lists the nodes while a scenario runs, for Prometheus's `file_sd_configs`.
    pub targets: Option<PathBuf>,
    /// How much longer each fault stays, and the calm before and after a scenario.
    pub hold: Duration,
}

impl Monitoring {
    /// Replaces the list of nodes.
    pub(super) fn publish(&self, nodes: &[&Node]) -> Result<()> {
        let Some(file) = &self.targets else {
            return Ok(());
        };
        let addresses: Vec<_> = nodes.iter().map(|node| node.address()).collect();
        let text = serde_json::json!([{ "targets": addresses }]).to_string();
        let new = file.with_added_extension("new");
        let written = std::fs::write(&new, text).and_then(|()| std::fs::rename(&new, file));
        written.context(format!("cannot write {}", file.display()))
    }
}
