//! Runs the cases of a benchmark one after the other, and prints their marks.

use std::str::FromStr;
use std::time::Instant;

use anyhow::{Result, ensure};
use clap::ValueEnum;

use crate::report::{Mark, print_marks};

/// A factor for the counts of a benchmark.
#[derive(Clone, Copy, Debug)]
pub struct Scale(f64);

impl Scale {
    /// A count times the factor, rounded up.
    pub fn of(self, count: u64) -> u64 {
        (count as f64 * self.0).ceil() as u64
    }
}

impl FromStr for Scale {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Scale, Self::Err> {
        match text.parse() {
            Ok(factor @ 0.01..=100.0) => Ok(Scale(factor)),
            _ => Err("it must be a number from 0.01 to 100"),
        }
    }
}

/// The marks of one case.
pub struct Marks {
    case: String,
    found: Vec<Mark>,
}

impl Marks {
    /// Prints a mark at once, and keeps it for the summary.
    pub fn add(&mut self, mut mark: Mark) {
        mark.what = format!("{}, {}", self.case, mark.what);
        println!("  {}", mark.text());
        self.found.push(mark);
    }

    pub fn add_all(&mut self, marks: Vec<Mark>) {
        for mark in marks {
            self.add(mark);
        }
    }
}

/// Runs the cases in `only`, or all if it is empty. A case that fails does not keep the others from
/// running, and its marks are not in the summary.
pub async fn run_cases<Case: ValueEnum + Copy>(
    only: &[Case],
    run_case: impl AsyncFn(Case, &mut Marks) -> Result<()>,
) -> Result<()> {
    let cases = if only.is_empty() {
        Case::value_variants()
    } else {
        only
    };
    let mut summary = Vec::new();
    let mut failed = Vec::new();
    for &case in cases {
        let value = case.to_possible_value().expect("no case is hidden");
        println!("\n{}", value.get_help().expect("each case has a help text"));
        let mut marks = Marks {
            case: value.get_name().to_owned(),
            found: Vec::new(),
        };
        let began = Instant::now();
        match Box::pin(run_case(case, &mut marks)).await {
            Ok(()) => summary.extend(marks.found),
            Err(error) => {
                eprintln!("FAILED: {error:#}");
                failed.push(marks.case);
            }
        }
        println!("the case took {:.0?}", began.elapsed());
    }
    print_marks(false, &summary);
    ensure!(failed.is_empty(), "failed cases: {}", failed.join(", "));
    Ok(())
}
