//! Warns if every user of the machine can read a node's data.
//!
//! A node creates only private files, but changes no mode: the operator may have chosen it, and
//! other programs may rely on it. Files of version 0.1.1 and copied files can therefore be open to
//! others.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use super::directory::is_generation;

const OTHERS_READ: u32 = 0o004;
const OTHERS_ENTER: u32 = 0o001;

/// Logs the warning, if it applies to the node in `dir`.
pub fn warn_if_open(dir: &Path) {
    if is_open(dir) {
        let dir = dir.display();
        tracing::warn!("other users may read the data in {dir}; run `chmod -R go-rwx {dir}`");
    }
}

fn is_open(dir: &Path) -> bool {
    let allows = |path: &Path, right| {
        fs::metadata(path).is_ok_and(|found| found.permissions().mode() & right != 0)
    };
    let Ok(entries) = fs::read_dir(dir) else {
        return false;
    };
    let generations = entries
        .flatten()
        .filter(|entry| is_generation(&entry.file_name().to_string_lossy()));
    let mut homes = generations.map(|entry| entry.path());
    allows(dir, OTHERS_ENTER)
        && homes.any(|home| allows(&home, OTHERS_ENTER) && allows(&home.join("data"), OTHERS_READ))
}
