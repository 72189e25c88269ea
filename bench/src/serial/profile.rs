//! The cost of each function of a node during a load: instructions from callgrind, or microseconds
//! from perf.

use std::collections::{HashMap, HashSet};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context, Result, ensure};
use calamus_harness::Node;
use tokio::io::AsyncReadExt;

use super::Unit;
use crate::counts::meters::tell_callgrind;
use crate::process::output;

/// perf copies this much of the stack with each sample, to find the callers. It allows no more.
const CALL_GRAPH: &str = "--call-graph=dwarf,65528";
const SAMPLE_NANOS: u64 = 2_000_000;
/// Parts of the symbols at which a stack is long enough to tell its task: the poll function of a
/// task, the main thread's runtime, the start of a thread, and that of a worker in the kernel.
const STACK_ENDS: [&str; 4] = [
    "4task3raw4poll",
    "5serve3run",
    "thread_start",
    "ret_from_fork",
];

/// The costs in one process.
#[derive(Debug, Default)]
pub struct Profile {
    pub total: f64,
    /// The samples that lack their outer callers. They may be missing from a part.
    pub cut: f64,
    /// The cost of each function, with all that it calls.
    pub functions: HashMap<String, f64>,
}

/// A variable for the nodes. Valgrind then waits for [`Profiler::set_counting`].
pub fn valgrind_options() -> (String, String) {
    let options = "--instr-atstart=no --demangle=no";
    ("VALGRIND_OPTS".to_owned(), options.to_owned())
}

/// Profiles the nodes of one cluster.
pub struct Profiler {
    unit: Unit,
    /// Where callgrind and perf write.
    dir: PathBuf,
    keep: Option<PathBuf>,
    /// How many files callgrind has written for each process.
    dumps: HashMap<u32, u32>,
}

impl Profiler {
    pub fn new(unit: Unit, dir: &Path, keep: Option<PathBuf>) -> Profiler {
        Profiler {
            unit,
            dir: dir.to_owned(),
            keep,
            dumps: HashMap::new(),
        }
    }

    /// Makes Valgrind count in these nodes or stop it, which is ten times faster. After each switch
    /// it translates the program again, so a warm-up should follow.
    pub async fn set_counting(&self, nodes: &[&Node], is_on: bool) -> Result<()> {
        if self.unit == Unit::Instructions {
            let state = if is_on { "on" } else { "off" };
            for node in nodes {
                let pid = node.running()?.id();
                tell_callgrind(pid, &format!("instrumentation {state}")).await?;
            }
        }
        Ok(())
    }

    /// Runs `load`, and returns the profile of each node. Files that are kept begin with `name`.
    pub async fn run<const N: usize, T>(
        &mut self,
        name: &str,
        nodes: [&Node; N],
        load: impl Future<Output = Result<T>>,
    ) -> Result<[Profile; N]> {
        let mut pids = Vec::new();
        for node in nodes {
            pids.push(node.running()?.id());
        }
        let files = match self.unit {
            Unit::Instructions => self.count(&pids, load).await?,
            Unit::Time => self.sample(name, &pids, load).await?,
        };
        let mut profiles = std::array::from_fn(|_| Profile::default());
        for ((profile, file), node) in profiles.iter_mut().zip(files).zip(nodes) {
            if let Some(keep) = &self.keep {
                std::fs::create_dir_all(keep)?;
                let copy = format!("{name}-{}.{:?}", node.name(), self.unit);
                std::fs::copy(&file, keep.join(copy.to_lowercase()))?;
            }
            *profile = match self.unit {
                Unit::Instructions => read_callgrind(&std::fs::read_to_string(&file)?)?,
                Unit::Time => read_perf(&print_samples(&file).await?),
            };
            std::fs::remove_file(file)?;
        }
        Ok(profiles)
    }

    async fn count<T>(
        &mut self,
        pids: &[u32],
        load: impl Future<Output = Result<T>>,
    ) -> Result<Vec<PathBuf>> {
        for &pid in pids {
            tell_callgrind(pid, "zero").await?;
        }
        load.await?;
        let mut files = Vec::new();
        for &pid in pids {
            tell_callgrind(pid, "dump").await?;
            let dumps = self.dumps.entry(pid).or_default();
            *dumps += 1;
            files.push(self.dir.join(format!("{pid}.{dumps}")));
        }
        Ok(files)
    }

    async fn sample<T>(
        &self,
        name: &str,
        pids: &[u32],
        load: impl Future<Output = Result<T>>,
    ) -> Result<Vec<PathBuf>> {
        const HINT: &str = "cannot sample the nodes: install perf, and run this as root";
        let mut files = Vec::new();
        let mut recorders = Vec::new();
        for pid in pids {
            let file = self.dir.join(format!("{name}-{pid}.perf"));
            // perf samples while its command runs, which is until its input is closed.
            let mut perf = tokio::process::Command::new("perf")
                .args(["record", "--quiet", "--no-buildid-cache", CALL_GRAPH])
                .args(["--mmap-pages=32M", "--event=cpu-clock"])
                .arg(format!("--count={SAMPLE_NANOS}"))
                .arg(format!("--pid={pid}"))
                .arg("--output")
                .arg(&file)
                .args(["--", "sh", "-c", "echo; cat"])
                .stdin(Stdio::piped())
                .stdout(Stdio::piped())
                .kill_on_drop(true)
                .spawn()
                .context(HINT)?;
            let begun = perf.stdout.as_mut().expect("it is piped").read_u8().await;
            begun.context(HINT)?;
            files.push(file);
            recorders.push(perf);
        }
        load.await?;
        for mut perf in recorders {
            ensure!(perf.wait().await?.success(), HINT);
        }
        Ok(files)
    }
}

fn demangle(symbol: &str) -> String {
    format!("{:#}", rustc_demangle::demangle(symbol))
}

/// Reads a [file of callgrind](https://valgrind.org/docs/manual/cl-format.html) that has only the
/// event `Ir`. The lines of a function hold its own instructions and those of its calls.
fn read_callgrind(dump: &str) -> Result<Profile> {
    let mut profile = Profile::default();
    // A name is given once, and then only its number.
    let mut names = HashMap::new();
    let mut costs: HashMap<&str, f64> = HashMap::new();
    let mut current = "";
    for line in dump.lines() {
        if let Some((kind @ ("fn" | "cfn"), function)) = line.split_once('=') {
            let (number, name) = function.split_once(' ').unwrap_or((function, ""));
            names.entry(number).or_insert(name);
            if kind == "fn" {
                current = number;
            }
        } else if let Some(total) = line.strip_prefix("totals: ") {
            profile.total = total.parse()?;
        } else if line.starts_with(|first: char| first.is_ascii_digit() || "+-*".contains(first))
            && let Some(cost) = line.split_whitespace().nth(1)
        {
            *costs.entry(current).or_default() += cost.parse::<f64>()?;
        }
    }
    ensure!(profile.total > 0.0, "callgrind has counted nothing");
    for (number, cost) in costs {
        let name = names.get(number).context("a cost has no function")?;
        *profile.functions.entry(demangle(name)).or_default() += cost;
    }
    Ok(profile)
}

async fn print_samples(file: &Path) -> Result<String> {
    let mut perf = Command::new("perf");
    perf.arg("script").arg("--input").arg(file);
    let options = [
        "--fields=ip,sym",
        "--no-demangle",
        "--no-inline",
        "--max-stack=512",
    ];
    output(perf, &options).await
}

/// Reads samples with a line for each caller, and an empty line between them.
fn read_perf(samples: &str) -> Profile {
    let sample_micros = SAMPLE_NANOS as f64 / 1000.0;
    let mut profile = Profile::default();
    let mut costs: HashMap<&str, f64> = HashMap::new();
    for sample in samples.split("\n\n") {
        let symbols: HashSet<&str> = sample
            .lines()
            .filter_map(|line| line.split_whitespace().nth(1))
            .collect();
        if symbols.is_empty() {
            continue;
        }
        profile.total += sample_micros;
        let is_end = |symbol: &&str| STACK_ENDS.iter().any(|end| symbol.contains(end));
        if !symbols.iter().any(is_end) {
            profile.cut += sample_micros;
        }
        for symbol in symbols {
            *costs.entry(symbol).or_default() += sample_micros;
        }
    }
    for (symbol, cost) in costs {
        *profile.functions.entry(demangle(symbol)).or_default() += cost;
    }
    profile
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_function_of_callgrind_includes_its_calls() {
        let dump = "events: Ir\nfn=(1) _RNvC4node4task\n0 5\ncfn=(2) copy\ncalls=2 0\n+1 40\n\n\
                    fn=(2)\n0 40\nfn=(1)\n* 3\ntotals: 48\n";
        let profile = read_callgrind(dump).unwrap();
        assert_eq!(profile.total, 48.0);
        assert_eq!(profile.functions["node::task"], 48.0);
        assert_eq!(profile.functions["copy"], 40.0);
    }

    #[test]
    fn a_sample_counts_once_for_each_caller_and_cut_stacks_are_counted() {
        let whole = "\n\t1 copy\n\t2 task\n\t2 task\n\t3 thread_start\n\n\n\t3 thread_start\n\n";
        let profile = read_perf(whole);
        assert_eq!(profile.functions["task"], profile.total / 2.0);
        assert_eq!(profile.cut, 0.0);
        let with_cut = read_perf(&format!("{whole}\n\t1 copy\n\n"));
        assert_eq!(with_cut.cut, with_cut.total / 3.0);
    }
}
