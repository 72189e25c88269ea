//! Makes the first node of a new cluster: an empty one, or one from a backup or from survivors.
//!
//! Each of the three commands writes the new `node.meta` last. So until the volume shows a new cluster,
//! the same order can be given again.

use std::path::Path;

use anyhow::{Context, Result};
use serde_json::Value;
use tokio::process::Command;

use super::{Supervisor, transfer};
use crate::orders::{Backups, Origin, Receiver, Survivor};
use crate::program::{self, calamus};
use crate::refusal::Refusal;
use crate::volume::Volume;

impl Supervisor {
    /// Returns the command's report.
    pub(super) async fn begin(&self, origin: &Origin, backups: &Backups) -> Result<String> {
        if let Some(url) = &backups.url
            && has_backups(url, backups).await?
        {
            return Err(Refusal::error(format!(
                "no data was changed: {url} holds the backups of an earlier cluster, and a new \
                 cluster needs a location of its own; give backup.url a new one. To bring the \
                 earlier data back, also set restore.from to {url}"
            )));
        }
        match origin {
            Origin::Empty => self.found().await,
            Origin::Backup { from, time } => self.restore(from, time.as_deref(), backups).await,
            Origin::Survivors { cluster, others } => self.recover(cluster, others).await,
        }
    }

    fn clear_unused_volume(&self) -> Result<()> {
        let is_unused = Volume::inspect(&self.dir)?.is_unused();
        anyhow::ensure!(is_unused, "its volume holds a node");
        self.set_aside()
    }

    async fn found(&self) -> Result<String> {
        self.clear_unused_volume()?;
        let ended = program::run(&mut Command::new("calamus-bootstrap")).await?;
        ended.success()
    }

    async fn restore(&self, from: &str, time: Option<&str>, backups: &Backups) -> Result<String> {
        if !has_backups(from, backups).await? {
            let text = format!("no data was changed: {from} has no backup; correct restore.from");
            return Err(Refusal::error(text));
        }
        self.clear_unused_volume()?;
        let mut command = calamus(&["restore", "--all-databases", "--from", from]);
        command.arg("--to").arg(&self.dir);
        if let Some(time) = time {
            command.args(["--to-time", time]);
        }
        add_key(&mut command, backups);
        program::run(&mut command).await?.report()
    }

    /// The newest copy of a named database may be on any survivor, so the command gets all of them.
    async fn recover(&self, cluster: &str, others: &[Receiver]) -> Result<String> {
        let mut command = calamus(&["cluster", "recover", "--all-databases"]);
        command.args(["--i-accept-loss", cluster]);
        // Of equal directories, the command chooses the first.
        command.arg("--dir").arg(&self.dir);
        let copies = tempfile::tempdir()?;
        for other in others {
            let copy = copies.path().join(&other.name);
            let fetched = transfer::fetch(&self.dialer, other, &copy).await;
            fetched.with_context(|| format!("cannot copy the directory of {}", other.name))?;
            command.arg("--dir").arg(copy);
        }
        let report = program::run(&mut command).await?.report()?;

        if Volume::inspect(&self.dir)?.cluster.as_deref() == Some(cluster) {
            let text = "no data was changed: another survivor has more data than its log has shown; \
                        recover by hand, as docs/operations/membership.md describes";
            return Err(Refusal::error(text));
        }
        Ok(report)
    }
}

/// Asks `calamus cluster recover` what the directory of a stopped node holds.
pub async fn examine(dir: &Path) -> Result<Survivor> {
    let mut command = calamus(&["cluster", "recover", "--json"]);
    let found: Value = program::run(command.arg("--dir").arg(dir)).await?.json()?;
    let last = &found["directories"][0]["last_log"];
    let number = |name: &str| last[name].as_u64().unwrap_or_default();
    Ok(Survivor {
        cluster: serde_json::from_value(found["cluster_id"].clone())?,
        last_log: (number("term"), number("index")),
        voters: serde_json::from_value(found["voters"].clone())?,
    })
}

/// Recovers the folder of one named database. Its node must be stopped.
pub async fn recover_copy(folder: &Path) -> Result<String> {
    let cluster = examine(folder).await?.cluster;
    let mut command = calamus(&["cluster", "recover", "--i-accept-loss", &cluster]);
    program::run(command.arg("--dir").arg(folder))
        .await?
        .success()
}

async fn has_backups(url: &str, backups: &Backups) -> Result<bool> {
    let mut command = calamus(&["backup", "list", "--json", "--at", url]);
    add_key(&mut command, backups);
    let listed: Value = program::run(&mut command).await?.json()?;
    let has_any = |name: &str| listed[name].as_array().is_some_and(|all| !all.is_empty());
    Ok(has_any("chains") || has_any("problems"))
}

fn add_key(command: &mut Command, backups: &Backups) {
    if let Some(file) = &backups.key_file {
        command.args(["--key-file", file]);
    }
}
