//! Counts what one process does between two moments.

use std::os::linux::net::SocketAddrExt;
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::{SocketAddr, UnixStream};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context, Result};
use calamus_callgrind::{CALLGRIND, sum_in_dump};
use tokio::io::AsyncReadExt;

use crate::calamus::{self, Calamus};
use crate::process::{output, usage};

pub const INSTRUCTIONS: &str = "instructions";
pub const SYSTEM_CALLS: &str = "system_calls";
pub const SWITCHES: &str = "switches";
pub const COPIED_BYTES: &str = "copied_bytes";
pub const WRITTEN_BYTES: &str = "written_bytes";

/// Nodes are much slower under Valgrind, so their heartbeats should be too.
pub const CALLGRIND_ELECTION_TIMEOUT: &str = "--election-timeout-ms=5000";

const PERF_EVENTS: [(&str, &str); 2] = [
    (SYSTEM_CALLS, "raw_syscalls:sys_enter"),
    (SWITCHES, "context-switches"),
];

/// How a process runs, which decides what can be counted.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Method {
    /// At full speed: everything but instructions.
    Native,
    /// Under Valgrind: instructions.
    Callgrind,
}

impl Method {
    /// Starts three nodes under `dir` that run in this way.
    pub async fn start_cluster(self, binary: &Path, dir: &Path) -> Result<Calamus> {
        let mut plan = calamus::plan(&self.wrap(binary, dir, "node").await?, dir);
        if self == Method::Callgrind {
            plan.flags.push(CALLGRIND_ELECTION_TIMEOUT.to_owned());
        }
        Calamus::form(plan).await
    }

    /// Writes the script `dir/name`, which runs `program` in this way.
    pub async fn wrap(self, program: &Path, dir: &Path, name: &str) -> Result<PathBuf> {
        let script = dir.join(name);
        std::os::unix::fs::symlink(program.canonicalize()?, script.with_extension("real"))?;
        let start = match self {
            Method::Native => {
                compile_preload(include_str!("preload.rs"), &script.with_extension("so")).await?;
                r#"env "LD_PRELOAD=$0.so""#.to_owned()
            }
            Method::Callgrind => CALLGRIND.join(" ") + r#" "--callgrind-out-file=${0%/*}/%p""#,
        };
        std::fs::write(
            &script,
            format!("#!/bin/sh\nexec {start} \"$0.real\" \"$@\"\n"),
        )?;
        std::fs::set_permissions(&script, std::fs::Permissions::from_mode(0o700))?;
        Ok(script)
    }
}

/// Compiles `code` into a library for `LD_PRELOAD`.
pub async fn compile_preload(code: &str, library: &Path) -> Result<()> {
    let source = library.with_extension("rs");
    std::fs::write(&source, code)?;
    let mut rustc = Command::new("rustc");
    rustc.arg(source).arg("-o").arg(library);
    output(rustc, &["--edition=2024", "-O", "--crate-type=cdylib"]).await?;
    Ok(())
}

/// A count in progress.
pub enum Meter {
    Native {
        pid: u32,
        perf: Box<Perf<2>>,
        copied: u64,
        written: u64,
    },
    Callgrind {
        pid: u32,
    },
}

impl Meter {
    pub async fn start(method: Method, pid: u32) -> Result<Meter> {
        if method == Method::Callgrind {
            tell_callgrind(pid, "zero").await?;
            return Ok(Meter::Callgrind { pid });
        }
        let perf = Perf::start(pid, PERF_EVENTS.map(|(_, event)| event)).await?;
        Ok(Meter::Native {
            pid,
            perf: Box::new(perf),
            copied: preload_count("copied", pid)?,
            written: usage(pid)?.written_bytes,
        })
    }

    /// Returns the name and the value of each count. This is the `nth` meter of its process, from 1,
    /// and `dir` is as for [`Method::wrap`].
    pub async fn stop(self, dir: &Path, nth: u8) -> Result<Vec<(&'static str, u64)>> {
        match self {
            Meter::Callgrind { pid } => {
                tell_callgrind(pid, "dump").await?;
                let instructions = sum_in_dump(&dir.join(format!("{pid}.{nth}")), &["Ir"])?;
                Ok(vec![(INSTRUCTIONS, instructions)])
            }
            Meter::Native {
                pid,
                perf,
                copied,
                written,
            } => {
                let of_events = perf.stop().await?;
                let mut counts = vec![
                    (COPIED_BYTES, preload_count("copied", pid)? - copied),
                    (WRITTEN_BYTES, usage(pid)?.written_bytes - written),
                ];
                let names = PERF_EVENTS.map(|(name, _)| name);
                counts.extend(names.into_iter().zip(of_events));
                Ok(counts)
            }
        }
    }
}

/// Counts events of the kernel in one process.
pub struct Perf<const N: usize> {
    child: tokio::process::Child,
    events: [&'static str; N],
}

impl<const N: usize> Perf<N> {
    pub async fn start(pid: u32, events: [&'static str; N]) -> Result<Self> {
        const HINT: &str = "cannot count system calls: install perf, and run this as root";
        let list = events.join(",");
        // perf counts while its command runs, which is until its input is closed.
        let mut child = tokio::process::Command::new("perf")
            .args(["stat", "-x,", "-e", &list, "-p", &pid.to_string()])
            .args(["--", "sh", "-c", "echo; cat"])
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .kill_on_drop(true)
            .spawn()
            .context(HINT)?;
        let begun = child.stdout.as_mut().expect("it is piped").read_u8().await;
        begun.context(HINT)?;
        Ok(Perf { child, events })
    }

    /// Returns the count of each event.
    pub async fn stop(self) -> Result<[u64; N]> {
        let report = String::from_utf8(self.child.wait_with_output().await?.stderr)?;
        let mut counts = [0; N];
        for (count, event) in counts.iter_mut().zip(self.events) {
            *count =
                count_in(&report, event).with_context(|| format!("perf printed {report:?}"))?;
        }
        Ok(counts)
    }
}

/// Finds an event in the output of `perf stat -x,`.
fn count_in(report: &str, event: &str) -> Option<u64> {
    let line = report
        .lines()
        .find(|line| line.split(',').nth(2) == Some(event))?;
    line.split(',').next()?.parse().ok()
}

/// Sends a monitor command to a process that runs under callgrind.
pub async fn tell_callgrind(pid: u32, order: &str) -> Result<String> {
    output(Command::new("vgdb"), &[&format!("--pid={pid}"), order]).await
}

/// Asks the preloaded library of a process for its count.
pub fn preload_count(name: &str, pid: u32) -> Result<u64> {
    let address = SocketAddr::from_abstract_name(format!("calamus-{name}-{pid}"))?;
    let socket = UnixStream::connect_addr(&address)
        .context("the preloaded library does not answer: it needs glibc")?;
    Ok(std::io::read_to_string(socket)?.parse()?)
}

#[cfg(test)]
mod tests {
    #[test]
    fn an_event_that_perf_could_not_count_has_no_value() {
        let report = "a warning about cs\n41,,cs,9,100.00,,\n<not supported>,,cycles,0,100.00,,\n";
        assert_eq!(super::count_in(report, "cs"), Some(41));
        assert_eq!(super::count_in(report, "cycles"), None);
    }
}
