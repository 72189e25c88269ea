//! The progress of a dump, and the position file that records it.

use std::fs::File;
use std::io::{self, Read};
use std::path::Path;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::format::Format;
use crate::commands::replace_file;

/// The version of the file format.
const FORMAT: u32 = 1;
/// That of a dump with lifetimes. An older program would write the rest without them.
const LIFETIMES_FORMAT: u32 = 2;
/// No position file is larger, not even with the marks of a petabyte.
const MAX_FILE_BYTES: u64 = 2 << 20;
/// Older marks are kept about this share of their offset apart, so that even a terabyte has only a
/// few hundred.
const MARK_SPACING: u64 = 16;

/// What a dump writes. Only the same job may resume it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Job {
    pub cluster_id: String,
    pub tree: String,
    /// The first key of the range.
    #[serde(with = "hex")]
    pub start: Vec<u8>,
    /// The exclusive end of the range. Empty means that the range has no upper bound.
    #[serde(with = "hex")]
    pub end: Vec<u8>,
    pub output: Format,
}

/// A point in the output, just after an entry. In a multi-value tree, that is the last value of its
/// key.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Mark {
    /// The key of that entry; empty before the first.
    #[serde(with = "hex")]
    pub key: Vec<u8>,
    /// The number of entries so far, and the size of their keys and values.
    pub entries: u64,
    pub bytes: u64,
    /// How many of them expire.
    #[serde(default)]
    pub lifetimes: u64,
    /// The size of the output so far, and its XXH3.
    pub offset: u64,
    pub hash: u64,
}

/// The output up to each mark equals the tree at `txn_id`, up to that mark's key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Progress {
    dump_format: u32,
    pub job: Job,
    pub timeline: u64,
    pub txn_id: u64,
    /// In ascending order.
    pub marks: Vec<Mark>,
}

impl Progress {
    pub fn new(job: Job) -> Progress {
        Progress {
            dump_format: FORMAT,
            job,
            timeline: 0,
            txn_id: 0,
            marks: Vec::new(),
        }
    }

    /// Reads the position file, and checks that it belongs to `job`. Without a file, the dump
    /// begins.
    pub fn resume(path: &Path, job: Job) -> Result<Progress, String> {
        let Some(found) = read_position::<Progress>(path, "dump")? else {
            return Ok(Progress::new(job));
        };
        let then = &found.job;
        let other = if ![FORMAT, LIFETIMES_FORMAT].contains(&found.dump_format) {
            "version of calamus".to_owned()
        } else if then.cluster_id != job.cluster_id {
            format!("cluster, {}", then.cluster_id)
        } else if then.tree != job.tree {
            format!("tree, {}", then.tree)
        } else if then.start != job.start || then.end != job.end {
            "range of keys".to_owned()
        } else if then.output != job.output {
            "format".to_owned()
        } else {
            return Ok(found);
        };
        Err(format!("it is from a dump with another {other}"))
    }

    /// Records whether the range has lifetimes. The first line of a dump says so, and therefore a
    /// change drops all marks.
    pub fn set_has_lifetimes(&mut self, has_lifetimes: bool) {
        let format = if has_lifetimes {
            LIFETIMES_FORMAT
        } else {
            FORMAT
        };
        if self.dump_format != format {
            self.dump_format = format;
            self.marks.clear();
        }
    }

    /// Adds a mark. It replaces the last one if that is close to the one before.
    pub fn add(&mut self, mark: Mark) {
        if let [.., before, last] = &self.marks[..]
            && last.offset - before.offset < before.offset / MARK_SPACING
        {
            self.marks.pop();
        }
        self.marks.push(mark);
    }

    /// Replaces the position file atomically.
    pub fn save(&self, path: &Path) -> io::Result<()> {
        replace_file(path, self)
    }
}

/// Reads the position file of a `command`, if it exists. A slip may name the data instead, so this
/// reads and quotes little of it.
pub(in crate::commands) fn read_position<T: DeserializeOwned>(
    path: &Path,
    command: &str,
) -> Result<Option<T>, String> {
    let mut bytes = Vec::new();
    let read = File::open(path).and_then(|file| file.take(MAX_FILE_BYTES).read_to_end(&mut bytes));
    match read {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(error.to_string()),
        Ok(_) => serde_json::from_slice(&bytes).map(Some).map_err(|error| {
            format!(
                "it is damaged, or not from a {command}: {:.100}",
                error.to_string()
            )
        }),
    }
}
