//! What the clients were told about their runs, and whether the data agrees. It does no I/O.

use std::collections::BTreeMap;

use bytes::Bytes;
use calamus_client::Outcome;
use rand::{Rng, RngExt};

/// So few that most pairs of transfers conflict. Each begins at 0, and may be overdrawn.
pub(super) const ACCOUNTS: usize = 4;
/// The prefix of the keys of the taken seats.
pub(super) const SEATS: &str = "seat/";
pub(super) const MAX_SEATS: u64 = 10;
/// One bug usually breaks a promise many times.
const MAX_VIOLATIONS: usize = 10;

/// The keys and values of the load's tree.
type Data = BTreeMap<Bytes, Bytes>;

pub(super) fn account_key(account: usize) -> String {
    format!("account/{account}")
}

pub(super) fn receipt_key(run: usize) -> String {
    format!("receipt/{run}")
}

#[derive(Clone, Copy)]
pub(super) struct Transfer {
    from: usize,
    to: usize,
    amount: i64,
}

impl Transfer {
    /// Both accounts may be the same. The run must then read its own write.
    pub(super) fn draw(rng: &mut impl Rng) -> Transfer {
        Transfer {
            from: rng.random_range(0..ACCOUNTS),
            to: rng.random_range(0..ACCOUNTS),
            amount: rng.random_range(1..1_000_000),
        }
    }

    /// Each account, with the change of its balance.
    pub(super) fn changes(self) -> [(usize, i64); 2] {
        [(self.from, -self.amount), (self.to, self.amount)]
    }
}

/// What a load of transactions that retry has done and found.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct RunsReport {
    /// The runs that wrote, and were acknowledged.
    pub acknowledged: u64,
    /// The runs that would write, and were reported as not committed.
    pub refused: u64,
    /// The runs with an unknown outcome.
    pub unknown: u64,
    /// How often the closures of all those runs began.
    pub attempts: u64,
    /// The successful runs that only read.
    pub audits: u64,
    /// The first ten broken promises. It must be empty.
    pub violations: Vec<String>,
}

#[derive(Clone, Copy)]
struct Record {
    transfer: Option<Transfer>,
    outcome: Outcome,
}

#[derive(Default)]
pub(super) struct Ledger {
    /// The runs that write, by their number.
    runs: Vec<Record>,
    pub(super) last_acknowledged: Option<usize>,
    pub(super) report: RunsReport,
}

impl Ledger {
    /// Records a run that writes, and returns its number.
    pub(super) fn begin(&mut self, transfer: Option<Transfer>) -> usize {
        let outcome = Outcome::Unknown;
        self.runs.push(Record { transfer, outcome });
        self.runs.len() - 1
    }

    pub(super) fn complete(&mut self, run: usize, outcome: Outcome) {
        self.runs[run].outcome = outcome;
        match outcome {
            Outcome::Committed => {
                self.report.acknowledged += 1;
                self.last_acknowledged = Some(run);
            }
            Outcome::NotCommitted => self.report.refused += 1,
            Outcome::Unknown => self.report.unknown += 1,
        }
    }

    pub(super) fn check_seats(&mut self, taken: u64) {
        if taken > MAX_SEATS {
            self.violate(format!("runs have taken {taken} of {MAX_SEATS} seats"));
        }
    }

    pub(super) fn check_sum(&mut self, sum: i64) {
        if sum != 0 {
            self.violate(format!("a run reads balances that sum to {sum}, not to 0"));
        }
    }

    pub(super) fn check_receipt(&mut self, run: usize, times: i64) {
        let (allowed, told) = match self.runs[run].outcome {
            Outcome::Committed => (1..=1, "committed"),
            Outcome::NotCommitted => (0..=0, "not committed"),
            Outcome::Unknown => (0..=1, "unknown"),
        };
        if !allowed.contains(&times) {
            self.violate(format!(
                "run {run} was reported as {told}, but is applied {times} times"
            ));
        }
    }

    /// Checks the data after the last run.
    pub(super) fn close(mut self, data: &Data) -> RunsReport {
        let seats = data.keys().filter(|key| key.starts_with(SEATS.as_bytes()));
        self.check_seats(seats.count() as u64);

        let mut balances = [0; ACCOUNTS];
        for run in 0..self.runs.len() {
            let times = self.integer(data, &receipt_key(run));
            self.check_receipt(run, times);
            if let Some(transfer) = self.runs[run].transfer {
                for (account, change) in transfer.changes() {
                    balances[account] += times * change;
                }
            }
        }
        for (account, expected) in balances.into_iter().enumerate() {
            let found = self.integer(data, &account_key(account));
            if found != expected {
                self.violate(format!(
                    "account {account} holds {found}, but its transfers give {expected}"
                ));
            }
        }
        self.report
    }

    /// A missing key counts as 0.
    fn integer(&mut self, data: &Data, key: &str) -> i64 {
        let Some(value) = data.get(key.as_bytes()) else {
            return 0;
        };
        let Ok(bytes) = value.as_ref().try_into() else {
            self.violate(format!("{key} holds {value:?}, which is no integer"));
            return 0;
        };
        i64::from_le_bytes(bytes)
    }

    fn violate(&mut self, what: String) {
        let violations = &mut self.report.violations;
        if violations.len() < MAX_VIOLATIONS && !violations.contains(&what) {
            violations.push(what);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Whether the ledger accepts this data after one transfer of 5.
    fn accepts(outcome: Outcome, receipt: i64, moved: i64) -> bool {
        let mut ledger = Ledger::default();
        let run = ledger.begin(Some(Transfer {
            from: 0,
            to: 1,
            amount: 5,
        }));
        ledger.complete(run, outcome);
        let entry = |key: String, value: i64| (key.into(), value.to_le_bytes().to_vec().into());
        let data = Data::from([
            entry(receipt_key(run), receipt),
            entry(account_key(0), -moved),
            entry(account_key(1), moved),
        ]);
        ledger.close(&data).violations.is_empty()
    }

    #[test]
    fn a_run_is_applied_as_often_as_its_outcome_says() {
        let by_times = |outcome| [0, 1, 2].map(|times| accepts(outcome, times, 5 * times));
        assert_eq!(by_times(Outcome::Committed), [false, true, false]);
        assert_eq!(by_times(Outcome::NotCommitted), [true, false, false]);
        assert_eq!(by_times(Outcome::Unknown), [true, true, false]);
    }

    #[test]
    fn a_lost_update_is_found_although_the_sum_holds() {
        assert!(!accepts(Outcome::Committed, 1, 0));
    }
}
