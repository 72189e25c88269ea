//! `calamus page DIR NUMBER`: one page of a stopped node's data file.

use std::path::PathBuf;

use calamus_disk::ids::PageNumber;
use calamus_engine::offline::{PageContent, PageReport, inspect_page};
use calamus_engine::tree::page::PageKind;
use calamus_host::failure::{Exit, Failure};
use clap::Args;
use serde_json::{Value, json};

use super::{node_disk, open_advice, print_report};

/// Longer keys are truncated in the output.
const SHOWN_KEY_BYTES: usize = 32;

/// Shows the kind, checksum and cells of one page in a stopped node's data file.
#[derive(Debug, Args)]
pub struct PageArgs {
    /// The directory of a node.
    #[arg(value_parser = calamus_host::config::node_dir::parser())]
    dir: PathBuf,
    /// The page number. A page starts at byte 8192 * NUMBER of the data file.
    number: u32,
    /// Print JSON.
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    _database: super::NoDatabase,
}

pub fn run(args: &PageArgs) -> Result<Exit, Failure> {
    let what = format!("cannot show page {} of {}", args.number, args.dir.display());
    let disk = node_disk(&args.dir, &what)?;
    let report = inspect_page(&disk, &args.dir, PageNumber(args.number))
        .map_err(|error| Failure::new(&what, &error, open_advice(&error)))?
        .ok_or_else(|| {
            Failure::new(
                &what,
                "the data file ends before it",
                "pass a smaller page number",
            )
        })?;
    print_report(
        if args.json {
            format!("{:#}", to_json(&report))
        } else {
            to_text(&report)
        },
        report.is_clean(),
    )
}

fn kind_word(kind: Option<PageKind>) -> &'static str {
    match kind {
        Some(PageKind::Free) => "free",
        Some(PageKind::Superblock) => "superblock",
        Some(PageKind::Bitmap) => "bitmap",
        Some(PageKind::Leaf) => "leaf",
        Some(PageKind::Branch) => "branch",
        Some(PageKind::Overflow) => "overflow",
        None => "unknown",
    }
}

/// Escapes and truncates a key for display.
fn short(key: &[u8]) -> String {
    let shown = key[..key.len().min(SHOWN_KEY_BYTES)].escape_ascii();
    if key.len() > SHOWN_KEY_BYTES {
        format!("{shown}... ({} bytes)", key.len())
    } else {
        shown.to_string()
    }
}

fn to_text(report: &PageReport) -> String {
    let fits = if report.checksum == report.computed {
        "fits"
    } else {
        "DOES NOT FIT"
    };
    let mut lines = vec![
        format!(
            "page {} at offset {}, {}",
            report.number,
            report.offset,
            kind_word(report.kind)
        ),
        format!(
            "checksum {:016x} {fits} (computed {:016x})",
            report.checksum, report.computed
        ),
    ];
    if report.checkpoint_under_way {
        lines.push(
            "a checkpoint was interrupted: the page may be torn, and the next start repairs it"
                .to_owned(),
        );
    }
    match &report.content {
        PageContent::Superblock(block) => {
            lines.push(format!(
                "txn {}, {} pages, timeline {}",
                block.txn_id, block.page_count, block.timeline.0
            ));
        }
        PageContent::Bitmap(allocated) => lines.push(format!("{allocated} pages allocated")),
        PageContent::Leaf(entries) => {
            for (slot, entry) in entries.iter().enumerate() {
                let key = short(&entry.key);
                let mut line = format!(
                    "{slot:>4}  {key}  txn {}, {} bytes",
                    entry.version, entry.value_bytes
                );
                if let Some(first) = entry.run {
                    line += &format!(" from page {first}");
                }
                if let Some(count) = entry.many {
                    line += &format!(" (of a multi-value tree: {count} values");
                    if let Some(root) = entry.many_root {
                        line += &format!(", in a tree from page {root}");
                    }
                    line.push(')');
                }
                lines.push(line);
            }
        }
        PageContent::Branch(children) => {
            for (slot, (key, child)) in children.iter().enumerate() {
                lines.push(format!("{slot:>4}  {}  page {child}", short(key)));
            }
        }
        PageContent::Opaque => {}
    }
    lines.extend(report.damage.iter().map(|what| format!("DAMAGE {what}")));
    lines.join("\n")
}

fn to_json(report: &PageReport) -> Value {
    let cells: Vec<Value> = match &report.content {
        PageContent::Leaf(entries) => entries
            .iter()
            .map(|entry| {
                json!({
                    "key": short(&entry.key),
                    "version": entry.version.0,
                    "value_bytes": entry.value_bytes,
                    "run": entry.run.map(|first| first.0),
                    "many": entry.many,
                    "many_root": entry.many_root.map(|root| root.0),
                })
            })
            .collect(),
        PageContent::Branch(children) => children
            .iter()
            .map(|(key, child)| {
                json!({
                    "key": short(key),
                    "child": child.0,
                })
            })
            .collect(),
        PageContent::Superblock(_) | PageContent::Bitmap(_) | PageContent::Opaque => Vec::new(),
    };
    json!({
        "page": report.number.0,
        "offset": report.offset,
        "kind": kind_word(report.kind),
        "checksum": format!("{:016x}", report.checksum),
        "computed": format!("{:016x}", report.computed),
        "checksum_fits": report.checksum == report.computed,
        "checkpoint_under_way": report.checkpoint_under_way,
        "damage": report.damage,
        "cells": cells,
    })
}
