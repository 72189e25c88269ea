//! Joins what a database knows of its backups with what this node has found in their locations.

use calamus_proto::copies::v1::{BackupFacts, LocationFacts};

use super::Copies;
use crate::backups::describe;
use crate::backups::findings::{Defect, Inspection};
use crate::backups::targets::Plan;
use crate::database::BackupState;

/// Health has only the newest ranges of each database. `backup list` has all.
const MOST_RANGES: usize = 4;

impl Copies {
    /// The facts for each scheduled target of this node. `folder` is empty for `default`.
    /// `began_micros` stands for the time of a backup if there has been none.
    pub(super) fn backup_facts(
        &self,
        states: &[BackupState],
        folder: &str,
        began_micros: u64,
    ) -> Vec<BackupFacts> {
        let targets = self.default.targets.borrow().clone();
        let mut all = Vec::new();
        for (target, plan) in targets.scheduled() {
            // A closed copy knows only the targets that the node had when it closed.
            if let Some(state) = states.iter().find(|state| state.target == *target) {
                all.push(self.facts_of_target(state.clone(), plan, folder, began_micros));
            }
        }
        all
    }

    fn facts_of_target(
        &self,
        mut state: BackupState,
        plan: &Plan,
        folder: &str,
        began_micros: u64,
    ) -> BackupFacts {
        let findings = &self.default.host.backup_findings;
        let location = findings.of_location(&state.target);
        let found = findings.of_database(&state.target, folder);
        let gap = found.recent_gap(plan.interval()).unwrap_or_default();
        let mut facts = BackupFacts {
            target: state.target.clone(),
            interval_seconds: plan.interval().as_secs(),
            is_failing: state.is_failing,
            is_test_failing: state.is_test_failing,
            is_expiry_failing: state.is_expiry_failing,
            error: state.error.clone(),
            was_backed_up: state.success_micros.is_some(),
            location_problem: location.standing.problem().unwrap_or_default().to_owned(),
            gap: gap.to_owned(),
            ..BackupFacts::default()
        };
        if folder.is_empty() {
            facts.rival = location.rival.unwrap_or_default();
        } else if !facts.location_problem.is_empty() {
            // The facts of `default` have the reason.
            facts.location_problem = "it cannot use the location".to_owned();
        }
        if location.standing.can_read() {
            facts.found = found.inspection.as_ref().map(location_facts);
        }
        if findings.lacks_backup(&state.target, folder) {
            state = state.without_backups();
        }
        facts.age_seconds = state.age(began_micros, self.now_micros()).as_secs();
        facts
    }
}

fn location_facts(inspection: &Inspection) -> LocationFacts {
    let mut facts = LocationFacts {
        age_millis: inspection.began.elapsed().as_millis() as u64,
        ..LocationFacts::default()
    };
    match &inspection.found {
        Ok(contents) => {
            let older = contents.ranges.len().saturating_sub(MOST_RANGES);
            facts.ranges = contents.ranges[older..]
                .iter()
                .map(describe::range)
                .collect();
        }
        Err(why) => facts.defect = format!("they cannot be listed: {why}"),
    }
    if let Some(defect) = inspection.defect() {
        facts.is_of_former_key = matches!(defect, Defect::FormerKey(_));
        facts.defect = defect.to_string();
    }
    facts
}

#[cfg(test)]
mod tests {
    use tokio::time::Instant;

    use super::*;

    #[test]
    fn a_location_that_cannot_be_listed_has_a_defect_and_no_ranges() {
        let facts = location_facts(&Inspection {
            began: Instant::now(),
            expected_txn: 7,
            found: Err("access denied".to_owned()),
        });
        assert_eq!(facts.defect, "they cannot be listed: access denied");
        assert!(facts.ranges.is_empty() && !facts.is_of_former_key);
    }
}
