//! Counts the verdicts by file and kind of damage.

use std::collections::BTreeMap;
use std::fmt::Write;

use calamus_disk::FileClass;

use super::change::Change;
use super::verdict::{Outcome, VERDICTS, Verdict};

#[derive(Default)]
pub struct Tally {
    rows: BTreeMap<(String, String), BTreeMap<Verdict, u64>>,
    /// Counts the assertions that stale blocks tripped, by their first words.
    asserted: BTreeMap<String, u64>,
}

impl Tally {
    pub fn add(&mut self, change: &Change, outcome: &Outcome) {
        let file = format!("{:?}", FileClass::of(&change.file)).to_lowercase();
        let row = self
            .rows
            .entry((file, format!("{:?}", change.kind).to_lowercase()))
            .or_default();
        *row.entry(outcome.verdict).or_default() += 1;
        if let Some(words) = &outcome.asserted {
            let first: String = words
                .chars()
                .take_while(|letter| !letter.is_ascii_digit())
                .take(48)
                .collect();
            *self.asserted.entry(first).or_default() += 1;
        }
    }

    pub fn count(&self) -> u64 {
        self.rows.values().flat_map(BTreeMap::values).sum()
    }

    /// The number of cases with this verdict.
    pub fn of(&self, verdict: Verdict) -> u64 {
        self.rows.values().filter_map(|row| row.get(&verdict)).sum()
    }

    /// The counts as a Markdown table.
    pub fn table(&self) -> String {
        let mut table = String::from(
            "| file | damage | rejected | error at read | check only | stale read, check | \
             harmless |\n| --- | --- | ---: | ---: | ---: | ---: | ---: |\n",
        );
        let mut line = |file: &str, kind: &str, count: &dyn Fn(Verdict) -> u64| {
            let counts: Vec<String> = VERDICTS
                .iter()
                .map(|verdict| count(*verdict).to_string())
                .collect();
            writeln!(table, "| {file} | {kind} | {} |", counts.join(" | ")).unwrap();
        };
        for ((file, kind), row) in &self.rows {
            line(file, kind, &|verdict| {
                row.get(&verdict).copied().unwrap_or(0)
            });
        }
        line("all", "", &|verdict| self.of(verdict));
        for (words, count) in &self.asserted {
            writeln!(
                table,
                "{count} writes over a stale block ended at the assertion {words:?}"
            )
            .unwrap();
        }
        table
    }
}
