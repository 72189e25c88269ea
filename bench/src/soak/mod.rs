//! A long run of three nodes at 70 % of their full rate, with a watcher, backups, a seeding and
//! leader kills.
//!
//! The full rate is that of the same writers and watcher, measured first. Every interval has a
//! backup. The seeding and the kills are spread over the first half, so that a leak can build up in
//! the second. At the end the backups are verified, and the replicas are checked and compared byte
//! for byte.
//!
//! ```text
//! traffic   the writers and the watcher
//! verdict   the readings, and whether they stayed flat
//! ```

mod traffic;
mod verdict;

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use calamus_client::Options;
use calamus_harness::process::clean_command;
use calamus_harness::{Cluster, LIMIT, Plan, Wait};
use clap::value_parser;
use serde_json::json;

use crate::Common;
use crate::calamus;
use crate::process::output;
use crate::workload::{PUTS, Workload};
use traffic::Traffic;
use verdict::{Check, Interval, print_line};

const SHARE_OF_FULL_RATE: f64 = 0.7;
/// The most readings of the nodes' resources in an interval.
const READINGS: u32 = 30;

/// Options of `soak`.
#[derive(Clone, Debug, clap::Args)]
pub struct SoakArgs {
    /// The number of intervals. Each prints a line.
    #[arg(long, default_value_t = 60, value_parser = value_parser!(u32).range(4..=100_000))]
    intervals: u32,
    /// Seconds per interval. An interval lasts longer if its backup and faults do.
    #[arg(long, default_value_t = 60, value_parser = value_parser!(u64).range(1..=3600))]
    seconds: u64,
    /// How often to kill the leader.
    #[arg(long, default_value_t = 5, value_parser = value_parser!(u32).range(..=1000))]
    kills: u32,
    /// The number of writers. They share one client.
    #[arg(long, default_value_t = 256, value_parser = value_parser!(u16).range(1..=1000))]
    clients: u16,
    /// The number of keys, each with a value of 256 B.
    #[arg(long, default_value_t = 100_000, value_parser = value_parser!(u64).range(1000..=1_000_000_000))]
    keys: u64,
    /// Print JSON lines.
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    common: Common,
}

/// Runs the soak and prints the verdict. Fails unless all checks pass.
pub async fn run(args: SoakArgs) -> Result<()> {
    let dir = args.common.temp_dir()?;
    let plan = calamus::plan(&calamus::binary(args.common.binary.as_deref())?, dir.path());
    let mut soak = Soak::start(plan, dir.path()).await?;
    let checks = soak.run(&args).await.inspect_err(|_| soak.print_logs());
    let outcome = checks.and_then(|checks| verdict::judge(&checks, args.json));
    let verdict = if outcome.is_ok() { "passed" } else { "FAILED" };
    print_line(
        args.json,
        &format!("\nVerdict: {verdict}"),
        &json!({ "passed": outcome.is_ok() }),
    );
    outcome
}

struct Soak {
    cluster: Cluster,
    binary: PathBuf,
    /// The URL of the backups.
    backups: String,
    intervals: Vec<Interval>,
}

impl Soak {
    async fn start(mut plan: Plan, dir: &Path) -> Result<Soak> {
        let config = dir.join("config.toml");
        let backups = format!("file://{}/backups", dir.canonicalize()?.display());
        std::fs::write(
            &config,
            format!("[backup.targets.soak]\nurl = {backups:?}\n"),
        )?;
        plan.flags.push(format!("--config={}", config.display()));
        let binary = plan.program.clone();
        let mut cluster = Cluster::new(plan)?;
        cluster.form().await?;
        Ok(Soak {
            cluster,
            binary,
            backups,
            intervals: Vec::new(),
        })
    }

    /// Returns the checks, which depend on the machine's timing. Anything else that goes wrong is an
    /// error.
    async fn run(&mut self, args: &SoakArgs) -> Result<Vec<Check>> {
        let client = self
            .cluster
            .client(Options {
                deadline: LIMIT,
                ..Options::default()
            })
            .await?;
        let workload = Workload {
            clients: args.clients.into(),
            keys: args.keys,
            ..PUTS
        };
        calamus::fill(&client, &workload).await?;
        let mut traffic = Traffic::start(client, workload).await?;
        traffic.take_measured()?;
        let mut full = 0.0;
        while full == 0.0 {
            tokio::time::sleep(Duration::from_secs(args.seconds) / 2).await;
            full = traffic.take_measured()?.operations_a_second();
        }
        let rate = full * SHARE_OF_FULL_RATE;
        let text = format!("the full rate is {full:.0} op/s; soaking at {rate:.0}");
        print_line(
            args.json,
            &text,
            &json!({ "full_rate": full, "planned_rate": rate }),
        );
        traffic.pace(rate);
        traffic.take_slowest();

        for number in 0..args.intervals {
            let mut interval = self.interval(number, args).await?;
            let measured = traffic.take_measured()?;
            (interval.rate, interval.p99_ms) =
                (measured.operations_a_second(), measured.quantile(0.99));
            interval.slowest_ms = traffic.take_slowest().as_secs_f64() * 1e3;
            interval.print(number + 1, args.json);
            self.intervals.push(interval);
        }

        let puts = traffic.verify().await?;
        let checkpoints = self
            .cluster
            .statuses()
            .await
            .iter()
            .flatten()
            .map(|status| status.checkpoints)
            .min();
        self.backup_command(&["verify", "--deep", "--at", &self.backups])
            .await?;
        self.cluster.settle().await?;
        let replicas = self.cluster.end().await?;
        let text = format!(
            "{puts} puts watched and none lost; the backups restore; {replicas} replicas are \
             identical"
        );
        print_line(
            args.json,
            &text,
            &json!({ "puts": puts, "identical_replicas": replicas }),
        );
        let mut checks = verdict::checks(&self.intervals, rate);
        checks.push(Check::at_least(
            "checkpoints of each node since its start",
            checkpoints.unwrap_or(0) as f64,
            1.0,
        ));
        Ok(checks)
    }

    /// Runs the backup and the faults of an interval, then observes the nodes until it ends.
    async fn interval(&mut self, number: u32, args: &SoakArgs) -> Result<Interval> {
        let began = Instant::now();
        let length = Duration::from_secs(args.seconds);
        let mut interval = Interval::default();
        self.back_up().await?;
        let faults = args.kills + 1;
        for fault in (0..faults)
            .filter(|fault| (2 * fault + 1) * (args.intervals / 2) / (2 * faults) == number)
        {
            interval.events.push(if fault == faults / 2 {
                self.seed().await?
            } else {
                self.kill_leader().await?
            });
        }
        loop {
            self.cluster.check_running()?;
            self.cluster
                .nodes()
                .iter()
                .try_for_each(|node| interval.observe(node))?;
            let Some(left) = length.checked_sub(began.elapsed()) else {
                return Ok(interval);
            };
            tokio::time::sleep(left.min(length / READINGS)).await;
        }
    }

    async fn follower(&mut self) -> Result<usize> {
        let leader = self.cluster.leader().await?;
        Ok(self.cluster.others(leader)[0])
    }

    /// Extends the backups from a follower, which makes a full one when that is due, and removes
    /// old ones.
    async fn back_up(&mut self) -> Result<()> {
        let follower = self.follower().await?;
        let kind = if self.intervals.is_empty() {
            "full"
        } else {
            "incremental"
        };
        let node = &self.cluster.nodes()[follower];
        self.backup_command(&[kind, "--target", "soak", "--node", node.address()])
            .await?;
        self.backup_command(&["expire", "--keep-chains", "2", "--at", &self.backups])
            .await
    }

    async fn backup_command(&self, arguments: &[&str]) -> Result<()> {
        output(
            clean_command(&self.binary),
            &[&["backup"], arguments].concat(),
        )
        .await
        .map(drop)
    }

    async fn kill_leader(&mut self) -> Result<&'static str> {
        let leader = self.cluster.leader().await?;
        self.cluster.kill(leader);
        self.cluster.leader().await?;
        self.cluster.restart(leader)?;
        self.cluster.redundant().await?;
        Ok("leader killed")
    }

    /// Removes a follower's directory and lets it join again.
    async fn seed(&mut self) -> Result<&'static str> {
        // A leader that still has its whole log would send that instead. Only a short run has to
        // wait here.
        let wait =
            Wait::until("all nodes have purged their first entries; lower CALAMUS_RETENTION_MIB")
                .every_ms(50);
        while self
            .cluster
            .statuses()
            .await
            .iter()
            .flatten()
            .any(|status| status.purged.is_none())
        {
            wait.pause().await?;
        }
        let follower = self.follower().await?;
        self.cluster.wipe(follower)?;
        let leader = self.cluster.leader().await?;
        self.cluster.rejoin(follower, leader)?;
        self.cluster.redundant().await?;
        let status = self.cluster.admitted(follower).await?;
        ensure!(
            status.seedings_begun > 0,
            "{} caught up without a seeding",
            status.name
        );
        Ok("node seeded")
    }

    /// The logs are deleted with the temporary directory.
    fn print_logs(&self) {
        self.cluster
            .log_tails()
            .iter()
            .for_each(|(name, log)| eprintln!("--- {name} ---\n{log}"));
    }
}

#[cfg(test)]
mod tests {
    use calamus_harness::serve::SERVE;

    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 1)]
    #[ignore = "long"]
    async fn a_short_soak_loses_nothing_and_ends_with_identical_replicas() {
        // Cargo keeps a test somewhere below the folder of the programs.
        let test_program = std::env::current_exe().unwrap();
        let binary = test_program
            .ancestors()
            .map(|folder| folder.join("calamus"))
            .find(|path| path.is_file())
            .expect("`calamus` is missing; run `cargo build` first, or use tests/run");
        let flags = ["--checkpoint-mib=1", "--retention-mib=4"]
            .map(String::from)
            .into();
        let (dir, common) = (
            tempfile::tempdir().unwrap(),
            Common {
                dir: None,
                binary: None,
            },
        );
        let args = SoakArgs {
            intervals: 4,
            seconds: 1,
            kills: 1,
            clients: 8,
            keys: 20_000,
            json: false,
            common,
        };
        let mut soak = Soak::start(
            Plan {
                flags,
                ..Plan::new(binary, SERVE)
            },
            dir.path(),
        )
        .await
        .unwrap();
        soak.run(&args)
            .await
            .inspect_err(|_| soak.print_logs())
            .unwrap();
        let events: Vec<_> = soak
            .intervals
            .iter()
            .map(|interval| interval.events.concat())
            .collect();
        assert_eq!(events, ["leader killed", "node seeded", "", ""]);
    }
}
