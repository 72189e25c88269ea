//! Compares the clients' records with the data at the end of a drill.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Instant;

use calamus_client::Entry;

use crate::checker::{self, Bounds};
use crate::history::{
    ClientId, Element, Key, KeyHistory, Outcome, Step, TransactionCall, TransactionHistory,
    TransactionResult, file,
};
use crate::load::{CallOutcome, Histories, Lists, decode_lists};
use crate::timeline::{CallKind, Ending, Gap, MarkKind, Recorded, gaps};
use crate::verdict::{Judgement, Verdict};

/// The client id of the final read. No client of the load uses it.
const LAST_READER: ClientId = ClientId(u32::MAX);

/// The histories of a load and the results of their checks.
pub(super) struct Checked {
    appends: Appends,
    keys: KeyHistory,
    transactions: TransactionHistory,
    of_keys: Judgement,
    of_transactions: Judgement,
}

/// The number of appends that violate each guarantee.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Appends {
    /// Acknowledged but missing.
    pub(super) lost: u64,
    /// Applied more than once.
    pub(super) doubled: u64,
    /// Applied although reported as not committed.
    pub(super) risen: u64,
}

/// Checks a load's records against the final `lists`. If the lists could not be read, which is a
/// separate finding, lost writes are not counted.
pub(super) async fn all(histories: Histories, lists: Option<Lists>) -> Checked {
    let appends = lists
        .as_ref()
        .map(|lists| appends(&histories.appends, lists))
        .unwrap_or_default();
    if let Some(lists) = lists {
        // Add a final transaction that reads all lists.
        let steps = lists.keys().map(|list| Step::Read(Key(*list))).collect();
        let read = histories
            .transactions
            .invoke(LAST_READER, TransactionCall { steps });
        let lists = lists
            .into_values()
            .map(|list| list.into_iter().map(Element).collect())
            .collect();
        read.complete(Outcome::Ok(TransactionResult {
            txn_id: None,
            lists,
        }));
    }
    let keys = histories.registers.history();
    let transactions = histories.transactions.history();
    let checked = tokio::task::spawn_blocking(move || {
        let of_keys = judgement(checker::linearizable(&keys, &Bounds::default()));
        let of_transactions = judgement(checker::transactions(&transactions));
        Checked {
            appends,
            keys,
            transactions,
            of_keys,
            of_transactions,
        }
    });
    checked
        .await
        .unwrap_or_else(|panic| std::panic::resume_unwind(panic.into_panic()))
}

/// Checks a load's records against the final `entries` of its [lists](crate::load::LISTS). Returns
/// a description of each violation. A history that a checker cannot decide counts as one.
pub async fn violations(histories: Histories, entries: &[Entry]) -> Vec<String> {
    let lists = match decode_lists(entries) {
        Ok(lists) => lists,
        Err(error) => return vec![error.to_string()],
    };
    let checked = all(histories, Some(lists)).await;
    let mut found = Vec::new();
    let Appends {
        lost,
        doubled,
        risen,
    } = checked.appends;
    if lost + doubled + risen > 0 {
        found.push(format!(
            "of the appends, {lost} were acknowledged and are lost, {doubled} ran twice, and \
             {risen} ran although they were refused"
        ));
    }
    for judgement in [checked.of_keys, checked.of_transactions] {
        if let Judgement::Bad(why) | Judgement::Undecided(why) = judgement {
            found.push(why);
        }
    }
    found
}

impl Checked {
    /// Builds a verdict. The caller adds the recovery times, the file comparison, findings and
    /// notes.
    pub(super) fn verdict(
        &self,
        scenario: &str,
        seed: u64,
        recorded: &Recorded,
        started: Instant,
    ) -> Verdict {
        let count = |call, ending| {
            let of = recorded
                .answers
                .iter()
                .filter(|answer| answer.call == call && answer.ending == ending);
            of.count() as u64
        };
        let writes = |ending| count(CallKind::Write, ending);
        Verdict {
            scenario: scenario.to_owned(),
            seed,
            faults: recorded
                .marks
                .iter()
                .filter(|mark| mark.kind == MarkKind::Fault)
                .count(),
            acknowledged: writes(Ending::Done),
            refused: writes(Ending::Refused),
            unknown: writes(Ending::Unknown),
            reads: count(CallKind::Read, Ending::Done),
            lost: self.appends.lost,
            doubled: self.appends.doubled,
            risen: self.appends.risen,
            registers: self.of_keys.clone(),
            transactions: self.of_transactions.clone(),
            write_gap: gaps(recorded, CallKind::Write),
            read_gap: gaps(recorded, CallKind::Read),
            redundancy: Gap::default(),
            identical: Judgement::Skipped("the nodes keep running".to_owned()),
            findings: Vec::new(),
            notes: Vec::new(),
            took_ms: u64::try_from(started.elapsed().as_millis()).unwrap_or(u64::MAX),
        }
    }

    /// Writes the histories into a directory, so that they can be checked again.
    pub(super) fn keep(&self, directory: &Path) -> std::io::Result<()> {
        let create =
            |name: &str| std::fs::File::create(directory.join(name)).map(std::io::BufWriter::new);
        file::write(&self.keys, create("keys.history.jsonl")?)?;
        file::write(&self.transactions, create("transactions.history.jsonl")?)
    }
}

/// Compares the reported outcome of each append with the final lists.
pub(super) fn appends(outcomes: &BTreeMap<u64, CallOutcome>, lists: &Lists) -> Appends {
    let mut times: BTreeMap<u64, u64> = BTreeMap::new();
    for element in lists.values().flatten() {
        *times.entry(*element).or_default() += 1;
    }
    let mut found = Appends::default();
    for (element, outcome) in outcomes {
        let there = times.get(element).copied().unwrap_or(0);
        found.doubled += u64::from(there > 1);
        match outcome {
            CallOutcome::Done => found.lost += u64::from(there == 0),
            CallOutcome::NotDone => found.risen += u64::from(there > 0),
            CallOutcome::Unknown => {}
        }
    }
    found
}

fn judgement<V: std::fmt::Display>(verdict: checker::Conclusion<V>) -> Judgement {
    match verdict {
        checker::Conclusion::Ok => Judgement::Good,
        checker::Conclusion::Violation(why) => Judgement::Bad(why.to_string()),
        checker::Conclusion::Undecided(why) => Judgement::Undecided(why.to_string()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_element_is_checked_against_its_reported_outcome() {
        let outcomes = BTreeMap::from([
            (1, CallOutcome::Done),
            (2, CallOutcome::Done),
            (3, CallOutcome::Done),
            (4, CallOutcome::NotDone),
            (5, CallOutcome::NotDone),
            (6, CallOutcome::Unknown),
            (7, CallOutcome::Unknown),
        ]);
        let lists = Lists::from([(0, vec![1, 2, 5]), (1, vec![2, 6])]);
        let found = appends(&outcomes, &lists);
        let wanted = Appends {
            lost: 1,
            doubled: 1,
            risen: 1,
        };
        assert_eq!(found, wanted);
    }
}
