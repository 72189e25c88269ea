//! What a node's volume holds, and how it is emptied without deleting any data.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use calamus_disk::{RealDisk, belongs_to_file_system};
use calamus_engine::replica::NodeIdentity;
use calamus_engine::small_file;
use calamus_engine::store::meta::{NodeMeta, SLOT_BYTES};
use calamus_engine::store::slots::SlotFile;
use serde::{Deserialize, Serialize};
use serde_json::Value;

/// The numbered folders in this one hold what was set aside. A node ignores it.
const FORMER: &str = "former-directories";
/// The folder in [`FORMER`] while files move into it.
const UNFINISHED: &str = "unfinished";
/// The space that a node holds for a full disk. The file has no data.
const RESERVE: &str = "reserve";

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Content {
    Nothing,
    /// What an interrupted founding or restore has left. It has never served.
    Leftovers,
    /// A node that is not a member yet.
    Joining,
    Member,
    /// A node that the cluster has removed.
    Removed,
    /// A node that refuses to start, because the volume has returned to a snapshot.
    RolledBack,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Volume {
    pub content: Content,
    /// The id of its node's cluster, unless that is unreadable.
    pub cluster: Option<String>,
}

impl Volume {
    /// Looks at the node's directory, and changes nothing.
    pub fn inspect(dir: &Path) -> Result<Volume> {
        let names = own_names(dir).with_context(|| format!("cannot read {}", dir.display()))?;
        let has = |wanted: &str| names.iter().any(|name| name == wanted);
        let identity = identity_in(dir);
        let first_start = json_in(dir, "first-start");
        let raft_id = identity.as_ref().map(|identity| identity.raft_id.0);
        let removed_id = json_in(dir, "removed").as_u64();

        let content = if names.is_empty() {
            Content::Nothing
        } else if first_start["how"] == "bootstrap" || (has("restoring") && !has("node.meta")) {
            Content::Leftovers
        } else if has("rolled-back") {
            Content::RolledBack
        } else if has("first-start") {
            Content::Joining
        } else if removed_id.is_some() && removed_id == raft_id {
            Content::Removed
        } else {
            Content::Member
        };
        let cluster = identity.filter(|_| content != Content::Leftovers);
        Ok(Volume {
            content,
            cluster: cluster.map(|identity| identity.cluster_id.to_string()),
        })
    }

    /// Whether no node has ever served from it.
    pub fn is_unused(&self) -> bool {
        matches!(self.content, Content::Nothing | Content::Leftovers)
    }

    pub fn is_of_any(&self, clusters: &[String]) -> bool {
        self.cluster
            .as_ref()
            .is_some_and(|id| clusters.contains(id))
    }
}

/// The entries of a node's directory that belong to the node.
pub fn own_names(dir: &Path) -> io::Result<Vec<String>> {
    let mut names = Vec::new();
    for entry in fs::read_dir(dir)? {
        let name = entry?.file_name().to_string_lossy().into_owned();
        // Any command that has looked at the directory may leave its lock.
        if !belongs_to_file_system(&name) && name != "lock" && name != RESERVE {
            names.push(name);
        }
    }
    Ok(names)
}

fn identity_in(dir: &Path) -> Option<NodeIdentity> {
    let slot = SlotFile::read(&RealDisk::new(), &dir.join("node.meta"), SLOT_BYTES).ok()?;
    Some(NodeMeta::decode(&slot).ok()?.identity)
}

/// Null if the file is missing or damaged. The node itself reports damage.
fn json_in(dir: &Path, name: &str) -> Value {
    let found = small_file::read_json(&RealDisk::new(), dir, name);
    found.ok().flatten().unwrap_or_default()
}

/// Moves the files of a stopped node into a new folder of the same volume, and returns that folder.
///
/// The folder [`UNFINISHED`] is durable before the first file moves. So after a crash,
/// [`resume_setting_aside`] completes the work before any node starts on half of the files.
pub fn set_aside(dir: &Path) -> io::Result<PathBuf> {
    let former = dir.join(FORMER);
    let unfinished = former.join(UNFINISHED);
    fs::create_dir_all(&unfinished)?;
    sync(&former)?;
    sync(dir)?;

    for name in own_names(dir)? {
        fs::rename(dir.join(&name), unfinished.join(&name))?;
    }
    if dir.join(RESERVE).exists() {
        fs::remove_file(dir.join(RESERVE))?;
    }
    sync(&unfinished)?;
    sync(dir)?;

    let mut numbered = (1..).map(|number: u64| former.join(number.to_string()));
    let free = numbered.find(|path| !path.exists());
    let free = free.expect("the numbers do not end");
    fs::rename(&unfinished, &free)?;
    sync(&former)?;
    Ok(free)
}

pub fn resume_setting_aside(dir: &Path) -> io::Result<()> {
    if dir.join(FORMER).join(UNFINISHED).exists() {
        set_aside(dir)?;
    }
    Ok(())
}

fn sync(dir: &Path) -> io::Result<()> {
    File::open(dir)?.sync_all()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn content_with(files: &[(&str, &str)]) -> Content {
        let dir = tempfile::tempdir().unwrap();
        for (name, text) in files {
            fs::write(dir.path().join(name), text).unwrap();
        }
        Volume::inspect(dir.path()).unwrap().content
    }

    #[test]
    fn only_a_volume_without_any_data_is_unused() {
        assert_eq!(content_with(&[("lost+found", "")]), Content::Nothing);
        let founding = ("first-start", r#"{"how": "bootstrap"}"#);
        assert_eq!(content_with(&[founding]), Content::Leftovers);
        let joining = ("first-start", r#"{"how": {"join": "a:1"}}"#);
        assert_eq!(content_with(&[joining]), Content::Joining);
        assert_eq!(content_with(&[("node.meta", "damaged")]), Content::Member);
        assert_eq!(content_with(&[("databases", "")]), Content::Member);
    }

    #[test]
    fn an_interrupted_move_is_completed_and_keeps_every_file() {
        let temp = tempfile::tempdir().unwrap();
        let dir = temp.path();
        fs::write(dir.join("vote"), "first").unwrap();
        set_aside(dir).unwrap();

        let unfinished = dir.join(FORMER).join(UNFINISHED);
        fs::create_dir(&unfinished).unwrap();
        fs::write(unfinished.join("node.meta"), "moved").unwrap();
        fs::write(dir.join("vote"), "second").unwrap();
        resume_setting_aside(dir).unwrap();

        assert_eq!(Volume::inspect(dir).unwrap().content, Content::Nothing);
        let read = |path: &str| fs::read_to_string(dir.join(FORMER).join(path)).unwrap();
        let found = ["1/vote", "2/vote", "2/node.meta"].map(read);
        assert_eq!(found, ["first", "second", "moved"]);
    }
}
