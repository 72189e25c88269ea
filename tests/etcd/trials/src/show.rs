//! Prints values that may be huge, and counts what a trial did.

use std::collections::BTreeMap;
use std::fmt::{self, Debug, Display};

const BRIEF_CHARACTERS: usize = 3000;
const LINE_CHARACTERS: usize = 160;
/// The lines shown before a difference, and from it on.
const CONTEXT_LINES: usize = 10;
const REPORT_EVERY: u64 = 10_000;

fn cut(text: &str, most: usize) -> String {
    text.char_indices()
        .nth(most)
        .map_or_else(|| text.to_owned(), |(at, _)| format!("{}...", &text[..at]))
}

/// The beginning of a value, on one line.
pub fn brief(value: &impl Debug) -> String {
    cut(&format!("{value:?}"), BRIEF_CHARACTERS)
}

/// Both values around the first field in which they differ.
pub fn difference<T: Debug>(expected: &T, got: &T) -> String {
    let expected = format!("{expected:#?}");
    let got = format!("{got:#?}");
    let same = expected
        .lines()
        .zip(got.lines())
        .take_while(|(one, other)| one == other)
        .count();
    let lines = |text: &str, from: usize, count: usize| {
        let lines: Vec<_> = text
            .lines()
            .skip(from)
            .take(count)
            .map(|line| cut(line.trim(), LINE_CHARACTERS))
            .collect();
        lines.join(" ")
    };
    format!(
        "after:    {}\nexpected: {}\ngot:      {}",
        lines(
            &got,
            same.saturating_sub(CONTEXT_LINES),
            same.min(CONTEXT_LINES)
        ),
        lines(&expected, same, CONTEXT_LINES),
        lines(&got, same, CONTEXT_LINES)
    )
}

/// Prints the number of requests now and then. `reported` is the last one printed.
pub fn report_progress(reported: &mut u64, sent: u64) {
    if sent >= *reported + REPORT_EVERY {
        *reported += REPORT_EVERY;
        eprintln!("{reported} requests so far");
    }
}

/// How often things happened, by name.
#[derive(Debug, Default)]
pub struct Counts(BTreeMap<&'static str, u64>);

impl Counts {
    pub fn add(&mut self, name: &'static str, count: usize) {
        *self.0.entry(name).or_default() += count as u64;
    }

    pub fn get(&self, name: &str) -> u64 {
        self.0.get(name).copied().unwrap_or(0)
    }
}

impl Display for Counts {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0
            .iter()
            .try_for_each(|(name, count)| writeln!(out, "{count:>10}  {name}"))
    }
}
