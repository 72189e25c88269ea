//! Chooses the copy of each named database that `--all-databases` recovers. It changes nothing.

use std::collections::BTreeSet;
use std::sync::Arc;

use calamus_disk::Disk;
use calamus_disk::ids::ClusterId;
use calamus_engine::backup::{SurvivorReport, examine};
use calamus_host::catalog::on_disk::{self, PARENT, StoredCopy};
use calamus_host::catalog::recovery::{Order, can_adopt};
use calamus_host::catalog::{Catalog, Entry, EntryRules, State};
use calamus_host::failure::Failure;

use super::{Survivor, explain};

/// The cluster id of the result of a salvage.
const SALVAGED: ClusterId = ClusterId(0);

/// What becomes of a named database.
pub(super) enum Fate {
    /// This copy is the best.
    Planned(Survivor),
    /// An earlier command has recovered this copy, and the node has not yet adopted it.
    RecoveredEarlier(Survivor, Order),
    /// This copy was recovered, and has the given cluster id now.
    Recovered(Survivor, ClusterId),
    /// No folder of it can be used. The files stay.
    LeftOut,
    /// No given directory has a folder of it.
    Missing,
}

/// One named database.
pub(super) struct Item {
    /// Its place in the chosen directory.
    pub copy: StoredCopy,
    pub fate: Fate,
    /// What the operator should know about it.
    pub notes: Vec<String>,
}

impl Item {
    /// The copy that it continues from.
    pub fn source(&self) -> Option<&Survivor> {
        match &self.fate {
            Fate::Planned(source)
            | Fate::RecoveredEarlier(source, _)
            | Fate::Recovered(source, _) => Some(source),
            Fate::LeftOut | Fate::Missing => None,
        }
    }

    /// Whether it has served, and will not serve in the new cluster.
    pub fn is_lost(&self) -> bool {
        let state = self.copy.entry.as_ref().map(|entry| entry.state());
        state == Some(State::Ready) && self.source().is_none()
    }
}

/// The databases that `catalog` keeps, or of which any of `nodes` has a folder. They are sorted by
/// name, and have their places in the first node.
pub(super) fn databases(
    disk: &dyn Disk,
    nodes: &[&Survivor],
    catalog: &Catalog,
) -> Result<Vec<StoredCopy>, Failure> {
    let kept = catalog.entries().filter(|entry| can_adopt(entry));
    let mut ids: BTreeSet<String> = kept.map(|entry| entry.id.clone()).collect();
    for node in nodes {
        let found = on_disk::ids(disk, &node.directory)
            .map_err(|error| explain("cannot examine", &node.directory, &error.into()))?;
        ids.extend(found);
    }
    let place = |id: &String| StoredCopy::at(&nodes[0].directory, id, catalog);
    let mut copies: Vec<_> = ids.iter().map(place).collect();
    copies.sort_by(|one, other| one.name().cmp(&other.name()));
    Ok(copies)
}

/// Compares the folders of one database. The first of `nodes` is the chosen one, and wins a tie.
pub(super) fn judge(disk: &Arc<dyn Disk>, nodes: &[&Survivor], copy: StoredCopy) -> Item {
    let mut notes = Vec::new();
    let fate = match &copy.entry {
        Some(entry) if can_adopt(entry) => choose(disk, nodes, entry, &mut notes),
        _ => {
            let note = "the catalog does not list it as ready or dropped; its files stay; see \
                        \"A folder without an entry\" in docs/operations/databases.md";
            notes.push(note.to_owned());
            Fate::LeftOut
        }
    };
    Item { copy, fate, notes }
}

fn choose(
    disk: &Arc<dyn Disk>,
    nodes: &[&Survivor],
    entry: &Entry,
    notes: &mut Vec<String>,
) -> Fate {
    if let Some(fate) = recovered_earlier(disk, nodes[0], entry) {
        notes.push("an earlier command has recovered this copy, so no other is compared".into());
        return fate;
    }
    let mut usable = Vec::new();
    let mut has_folder = false;
    for node in nodes {
        let directory = node.directory.join(PARENT).join(&entry.id);
        if matches!(disk.exists(&directory), Ok(false)) {
            continue;
        }
        has_folder = true;
        let examined = examine(disk, &directory).map_err(|error| damage_note(&error));
        match examined.and_then(|report| admit(report, entry)) {
            Ok(report) => usable.push(Survivor { directory, report }),
            Err(why) => notes.push(format!("{} is not used: {why}", directory.display())),
        }
    }
    if !has_folder {
        let holders: Vec<_> = entry.holders.iter().map(|it| it.node.as_str()).collect();
        notes.push(format!(
            "it has no copy here; add --dir of a survivor among its nodes ({}), or drop it and \
             restore it from its backups",
            holders.join(", ")
        ));
        return Fate::Missing;
    }

    // A salvaged copy has a log of its own, whose length says nothing.
    let rank = |copy: &Survivor| (!is_salvaged(&copy.report), copy.report.rank());
    let Some(best) = usable.into_iter().rev().max_by_key(rank) else {
        return Fate::LeftOut;
    };
    let raft_id = best.report.identity.raft_id.0;
    let has_voted = entry.is_settled && entry.wanted().any(|holder| holder.raft_id == raft_id);
    if !has_voted && !is_salvaged(&best.report) {
        notes.push(
            "this copy was moving or outside its group; its data and users may be old".into(),
        );
    }
    Fate::Planned(best)
}

fn recovered_earlier(disk: &Arc<dyn Disk>, node: &Survivor, entry: &Entry) -> Option<Fate> {
    let directory = node.directory.join(PARENT).join(&entry.id);
    let order = Order::read(&**disk, &directory).ok()??;
    let report = examine(disk, &directory).ok()?;
    if !order.awaits_adoption(entry, &report.identity.cluster_id.to_string()) {
        return None;
    }
    Some(Fate::RecoveredEarlier(
        Survivor { directory, report },
        order,
    ))
}

/// Fails if a readable copy does not hold the database of `entry`.
fn admit(report: SurvivorReport, entry: &Entry) -> Result<SurvivorReport, String> {
    if is_salvaged(&report) {
        return Ok(report);
    }
    if report.last.is_none() {
        return Err("it was never filled".into());
    }
    let listed = entry.founding.as_ref().map(|ids| &ids.cluster_id);
    if listed != Some(&report.identity.cluster_id.to_string()) {
        let why = "it is from before or after another recovery; to use it, recover that folder";
        return Err(why.into());
    }
    Ok(report)
}

fn is_salvaged(report: &SurvivorReport) -> bool {
    report.identity.cluster_id == SALVAGED
}

pub(super) fn damage_note(error: &dyn std::error::Error) -> String {
    format!("{error}; use the copy of another survivor, salvage this one, or restore a backup")
}
