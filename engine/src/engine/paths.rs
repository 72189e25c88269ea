//! The names of the files in a directory.

use std::path::{Path, PathBuf};

use calamus_disk::Disk;
use calamus_disk::error::StorageError;
use calamus_disk::ids::Generation;

/// The files of a directory.
pub(crate) struct Paths;

impl Paths {
    pub(crate) fn meta(directory: &Path) -> PathBuf {
        directory.join("node.meta")
    }

    pub(crate) fn vote(directory: &Path) -> PathBuf {
        directory.join("vote")
    }

    pub(crate) fn lock(directory: &Path) -> PathBuf {
        directory.join("lock")
    }

    pub(crate) fn generation(directory: &Path, generation: Generation) -> PathBuf {
        directory.join(format!("g{generation}"))
    }

    /// The highest generation that has an entry in `directory`, complete or not.
    pub(crate) fn highest_generation(
        disk: &dyn Disk,
        directory: &Path,
    ) -> Result<Option<Generation>, StorageError> {
        let names = disk.list_dir(directory)?;
        Ok(names.iter().filter_map(|name| parse_generation(name)).max())
    }

    pub(crate) fn data(generation: &Path) -> PathBuf {
        generation.join("data")
    }

    pub(crate) fn journal(generation: &Path) -> PathBuf {
        generation.join("journal")
    }
}

pub(super) fn parse_generation(name: &str) -> Option<Generation> {
    name.strip_prefix('g')?.parse().ok().map(Generation)
}
