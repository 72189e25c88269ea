//! A memory cgroup for one child process. By default it lies within this process's own, whose
//! limits still apply.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU32, Ordering};

use anyhow::{Context, Result};

/// Dropping it removes the cgroup, so its process must have ended by then.
pub struct MemoryCgroup {
    pub path: PathBuf,
}

impl MemoryCgroup {
    /// Creates a cgroup whose memory, including the page cache, is limited to `bytes`.
    pub fn create(parent: Option<&Path>, bytes: u64) -> Result<MemoryCgroup> {
        static CREATED: AtomicU32 = AtomicU32::new(0);
        let own = || own_cgroup(&fs::read_to_string("/proc/self/cgroup").ok()?);
        let parent = parent
            .map(Path::to_owned)
            .or_else(own)
            .context("this process is in no memory cgroup")?;
        let number = CREATED.fetch_add(1, Ordering::Relaxed);
        let path = parent.join(format!("calamus-bench-{}-{number}", std::process::id()));
        fs::create_dir(&path).with_context(|| format!("cannot create {}", path.display()))?;
        let cgroup = MemoryCgroup { path };
        let limits = ["memory.max", "memory.limit_in_bytes"].map(|name| cgroup.path.join(name));
        let limit = limits.iter().find(|limit| limit.exists());
        let limit = limit.with_context(|| {
            format!(
                "{} gives its children no memory controller",
                parent.display()
            )
        })?;
        fs::write(limit, bytes.to_string())?;
        Ok(cgroup)
    }

    /// Writes a script into `dir` that enters the cgroup, and then becomes `program`. So the program
    /// finds its limit at its start.
    pub fn wrap(&self, program: &Path, dir: &Path) -> Result<PathBuf> {
        let quoted = |path: &Path| format!("'{}'", path.to_string_lossy().replace('\'', r"'\''"));
        let members = quoted(&self.path.join("cgroup.procs"));
        let program = quoted(program);
        let script = dir.join(self.path.file_name().context("the cgroup has no name")?);
        let text = format!("#!/bin/sh\necho $$ >{members} && exec {program} \"$@\"\n");
        fs::write(&script, text)?;
        fs::set_permissions(&script, fs::Permissions::from_mode(0o755))?;
        Ok(script)
    }

    /// How many of its processes the kernel has killed for lack of memory.
    pub fn kills(&self) -> Result<u64> {
        let read = |name| fs::read_to_string(self.path.join(name));
        let events = read("memory.events").or_else(|_| read("memory.oom_control"))?;
        let mut lines = events.lines();
        let count = lines.find_map(|line| line.strip_prefix("oom_kill "));
        Ok(count.context("the cgroup counts no kills")?.parse()?)
    }
}

impl Drop for MemoryCgroup {
    fn drop(&mut self) {
        if let Err(error) = fs::remove_dir(&self.path) {
            eprintln!("cannot remove {}: {error}", self.path.display());
        }
    }
}

/// Moves the calling process into a cgroup.
pub fn enter(cgroup: &Path) -> Result<()> {
    fs::write(cgroup.join("cgroup.procs"), std::process::id().to_string())
        .context("cannot enter the cgroup")
}

/// Finds the memory cgroup in the text of /proc/self/cgroup: that of version 1, or else that of
/// version 2.
fn own_cgroup(text: &str) -> Option<PathBuf> {
    let find = |marker, root| {
        text.lines()
            .find_map(|line| Some(Path::new(root).join(line.split_once(marker)?.1)))
    };
    find(":memory:/", "/sys/fs/cgroup/memory").or_else(|| find("0::/", "/sys/fs/cgroup"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn finds_the_cgroup_of_either_version() {
        assert_eq!(
            own_cgroup("0::/c\n4:memory:/a/b\n"),
            Some("/sys/fs/cgroup/memory/a/b".into())
        );
        assert_eq!(own_cgroup("0::/c\n"), Some("/sys/fs/cgroup/c".into()));
        assert_eq!(own_cgroup("1:cpu:/\n"), None);
    }

    #[test]
    fn a_directory_that_limits_nothing_is_rejected_and_left_clean() {
        let dir = tempfile::tempdir().unwrap();
        assert!(MemoryCgroup::create(Some(dir.path()), 1 << 30).is_err());
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 0);
    }
}
