//! Runs `check` or `salvage` on all databases of a directory, or names those that it leaves out.

use std::path::Path;
use std::sync::Arc;

use calamus_disk::{Disk, RealDisk};
use calamus_engine::backup::examine;
use calamus_host::catalog::on_disk::{self, StoredCopy};
use calamus_host::catalog::{Catalog, EntryRules, Holder, State};
use calamus_host::failure::{Exit, Failure};
use calamus_proto::DEFAULT_DATABASE;
use serde_json::{Value, json};

use super::{node_disk, open_advice, print_report};
use crate::common::print;
use crate::credentials::warn;

/// The result of a command for one database.
pub(super) struct Outcome {
    /// Without the verdict.
    pub text: String,
    pub json: Value,
    pub is_good: bool,
}

/// The words in which a command reports.
pub(super) struct Wording {
    /// The last line of a report.
    pub good_verdict: &'static str,
    pub bad_verdict: &'static str,
    /// The verdict's key in JSON.
    pub key: &'static str,
    /// These precede lists of databases.
    pub bad: &'static str,
    pub left_out: &'static str,
}

impl Wording {
    fn verdict(&self, is_good: bool) -> &'static str {
        if is_good {
            self.good_verdict
        } else {
            self.bad_verdict
        }
    }
}

/// The first few of these databases, for a message.
pub fn labels(copies: &[StoredCopy]) -> String {
    let labels: Vec<_> = copies.iter().map(StoredCopy::label).collect();
    crate::words::names(&labels)
}

/// How JSON names a copy.
pub fn copy_json(copy: &StoredCopy) -> Value {
    json!({
        "database": copy.name(),
        "id": copy.id,
        "directory": copy.path.display().to_string(),
    })
}

/// A directory without copies does not pay for reading the catalog.
fn copies_in(dir: &Path) -> Vec<StoredCopy> {
    let disk: Arc<dyn Disk> = Arc::new(RealDisk::new());
    if on_disk::ids(&*disk, dir).is_ok_and(|ids| ids.is_empty()) {
        return Vec::new();
    }
    match on_disk::list(&disk, dir) {
        Ok(listing) => listing.copies,
        Err(error) => {
            warn(&format!("cannot look for named databases: {error}"));
            Vec::new()
        }
    }
}

/// The copies that the catalog expects in `dir`, and that are not among those `found`. It locks `dir`.
fn missing_copies(
    disk: &Arc<dyn Disk>,
    dir: &Path,
    catalog: &Catalog,
    found: &[StoredCopy],
) -> Vec<StoredCopy> {
    let mut absent: Vec<_> = catalog.entries().collect();
    absent.retain(|entry| entry.state() == State::Ready);
    absent.retain(|entry| found.iter().all(|copy| copy.id != entry.id));
    if absent.is_empty() {
        return Vec::new();
    }
    let name = match examine(disk, dir) {
        Ok(node) => node.identity.name,
        Err(error) => {
            warn(&format!(
                "cannot tell whether a named database is missing: {error}"
            ));
            return Vec::new();
        }
    };
    let is_here = |holder: &Holder| holder.node == name && holder.raft_id != 0;
    absent.retain(|entry| entry.wanted().any(is_here));
    absent
        .iter()
        .map(|entry| StoredCopy::at(dir, &entry.id, catalog))
        .collect()
}

impl Outcome {
    /// Prints the report of the database in `dir`, and names the others there.
    pub fn print_alone(
        mut self,
        dir: &Path,
        wording: &Wording,
        as_json: bool,
    ) -> Result<Exit, Failure> {
        let left_out = copies_in(dir);
        if as_json {
            self.json["left_out"] = left_out.iter().map(copy_json).collect();
            return print_report(format!("{:#}", self.json), self.is_good);
        }
        if !left_out.is_empty() {
            self.text += &format!(
                "\n{}: the named databases {}; add --all-databases",
                wording.left_out,
                labels(&left_out)
            );
        }
        let verdict = wording.verdict(self.is_good);
        print_report(format!("{}\n{verdict}", self.text), self.is_good)
    }
}

/// One database of a [`Survey`].
struct Part {
    label: String,
    directory: String,
    json: Value,
    result: Result<Outcome, Failure>,
}

impl Part {
    fn of(copy: &StoredCopy, result: Result<Outcome, Failure>) -> Part {
        Part {
            label: copy.label(),
            directory: copy.path.display().to_string(),
            json: copy_json(copy),
            result,
        }
    }
}

/// The results of a command for all databases of a directory, `default` first.
pub(super) struct Survey {
    parts: Vec<Part>,
    catalog_problem: Option<String>,
}

impl Survey {
    /// Calls `work` with each database's directory, and with the id of a named one. One failure
    /// does not stop the others. The whole fails with `what` if `dir` is not a stopped node's.
    pub fn take(
        dir: &Path,
        what: &str,
        mut work: impl FnMut(&Path, Option<&str>) -> Result<Outcome, Failure>,
    ) -> Result<Survey, Failure> {
        let disk: Arc<dyn Disk> = Arc::new(RealDisk::new());
        let listing = on_disk::list(&disk, dir)
            .map_err(|error| Failure::new(what, error, "check the path and its permissions"))?;
        if listing.copies.is_empty() {
            node_disk(dir, what)?;
        }
        let lock_node = || {
            on_disk::lock_node(&*disk, dir)
                .map_err(|error| Failure::new(what, &error, open_advice(&error)))
        };
        // The work on `default` takes this lock itself.
        drop(lock_node()?);
        let directory = dir.display().to_string();
        let mut parts = vec![Part {
            label: DEFAULT_DATABASE.to_owned(),
            json: json!({ "database": DEFAULT_DATABASE, "id": null, "directory": directory }),
            directory,
            result: work(dir, None),
        }];

        let lock = lock_node();
        for copy in &listing.copies {
            let result = match &lock {
                Ok(_) => work(&copy.path, Some(&copy.id)),
                Err(failure) => Err(failure.clone()),
            };
            parts.push(Part::of(copy, result));
        }
        drop(lock);

        if let Ok(catalog) = &listing.catalog {
            let missing = Failure::new(
                "its folder is missing",
                "the catalog lists a copy on this node",
                "look in `databases` for a folder that was set aside, or use another node's copy or a backup",
            );
            for copy in missing_copies(&disk, dir, catalog, &listing.copies) {
                parts.push(Part::of(&copy, Err(missing.clone())));
            }
        }
        let catalog_problem = listing.catalog.err();
        Ok(Survey {
            parts,
            catalog_problem,
        })
    }

    fn outcomes(&self) -> impl Iterator<Item = &Outcome> {
        self.parts
            .iter()
            .filter_map(|part| part.result.as_ref().ok())
    }

    /// Whether the command has run to its end for any database.
    pub fn has_outcome(&self) -> bool {
        self.outcomes().next().is_some()
    }

    pub fn has_bad_outcome(&self) -> bool {
        self.outcomes().any(|outcome| !outcome.is_good)
    }

    fn is_good(&self) -> bool {
        self.outcomes().count() == self.parts.len() && !self.has_bad_outcome()
    }

    /// Prints all reports, and returns `bad_exit` unless all are good.
    pub fn print(&self, wording: &Wording, as_json: bool, bad_exit: Exit) -> Result<Exit, Failure> {
        let exit = if self.is_good() { Exit::Done } else { bad_exit };
        if as_json {
            return print(format!("{:#}\n", self.to_json(wording)), exit);
        }
        print(self.to_text(wording), exit)
    }

    fn to_text(&self, wording: &Wording) -> String {
        let mut text = String::new();
        if let Some(why) = &self.catalog_problem {
            text += &format!("the catalog cannot be read, so databases are shown by id: {why}\n\n");
        }
        let mut bad = Vec::new();
        let mut failed = Vec::new();
        for part in &self.parts {
            text += &format!("database {} ({})\n", part.label, part.directory);
            match &part.result {
                Ok(outcome) => {
                    text += &format!("{}\n\n", outcome.text);
                    if !outcome.is_good {
                        bad.push(part.label.as_str());
                    }
                }
                Err(failure) => {
                    text += &format!("{failure}\n\n");
                    failed.push(part.label.as_str());
                }
            }
        }
        for (word, labels) in [(wording.bad, bad), (wording.left_out, failed)] {
            if !labels.is_empty() {
                text += &format!("{word}: {}\n", labels.join(", "));
            }
        }
        text + wording.verdict(self.is_good()) + "\n"
    }

    fn to_json(&self, wording: &Wording) -> Value {
        let mut databases = Vec::new();
        for part in &self.parts {
            let (report, error) = match &part.result {
                Ok(outcome) => (outcome.json.clone(), Value::Null),
                Err(Failure {
                    what, why, next, ..
                }) => (
                    Value::Null,
                    json!({ "what": what, "why": why, "next": next }),
                ),
            };
            let mut database = part.json.clone();
            database["report"] = report;
            database["error"] = error;
            databases.push(database);
        }
        json!({ wording.key: self.is_good(), "databases": databases })
    }
}
