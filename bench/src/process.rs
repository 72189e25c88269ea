//! The CPU time, memory and disk space that a process uses, according to the kernel, and what it
//! prints.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::process::{Command, Stdio};

use anyhow::{Context, ensure};
use calamus_harness::process::{processor_time, processor_time_in};

/// The cumulative resource usage of a process.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Usage {
    pub cpu_seconds: f64,
    /// From /proc/PID/io. The kernel charges a whole folio for each small write, so this overstates
    /// writes to a file cached in large folios, such as a preallocated journal. One run counted 2.1
    /// GB for 0.2 GB on the device.
    pub written_bytes: u64,
    /// Calls of `read`, `pread` and their variants. Receiving by `recv` does not count.
    pub read_calls: u64,
}

impl Usage {
    /// Adds the usage between two readings.
    pub fn add_between(&mut self, before: &Usage, after: &Usage) {
        self.cpu_seconds += after.cpu_seconds - before.cpu_seconds;
        self.written_bytes += after.written_bytes.saturating_sub(before.written_bytes);
        self.read_calls += after.read_calls.saturating_sub(before.read_calls);
    }
}

/// Returns the usage of a process since it started.
pub fn usage(pid: u32) -> anyhow::Result<Usage> {
    let io = fs::read_to_string(format!("/proc/{pid}/io"))?;
    let field =
        |name| parse_field(&io, name).with_context(|| format!("/proc/{pid}/io has no {name}"));
    Ok(Usage {
        cpu_seconds: processor_time(pid)?.as_secs_f64(),
        written_bytes: field("write_bytes:")?,
        read_calls: field("syscr:")?,
    })
}

/// A process and its running children.
pub fn family(pid: u32) -> anyhow::Result<Vec<u32>> {
    let parent = |child: u32| {
        parse_field(
            &fs::read_to_string(format!("/proc/{child}/status")).ok()?,
            "PPid:",
        )
    };
    let all = fs::read_dir("/proc")?
        .flatten()
        .filter_map(|entry| entry.file_name().to_str()?.parse().ok());
    Ok(all
        .filter(|&other| other == pid || parent(other) == Some(pid.into()))
        .collect())
}

/// Runs a command with more arguments, and returns what it printed. Fails unless it succeeds.
/// Dropping the future kills it.
pub async fn output(command: Command, arguments: &[&str]) -> anyhow::Result<String> {
    let what = format!(
        "{} {}",
        command.get_program().display(),
        arguments.join(" ")
    );
    let mut command = tokio::process::Command::from(command);
    let ended = command
        .args(arguments)
        .stdin(Stdio::null())
        .kill_on_drop(true)
        .output()
        .await;
    let ended = ended.with_context(|| format!("cannot run {what}"))?;
    let [printed, complaints] =
        [&ended.stdout, &ended.stderr].map(|bytes| String::from_utf8_lossy(bytes));
    ensure!(
        ended.status.success(),
        "{what} ended with {}:\n{printed}{complaints}",
        ended.status
    );
    Ok(printed.into_owned())
}

/// CPU seconds by thread id and name.
#[derive(Clone, Debug, Default)]
pub struct ThreadTimes(BTreeMap<(u32, String), f64>);

impl ThreadTimes {
    /// The times of the running threads of a process, since they started.
    pub fn of(pid: u32) -> anyhow::Result<ThreadTimes> {
        let thread = |entry: fs::DirEntry| {
            let stat = fs::read_to_string(entry.path().join("stat")).ok()?;
            let (id, name) = stat.rsplit_once(')')?.0.split_once(" (")?;
            Some((
                (id.parse().ok()?, name.to_owned()),
                processor_time_in(&stat)?.as_secs_f64(),
            ))
        };
        Ok(ThreadTimes(
            fs::read_dir(format!("/proc/{pid}/task"))?
                .flatten()
                .filter_map(thread)
                .collect(),
        ))
    }

    /// Adds the time that each thread used between two readings.
    pub fn add_between(&mut self, before: &ThreadTimes, after: &ThreadTimes) {
        for (thread, seconds) in &after.0 {
            *self.0.entry(thread.clone()).or_default() +=
                seconds - before.0.get(thread).unwrap_or(&0.0);
        }
    }

    /// The name and seconds of each thread that used any time, the busiest first.
    pub fn busiest(&self) -> Vec<(&str, f64)> {
        let mut threads: Vec<_> = self
            .0
            .iter()
            .map(|((_, name), seconds)| (name.as_str(), *seconds))
            .collect();
        threads.retain(|(_, seconds)| *seconds > 0.0);
        threads.sort_by(|one, other| other.1.total_cmp(&one.1));
        threads
    }
}

/// Anonymous memory of a process now, in bytes.
pub fn rss_anon(pid: u32) -> anyhow::Result<u64> {
    memory(pid, "RssAnon:")
}

/// Resident memory of a process now, in bytes. It includes the pages of mapped files, which the
/// kernel can take back.
pub fn rss(pid: u32) -> anyhow::Result<u64> {
    memory(pid, "VmRSS:")
}

/// As [`rss`], but a page that several processes share counts for each in part. So the sum over
/// processes counts their program once.
pub fn pss(pid: u32) -> anyhow::Result<u64> {
    Ok(read_field(pid, "smaps_rollup", "Pss:")? << 10)
}

pub fn thread_count(pid: u32) -> anyhow::Result<u64> {
    read_field(pid, "status", "Threads:")
}

fn memory(pid: u32, field: &str) -> anyhow::Result<u64> {
    Ok(read_field(pid, "status", field)? << 10)
}

fn read_field(pid: u32, file: &str, field: &str) -> anyhow::Result<u64> {
    let path = format!("/proc/{pid}/{file}");
    let text = fs::read_to_string(&path)?;
    parse_field(&text, field).with_context(|| format!("{path} has no {field}"))
}

fn parse_field(text: &str, name: &str) -> Option<u64> {
    let line = text.lines().find(|line| line.starts_with(name))?;
    line[name.len()..].split_whitespace().next()?.parse().ok()
}

/// Sums the disk usage under `dir`, grouped by the `kind` of each file's relative path.
pub fn disk_usage(dir: &Path, kind: fn(&Path) -> String) -> BTreeMap<String, u64> {
    let mut sizes = BTreeMap::new();
    let mut folders = vec![dir.to_owned()];
    while let Some(folder) = folders.pop() {
        // The running system may delete files concurrently.
        let Ok(entries) = fs::read_dir(&folder) else {
            continue;
        };
        for entry in entries.flatten() {
            let Ok(metadata) = entry.metadata() else {
                continue;
            };
            if metadata.is_dir() {
                folders.push(entry.path());
            } else if let Ok(path) = entry.path().strip_prefix(dir) {
                *sizes.entry(kind(path)).or_default() += metadata.blocks() * 512;
            }
        }
    }
    sizes
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_proc_files() {
        assert_eq!(
            parse_field(
                "rchar: 1\nwrite_bytes: 4096\ncancelled_write_bytes: 7\n",
                "write_bytes:"
            ),
            Some(4096)
        );
        let own = std::process::id();
        assert!(rss_anon(own).unwrap() > 0);
        usage(own).unwrap();
    }

    #[test]
    fn disk_usage_is_grouped_by_kind() {
        let dir = tempfile::tempdir().unwrap();
        fs::create_dir(dir.path().join("a")).unwrap();
        fs::write(dir.path().join("a/x"), vec![1; 10_000]).unwrap();
        fs::write(dir.path().join("b"), vec![1; 10]).unwrap();
        let sizes = disk_usage(dir.path(), |path| {
            path.components()
                .next()
                .unwrap()
                .as_os_str()
                .to_string_lossy()
                .into()
        });
        assert!(
            sizes["a"] >= 10_000 && sizes["b"] >= 10 && sizes.len() == 2,
            "{sizes:?}"
        );
    }
}
