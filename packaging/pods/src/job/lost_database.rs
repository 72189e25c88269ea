//! Recovers a named database that has lost its majority, while all others serve.
//!
//! The steps are those of "A lost majority" in `docs/operations/databases.md`. The catalog shows how
//! far they have come, so a later job continues them:
//!
//! | the catalog says | step |
//! | --- | --- |
//! | ready, with the old cluster id | drop it, which stops its copies and deletes nothing |
//! | dropped, with the old cluster id | recover the newest copy; its node then offers that to the catalog |
//! | dropped, with another cluster id | undo the drop |
//!
//! The record names the database before the drop, and until that is undone. So even a job with other
//! values completes the work, and no drop is left to expire. Nor is a later drop by hand ever undone.

use anyhow::{Context, Result};

use super::Job;
use super::databases::Listed;
use super::record::{Record, Recovery};
use super::view::View;
use crate::orders::{Order, Survivor};
use crate::refusal::Refusal;
use crate::{program, say};

#[derive(Debug, PartialEq, Eq)]
enum Next<'a> {
    Record(Option<Recovery>),
    Drop(&'a str),
    RecoverCopy(&'a str),
    Undrop(&'a str),
}

impl Job {
    /// Takes one step, and returns `false` if there was none to take.
    pub(super) async fn recover_lost_database(&self, view: &View) -> Result<bool> {
        let record = view.record.as_ref().context("there is no record")?;
        if self.plan.recover_databases.is_empty() && record.recovery.is_none() {
            return Ok(false);
        }
        let databases = self.list_databases(view).await?;
        let next = match &record.recovery {
            Some(recovery) => Some(continue_with(recovery, &databases)),
            None => begin_with(self.plan.recover_databases.iter(), &databases)?,
        };
        match next {
            None => return Ok(false),
            Some(Next::Record(recovery)) => {
                let changed = Record {
                    recovery,
                    ..record.clone()
                };
                changed.write(&self.kubernetes, &self.plan).await?;
            }
            Some(Next::Drop(id)) => {
                let words = ["database", "drop", id, "--keep", "365d", "--yes"];
                self.change(&words, view).await?;
            }
            Some(Next::RecoverCopy(id)) => self.recover_newest_copy(view, id).await?,
            Some(Next::Undrop(id)) => self.change(&["database", "undrop", id], view).await?,
        }
        Ok(true)
    }

    /// Each order restarts a node that has a copy, so the other databases must be able to spare it.
    async fn recover_newest_copy(&self, view: &View, id: &str) -> Result<()> {
        let mut survivors = Vec::new();
        for pod in &view.pods {
            self.await_other_databases(view).await?;
            let order = Order::ExamineCopy(id.to_owned());
            if let Some(found) = self.ask::<Option<Survivor>>(pod, order).await? {
                survivors.push((found.last_log, pod));
            }
        }
        let newest = survivors.into_iter().max_by_key(|(last_log, _)| *last_log);
        let (_, pod) = newest.with_context(|| {
            format!(
                "no pod has a copy of the dropped database {id}; restore it from a backup, and give \
                 the old one up with `calamus database drop {id} --keep 0`"
            )
        })?;

        self.await_other_databases(view).await?;
        say(&format!("{} recovers the database {id}", pod.name));
        let report: String = self.ask(pod, Order::RecoverCopy(id.to_owned())).await?;
        say(&report);
        self.await_other_databases(view).await
    }

    /// Unlike the check before a restart, it does not wait for the repair of a dropped database.
    async fn await_other_databases(&self, view: &View) -> Result<()> {
        let mut command = self.wait_command(view, &view.pods);
        program::run(command.args(["--for", "300"]))
            .await?
            .success()?;
        Ok(())
    }
}

/// `wanted` has the names of databases, each with the cluster id that the operator has given up.
fn begin_with<'a>(
    wanted: impl Iterator<Item = (&'a String, &'a String)>,
    databases: &[Listed],
) -> Result<Option<Next<'static>>> {
    for (name, cluster) in wanted {
        let is_named = |one: &&Listed| one.name == *name && one.state == "ready";
        let Some(database) = databases.iter().find(is_named) else {
            continue;
        };
        let is_given_up = database.cluster_id.as_ref() == Some(cluster);
        match (is_given_up, database.lacks_quorum()) {
            (true, true) => {
                return Ok(Some(Next::Record(Some(Recovery {
                    database: database.id.clone(),
                    cluster: cluster.clone(),
                }))));
            }
            (true, false) => {
                return Err(Refusal::error(format!(
                    "the database {name} has a quorum; remove it from recover.databases"
                )));
            }
            (false, true) => say(&format!(
                "the database {name} has no quorum, but its cluster id is not {cluster}"
            )),
            (false, false) => {}
        }
    }
    Ok(None)
}

fn continue_with<'a>(recovery: &'a Recovery, databases: &[Listed]) -> Next<'a> {
    let id = recovery.database.as_str();
    let Some(database) = databases.iter().find(|one| one.id == id) else {
        return Next::Record(None);
    };
    let is_recovered = database.cluster_id.as_ref() != Some(&recovery.cluster);
    match (database.state.as_str(), is_recovered) {
        ("ready", false) => Next::Drop(id),
        ("dropped", false) => Next::RecoverCopy(id),
        ("dropped", true) => Next::Undrop(id),
        _ => Next::Record(None),
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use serde_json::json;

    use super::*;

    fn red(state: &str, cluster: &str, finding: &str) -> Vec<Listed> {
        let listed = json!([{
            "name": "red", "id": "1", "state": state, "cluster_id": cluster, "wanted_copies": 3,
            "health": {"findings": [{"kind": finding}]},
        }]);
        serde_json::from_value(listed).unwrap()
    }

    fn recovery() -> Recovery {
        Recovery {
            database: "1".to_owned(),
            cluster: "old".to_owned(),
        }
    }

    #[test]
    fn only_the_named_cluster_without_a_quorum_is_recovered() {
        let wanted = BTreeMap::from([("red".to_owned(), "old".to_owned())]);
        let first_step = |listed: Vec<Listed>| begin_with(wanted.iter(), &listed);
        let begun = first_step(red("ready", "old", "no_quorum")).unwrap();
        assert_eq!(begun, Some(Next::Record(Some(recovery()))));
        assert!(first_step(red("ready", "old", "backup")).is_err());
        assert_eq!(first_step(red("ready", "new", "no_quorum")).unwrap(), None);
        assert_eq!(first_step(red("dropped", "new", "backup")).unwrap(), None);
    }

    #[test]
    fn the_record_stays_until_the_drop_is_undone() {
        let recovery = recovery();
        let step = |state, cluster| continue_with(&recovery, &red(state, cluster, "no_quorum"));
        assert_eq!(step("ready", "old"), Next::Drop("1"));
        assert_eq!(step("dropped", "old"), Next::RecoverCopy("1"));
        assert_eq!(step("dropped", "new"), Next::Undrop("1"));
        assert_eq!(step("ready", "new"), Next::Record(None));
        assert_eq!(continue_with(&recovery, &[]), Next::Record(None));
    }
}
