//! `calamus check DIR`: verifies every file in a stopped node's directory.

use std::path::PathBuf;

use calamus_engine::care::{DirectoryReport, Finding, check_directory};
use calamus_host::failure::{Exit, Failure};
use clap::Args;
use serde_json::json;

use super::{node_disk, open_advice, print_report, progress_bar};
use crate::table::{log_id_json, or_dash};

/// Checks a stopped node's directory for damage.
///
/// Verifies node.meta, the vote, every frame, page and tree, and the digest. Continues after the
/// first finding and changes nothing. Exit code 0: no damage; 4: damage found; 1: the check could
/// not run.
#[derive(Debug, Args)]
pub struct CheckArgs {
    /// The directory of a node.
    dir: PathBuf,
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

pub fn run(args: &CheckArgs) -> Result<Exit, Failure> {
    let what = format!("cannot check {}", args.dir.display());
    let disk = node_disk(&args.dir, &what)?;
    let report = check_directory(
        &disk,
        &args.dir,
        &mut progress_bar(!args.json, "walking trees", "checking pages"),
    )
    .map_err(|error| Failure::new(what, &error, open_advice(&error)))?;
    print_report(
        if args.json {
            format!("{:#}", to_json(&report))
        } else {
            to_text(&report)
        },
        report.is_clean(),
    )
}

fn to_text(report: &DirectoryReport) -> String {
    let mut lines = Vec::new();
    if let Some(meta) = &report.meta {
        let identity = &meta.identity;
        let name = &identity.name;
        let raft_id = identity.raft_id.0;
        lines.push(format!(
            "node {name}, raft id {raft_id:016x}, cluster {}",
            identity.cluster_id
        ));
    }
    if let Some(journal) = &report.journal {
        lines.push(format!(
            "journal: {} frames, the last is {}",
            journal.frames,
            or_dash(journal.last)
        ));
    }
    if let Some(pages) = &report.pages {
        let txn = pages
            .superblock
            .as_ref()
            .map_or(0, |superblock| superblock.txn_id.0);
        lines.push(format!(
            "state at {}: txn {txn}, {} trees, {} entries, {} pages allocated, {} free, digest {}",
            or_dash(report.checked_at),
            pages.trees,
            pages.entries,
            pages.allocated_pages,
            pages.free_pages,
            pages.digest
        ));
    }
    for finding in &report.findings {
        lines.push(format!("DAMAGE {finding}"));
    }
    if report.unlisted > 0 {
        lines.push(format!(
            "DAMAGE and {} more findings in pages",
            report.unlisted
        ));
    }
    let mut explained = Vec::new();
    for kind in report.findings.iter().map(|finding| finding.kind) {
        if !explained.contains(&kind) {
            explained.push(kind);
            let word = kind.word().replace('_', " ");
            lines.push(format!(
                "{word}: {}\n  next: {}",
                kind.consequence(),
                kind.next()
            ));
        }
    }
    let verdict = if report.is_clean() {
        "clean"
    } else {
        "NOT clean"
    };
    lines.push(verdict.to_owned());
    lines.join("\n")
}

fn finding_json(finding: &Finding) -> serde_json::Value {
    json!({
        "kind": finding.kind.word(),
        "file": finding.file.display().to_string(),
        "offset": finding.offset,
        "page": finding.page.map(|page| page.0),
        "what": finding.what,
        "consequence": finding.kind.consequence(),
        "next": finding.kind.next(),
    })
}

fn to_json(report: &DirectoryReport) -> serde_json::Value {
    let identity = report.meta.as_ref().map(|meta| &meta.identity);
    let findings: Vec<_> = report.findings.iter().map(finding_json).collect();
    let vote = report
        .vote
        .map(|vote| json!({ "term": vote.term.0, "committed": vote.committed }));
    let state = report.pages.as_ref().map(|pages| {
        json!({
            "txn_id": pages.superblock.as_ref().map(|superblock| superblock.txn_id.0),
            "trees": pages.trees,
            "entries": pages.entries,
            "allocated_pages": pages.allocated_pages,
            "free_pages": pages.free_pages,
            "digest": pages.digest.to_string(),
        })
    });
    json!({
        "clean": report.is_clean(),
        "findings": findings,
        "unlisted_findings": report.unlisted,
        "name": identity.map(|identity| identity.name.as_str()),
        "raft_id": identity.map(|identity| format!("{:016x}", identity.raft_id.0)),
        "cluster_id": identity.map(|identity| identity.cluster_id.to_string()),
        "generation": report.generation.map(|generation| generation.0),
        "frames": report.journal.as_ref().map(|journal| journal.frames),
        "last_frame": log_id_json(report.last_frame()),
        "checked_at": log_id_json(report.checked_at),
        "checkpoint": report.meta.as_ref().map(|meta| log_id_json(meta.checkpoint.log_id)),
        "target": report.meta.as_ref().map(|meta| log_id_json(meta.target.log_id)),
        "vote": vote,
        "state": state,
    })
}
