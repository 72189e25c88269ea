//! Counts the bytes written to disk.
//!
//! The count covers the whole block device, so no other process should write to it during a run.
//! The per-process counter (`/proc/self/io`) charges a whole folio for a partial write: up to 2 MiB
//! for 4 KiB. It is only the fallback when the device is unknown, as with a multi-device file
//! system.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};

use crate::process::usage;

const SECTOR_BYTES: u64 = 512;

/// Counts the writes to the device that holds a directory.
pub struct DeviceCounter {
    folder: fs::File,
    stat: Option<PathBuf>,
}

impl DeviceCounter {
    pub fn for_dir(folder: &Path) -> Result<Self> {
        let device = fs::metadata(folder)?.dev();
        let stat = format!(
            "/sys/dev/block/{}:{}/stat",
            rustix::fs::major(device),
            rustix::fs::minor(device)
        );
        let stat = Some(PathBuf::from(stat)).filter(|path| path.exists());
        Ok(Self {
            folder: fs::File::open(folder)?,
            stat,
        })
    }

    /// Flushes the page cache and returns the bytes written so far.
    pub fn bytes(&self) -> Result<u64> {
        rustix::fs::syncfs(&self.folder)?;
        let Some(stat) = &self.stat else {
            return Ok(usage(std::process::id())?.written_bytes);
        };
        let text = fs::read_to_string(stat)?;
        sectors_written(&text)
            .map(|sectors| sectors * SECTOR_BYTES)
            .context("cannot parse the device's counters")
    }
}

/// The seventh field of a block device's `stat`.
fn sectors_written(text: &str) -> Option<u64> {
    text.split_whitespace().nth(6)?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_the_device_stat_line() {
        assert_eq!(
            sectors_written("  1 2 3 4 5 6 700 8 9 10 11 12 13 14 15 16 17\n"),
            Some(700)
        );
        assert_eq!(sectors_written("1 2 3"), None);
    }

    #[test]
    fn counts_written_bytes() {
        let dir = tempfile::tempdir_in(env!("CARGO_MANIFEST_DIR")).unwrap();
        let written = DeviceCounter::for_dir(dir.path()).unwrap();
        let before = written.bytes().unwrap();
        fs::write(dir.path().join("x"), vec![1; 1 << 20]).unwrap();
        assert!(written.bytes().unwrap() >= before + (1 << 20));
    }
}
