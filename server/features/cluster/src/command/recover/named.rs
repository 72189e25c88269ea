//! What the reports of a recovery say about the named databases.

use std::sync::Arc;

use calamus_commands::credentials::warn;
use calamus_commands::offline::{copy_json, labels};
use calamus_commands::table::{self, or_dash};
use calamus_commands::words::moment;
use calamus_disk::Disk;
use calamus_host::catalog::on_disk::{self, StoredCopy};
use serde_json::{Value, json};

use super::Survivor;
use super::all::Plan;
use super::plan::{self, Fate, Item};

/// The named databases, without and with `--all-databases`.
pub(super) enum Named {
    LeftOut(Vec<StoredCopy>),
    Included(Plan),
}

impl Named {
    /// Nothing here may prevent the recovery of `default`. Without a catalog, ids replace the names.
    pub fn left_out(disk: &Arc<dyn Disk>, nodes: &[&Survivor]) -> Named {
        let stored = on_disk::read_catalog(disk, &nodes[0].directory);
        let catalog = stored.map(|(catalog, _)| catalog).unwrap_or_default();
        let copies = plan::databases(&**disk, nodes, &catalog).unwrap_or_else(|failure| {
            warn(&format!("cannot look for named databases: {}", failure.why));
            Vec::new()
        });
        Named::LeftOut(copies)
    }

    /// Whether the command has failed to save a database that it was asked to.
    pub fn has_loss(&self) -> bool {
        matches!(self, Named::Included(plan) if plan.items.iter().any(Item::is_lost))
    }

    pub fn add_to(&self, report: &mut Value) {
        match self {
            Named::LeftOut(copies) => report["left_out"] = copies.iter().map(copy_json).collect(),
            Named::Included(plan) => {
                report["databases"] = plan.items.iter().map(item_json).collect()
            }
        }
    }

    /// Whole lines, or nothing if there is no named database.
    pub fn text(&self) -> String {
        match self {
            Named::LeftOut(copies) if !copies.is_empty() => format!(
                "not recovered: the named databases {}; run the command with --all-databases before \
                 others join, and keep the folder `databases` of every survivor\n",
                labels(copies)
            ),
            Named::Included(plan) if !plan.items.is_empty() => items_text(&plan.items),
            _ => String::new(),
        }
    }
}

fn outcome(fate: &Fate) -> &'static str {
    match fate {
        Fate::Planned(_) => "planned",
        Fate::RecoveredEarlier(..) | Fate::Recovered(..) => "recovered",
        Fate::LeftOut => "left_out",
        Fate::Missing => "missing",
    }
}

fn item_json(item: &Item) -> Value {
    let cluster_id = match &item.fate {
        Fate::Recovered(_, cluster_id) => Some(*cluster_id),
        Fate::RecoveredEarlier(copy, _) => Some(copy.report.identity.cluster_id),
        Fate::Planned(_) | Fate::LeftOut | Fate::Missing => None,
    };
    let mut value = copy_json(&item.copy);
    value["outcome"] = json!(outcome(&item.fate));
    value["notes"] = json!(item.notes);
    value["source"] = json!(item.source().map(super::survivor_json));
    value["new_cluster_id"] = json!(cluster_id.map(|id| id.to_string()));
    value
}

fn items_text(items: &[Item]) -> String {
    let header = [
        "database",
        "copy of",
        "last log",
        "txn",
        "newest txn of",
        "outcome",
    ];
    let mut rows = table::new(&header);
    let mut notes = String::new();
    for item in items {
        let label = item.copy.label();
        for note in &item.notes {
            notes += &format!("{label}: {note}\n");
        }
        let report = item.source().map(|source| &source.report);
        rows.add_row([
            label,
            or_dash(report.map(|report| &report.identity.name)),
            or_dash(report.and_then(|report| report.last)),
            or_dash(report.map(|report| report.last_txn)),
            or_dash(report.map(|report| moment(report.wall_time_micros))),
            outcome(&item.fate).replace('_', " "),
        ]);
    }
    format!(
        "\n{rows}\n\n{notes}Each database has its own last moment, and its newest copy may be on \
         any survivor. Only the directories given with --dir are compared.\n\n"
    )
}
