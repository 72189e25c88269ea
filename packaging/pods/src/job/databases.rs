//! Creates the named databases of the values, and keeps their settings. It never drops one.

use std::io::Write;

use anyhow::{Context, Result};
use serde::Deserialize;
use tempfile::NamedTempFile;

use super::Job;
use super::plan::Database;
use super::view::View;
use crate::refusal::Refusal;
use crate::{program, say};

/// The part of `calamus database list --json` that the job needs.
#[derive(Deserialize)]
struct Listing {
    databases: Vec<Listed>,
}

#[derive(Deserialize)]
pub struct Listed {
    pub name: String,
    pub id: String,
    pub cluster_id: Option<String>,
    pub state: String,
    health: Option<Health>,
    wanted_copies: u64,
    max_bytes: Option<u64>,
    max_writes_per_second: Option<u64>,
    etcd: Option<Routes>,
}

impl Listed {
    pub fn lacks_quorum(&self) -> bool {
        let mut findings = self.health.iter().flat_map(|health| &health.findings);
        findings.any(|finding| finding.kind == "no_quorum")
    }
}

#[derive(Deserialize)]
struct Health {
    findings: Vec<Finding>,
}

#[derive(Deserialize)]
struct Finding {
    kind: String,
}

#[derive(Default, Deserialize, PartialEq)]
struct Routes {
    ports: Vec<u16>,
    certificates: Vec<String>,
}

impl Job {
    pub(super) async fn list_databases(&self, view: &View) -> Result<Vec<Listed>> {
        let mut list = self.command(&["database", "list", "--json"], &view.pods);
        let listing: Listing = program::run(&mut list).await?.json()?;
        Ok(listing.databases)
    }

    pub(super) async fn set_up_databases(&self, view: &View) -> Result<()> {
        let listed = self.list_databases(view).await?;
        let mut record = view.record.clone().context("there is no record")?;
        for (name, wanted) in &self.plan.databases {
            let mut all = listed.iter();
            let has_name = |one: &&Listed| ["creating", "ready"].contains(&&*one.state);
            match all.find(|one| one.name == *name && has_name(one)) {
                Some(found) => self.adjust(view, name, wanted, found).await?,
                None if record.databases.contains(name) => return Err(is_gone(name)),
                None => self.create(view, name, wanted).await?,
            }
        }

        let names = self.plan.databases.keys().cloned().collect();
        for name in record.databases.difference(&names) {
            say(&format!(
                "the values no longer list the database {name}; it stays until you drop it"
            ));
        }
        if record.databases != names {
            record.databases = names;
            record.write(&self.kubernetes, &self.plan).await?;
        }
        Ok(())
    }

    async fn create(&self, view: &View, name: &str, wanted: &Database) -> Result<()> {
        let mut command = self.command(&["database", "create", name], &view.pods);
        command.arg(format!("--admin={}", wanted.admin_of(name)));
        command.args(quota_flags(wanted));
        command.args(copies_flag(wanted));
        command.arg(route_flag(name, wanted));
        let mut authorities = NamedTempFile::new()?;
        if let Some(text) = &wanted.client_ca {
            authorities.write_all(text.as_bytes())?;
            command.arg("--client-ca").arg(authorities.path());
        }
        program::run(&mut command).await?.success()?;
        say(&format!("created the database {name}"));
        Ok(())
    }

    async fn adjust(
        &self,
        view: &View,
        name: &str,
        wanted: &Database,
        found: &Listed,
    ) -> Result<()> {
        let mut flags = Vec::new();
        let has_quotas = found.max_bytes.unwrap_or(0) == wanted.max_mib << 20
            && found.max_writes_per_second.unwrap_or(0) == wanted.max_writes;
        if !has_quotas {
            flags.extend(quota_flags(wanted));
        }
        if wanted.copies != Some(found.wanted_copies) {
            flags.extend(copies_flag(wanted));
        }
        if found.etcd.as_ref() != Some(&routes(name, wanted)) {
            flags.extend(["--clear-etcd".to_owned(), route_flag(name, wanted)]);
        }
        if flags.is_empty() {
            return Ok(());
        }
        let mut command = self.command(&["database", "set", name], &view.pods);
        program::run(command.args(&flags)).await?.success()?;
        say(&format!("set {} for the database {name}", flags.join(" ")));
        Ok(())
    }
}

/// An empty database in its place would tell its clients that all their data was deleted.
fn is_gone(name: &str) -> anyhow::Error {
    Refusal::error(format!(
        "the database {name} is gone, or the restored backups lack it; undo its drop, or restore it. \
         To begin with an empty one, upgrade once without it in the values"
    ))
}

fn quota_flags(wanted: &Database) -> [String; 2] {
    [
        format!("--max-mib={}", wanted.max_mib),
        format!("--max-writes={}", wanted.max_writes),
    ]
}

fn copies_flag(wanted: &Database) -> Option<String> {
    wanted.copies.map(|copies| format!("--copies={copies}"))
}

fn routes(name: &str, wanted: &Database) -> Routes {
    let mut routes = Routes::default();
    match wanted.port {
        Some(port) => routes.ports.push(port),
        None => routes.certificates.push(wanted.admin_of(name).to_owned()),
    }
    routes
}

fn route_flag(name: &str, wanted: &Database) -> String {
    match wanted.port {
        Some(port) => format!("--etcd-port={port}"),
        None => format!("--etcd-certificate={}", wanted.admin_of(name)),
    }
}
