//! Drives both systems with etcd's own program `benchmark`, and so with etcd's Go client. Each
//! turn gets a new cluster, on which the loads run in order.

use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result, bail, ensure};
use rand::seq::SliceRandom;

use super::EtcdArgs;
use super::server::{self, Server};
use crate::cases::{Case, Scale};
use crate::process::output;
use crate::report::{Figures, Ratios, Table};
use crate::workload::values;

const RATE: &str = "op/s";
const PROCESSOR: &str = "the members' processor seconds";
/// The lists read these objects, which are about 80 MB.
const LISTED_PREFIX: &str = "/listed/";
const LISTED_OBJECTS: u64 = 20_000;
const LISTED_BYTES: usize = 4096;
/// The gets read the key of this prefix with the number 0.
const READ_PREFIX: &str = "/read/";
const READ_BYTES: usize = 256;

/// The members among which the program spreads its calls.
#[derive(Clone, Copy)]
enum Via {
    Leader,
    Follower,
    All,
}

struct Load {
    name: &'static str,
    via: Via,
    /// The program's arguments, in which `N` stands for `total`.
    arguments: &'static str,
    total: u64,
}

const LOADS: [Load; 16] = [
    Load {
        name: "put, 1 client, leader",
        via: Via::Leader,
        arguments: "put --key-size 8 --val-size 256 --sequential-keys --key-space-size N --total N",
        total: 2000,
    },
    Load {
        name: "put, 1 client, follower",
        via: Via::Follower,
        arguments: "put --key-size 8 --val-size 256 --sequential-keys --key-space-size N --total N",
        total: 2000,
    },
    Load {
        name: "put, 500 clients, leader",
        via: Via::Leader,
        arguments: "put --conns 20 --clients 500 --key-size 8 --val-size 256 --sequential-keys \
                    --key-space-size N --total N",
        total: 30_000,
    },
    Load {
        name: "put, 500 clients, all",
        via: Via::All,
        arguments: "put --conns 20 --clients 500 --key-size 8 --val-size 256 --sequential-keys \
                    --key-space-size N --total N",
        total: 30_000,
    },
    Load {
        name: "put 4 KiB, 100 clients, all",
        via: Via::All,
        // The keys are longer, so that they are new.
        arguments: "put --conns 3 --clients 100 --key-size 13 --val-size 4096 --sequential-keys \
                    --key-space-size N --total N",
        total: 20_000,
    },
    Load {
        name: "get, 1 client, follower",
        via: Via::Follower,
        arguments: "range /read/0000000000 --total N",
        total: 3000,
    },
    Load {
        name: "get, 500 clients, all",
        via: Via::All,
        arguments: "range /read/0000000000 --conns 20 --clients 500 --total N",
        total: 30_000,
    },
    Load {
        name: "local get, 500 clients, all",
        via: Via::All,
        arguments: "range /read/0000000000 --conns 20 --clients 500 --consistency s --total N",
        total: 30_000,
    },
    Load {
        name: "page of 500 objects",
        via: Via::All,
        arguments: "range /listed/ --prefix --conns 3 --clients 6 --limit 500 --total N",
        total: 300,
    },
    Load {
        name: "list of 80 MB",
        via: Via::All,
        arguments: "range /listed/ --prefix --conns 2 --clients 2 --total N",
        total: 12,
    },
    Load {
        name: "list of 80 MB by stream",
        via: Via::All,
        arguments: "range /listed/ --prefix --conns 2 --clients 2 --stream --total N",
        total: 12,
    },
    Load {
        name: "keys of that list",
        via: Via::All,
        arguments: "range /listed/ --prefix --conns 2 --clients 2 --keys-only --total N",
        total: 60,
    },
    Load {
        name: "count of that list",
        via: Via::All,
        arguments: "range /listed/ --prefix --conns 2 --clients 2 --count-only --total N",
        total: 300,
    },
    Load {
        name: "transfers",
        via: Via::Leader,
        arguments: "stm --conns 6 --clients 60 --keys 1000 --keys-per-txn 2 --isolation s --total N",
        total: 5000,
    },
    Load {
        name: "lease renewals",
        via: Via::All,
        arguments: "lease-keepalive --conns 6 --clients 60 --total N",
        total: 30_000,
    },
    Load {
        name: "events to 1,000 watchers",
        via: Via::All,
        arguments: "watch --conns 10 --clients 10 --streams 10 --watch-per-stream 100 --put-total N",
        total: 500,
    },
];

impl Load {
    /// The name of one of its figures, among those of all loads.
    fn figure(&self, figure: &str) -> String {
        format!("{}, {figure}", self.name)
    }

    async fn run(&self, server: &mut Server, scale: Scale) -> Result<Figures> {
        let leader = server.leader().await?;
        let Server::Etcd(etcd) = &*server else {
            bail!("the members were not started by etcd's flags");
        };
        let members = server.nodes().iter();
        let urls: Vec<_> = members
            .map(|member| etcd.cluster.url(member.address()))
            .collect();
        let endpoints = match self.via {
            Via::Leader => urls[leader].clone(),
            Via::Follower => urls[(leader + 1) % urls.len()].clone(),
            Via::All => urls.join(","),
        };
        let certs = etcd.cluster.certs().context("the members have no TLS")?;
        let mut command = Command::new("benchmark");
        command.args(["--endpoints", &endpoints]);
        command.arg("--cacert").arg(certs.join("ca.crt"));
        command.arg("--cert").arg(certs.join("tls.crt"));
        command.arg("--key").arg(certs.join("tls.key"));
        let total = scale.of(self.total).to_string();
        let words = self.arguments.split_whitespace();
        let arguments: Vec<_> = words
            .map(|word| if word == "N" { &total } else { word })
            .collect();

        let before = server.processor_seconds()?;
        let report = output(command, &arguments).await?;
        let processor_seconds = server.processor_seconds()? - before;

        let mut figures = Figures::default();
        figures.add(self.figure(RATE), rate_in(&report)?);
        figures.add(self.figure(PROCESSOR), processor_seconds);
        Ok(figures)
    }

    /// Its rows of the table of all loads.
    fn table(&self, all: &Table) -> Table {
        let mut table = Table::new(self.name, Ratios::FirstToOthers);
        for column in &all.columns {
            let mut figures = Figures::default();
            for figure in [RATE, PROCESSOR] {
                for &value in column.figures.values(&self.figure(figure)) {
                    figures.add(figure, value);
                }
            }
            table.add(&column.name, figures);
        }
        table
    }
}

/// `binaries` names Calamus, then etcd.
pub async fn run(args: &EtcdArgs, binaries: [Option<&Path>; 2], dir: &Path) -> Result<()> {
    let loads: Vec<_> = LOADS.iter().filter(|load| args.wants(load.name)).collect();
    ensure!(
        !loads.is_empty(),
        "--only matches none of {:?}",
        LOADS.map(|load| load.name)
    );
    let found = output(Command::new("benchmark"), &["--help"]).await;
    found.context("etcd's `benchmark` is missing: run this command by tests/go/with-etcd")?;

    let mut case = Case::new("", args.rounds).rotating_from(0);
    for binary in binaries {
        case.add(server::name_of(binary), binary);
    }
    let all = case
        .measure(async |binary, _| turn(&loads, *binary, dir, args.scale).await)
        .await?;

    let mut summary = Figures::default();
    for load in loads {
        let table = load.table(&all);
        if !args.json {
            table.print();
        }
        for (name, figure) in [(RATE, RATE), ("processor time", PROCESSOR)] {
            let name = load.figure(&format!("{name} against etcd"));
            summary.add(name, table.ratio(figure, 0, 1));
        }
    }
    summary.print_summary(args.json);
    Ok(())
}

async fn turn(loads: &[&Load], binary: Option<&Path>, dir: &Path, scale: Scale) -> Result<Figures> {
    let mut server = Server::start_secure(binary, dir, 3).await?;
    let read = values(READ_BYTES);
    server.fill(READ_PREFIX, 0..1, &read, 0).await?;

    let mut figures = Figures::default();
    let mut has_listed_objects = false;
    for load in loads {
        // They are written late, so that the loads before the lists meet a small database.
        if load.arguments.contains(LISTED_PREFIX) && !has_listed_objects {
            write_listed_objects(&server, scale.of(LISTED_OBJECTS)).await?;
            has_listed_objects = true;
        }
        let measured = load.run(&mut server, scale).await.context(load.name)?;
        eprintln!("  {}: {measured}", server.name());
        figures.append(measured);
    }
    Ok(figures)
}

/// The program does not look at what it has read, so this also counts the objects on each member.
async fn write_listed_objects(server: &Server, count: u64) -> Result<()> {
    let mut numbers: Vec<u64> = (0..count).collect();
    numbers.shuffle(&mut rand::rng());
    let objects = values(LISTED_BYTES);
    server.fill(LISTED_PREFIX, numbers, &objects, 0).await?;
    server.verify_count(LISTED_PREFIX, count).await
}

/// The last rate in the program's report. That of `watch` has another before it, for the creation
/// of the watchers.
fn rate_in(report: &str) -> Result<f64> {
    if let Some((_, errors)) = report.split_once("Error distribution:") {
        bail!("calls have failed:{errors}");
    }
    let mut rates = report
        .lines()
        .filter_map(|line| line.trim().strip_prefix("Requests/sec:"));
    let rate = rates.next_back();
    let rate = rate.with_context(|| format!("the report has no rate:\n{report}"))?;
    Ok(rate.trim().parse()?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_last_rate_counts_and_a_failed_call_voids_it() {
        let report = "Summary:\n  Requests/sec:\t12.5\nSummary:\n  Requests/sec:\t700.25\n";
        assert_eq!(rate_in(report).unwrap(), 700.25);
        assert!(rate_in(&format!("{report}Error distribution:\n  [3]\ttimeout\n")).is_err());
        assert!(rate_in("Summary:\n").is_err());
    }
}
