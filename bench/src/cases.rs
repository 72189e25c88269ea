//! The runner of all benchmarks.
//!
//! A [`Case`] names its contenders, the load of one round and its check. In each round, the runner
//! gives every contender one turn. It then prints their figures as a [`Table`].

use std::str::FromStr;
use std::time::Instant;

use anyhow::{Context, Result, ensure};
use clap::ValueEnum;
use futures::FutureExt;

use crate::report::{Figures, MOST_LISTED_ROUNDS, Ratios, Table};

/// Contenders that take turns. `C` is what the load needs to know of each.
pub struct Case<C> {
    /// It has a column for each contender.
    table: Table,
    contenders: Vec<C>,
    rounds: u64,
    /// If the order rotates, the contender that begins the first round.
    rotation: Option<usize>,
}

impl<C> Case<C> {
    /// By default, each round runs the contenders in the order in which they were added, and the
    /// table divides the first by each other one.
    pub fn new(title: impl Into<String>, rounds: u64) -> Case<C> {
        Case {
            table: Table::new(title, Ratios::FirstToOthers),
            contenders: Vec::new(),
            rounds,
            rotation: None,
        }
    }

    /// Begins each round with the next contender, so that leftover background work affects all
    /// equally. `first` begins the first round.
    pub fn rotating_from(mut self, first: usize) -> Case<C> {
        self.rotation = Some(first);
        self
    }

    pub fn ratios(mut self, ratios: Ratios) -> Case<C> {
        self.table.ratios = ratios;
        self
    }

    /// Divides the contenders' medians, instead of taking the median of the rounds' ratios.
    pub fn dividing_medians(mut self) -> Case<C> {
        self.table.pairs_rounds = false;
        self
    }

    pub fn add(&mut self, name: impl Into<String>, contender: C) {
        self.table.add(name, Figures::default());
        self.contenders.push(contender);
    }

    /// Runs all rounds, and prints the table. `load` gets a contender and the number of the round,
    /// from 0. Its first error ends the case.
    pub async fn run(self, load: impl AsyncFnMut(&mut C, u64) -> Result<Figures>) -> Result<()> {
        self.run_and_check(load, async |_| Ok(())).await
    }

    /// As [`Case::run`], and then fails unless `check` accepts each contender.
    pub async fn run_and_check(
        mut self,
        load: impl AsyncFnMut(&mut C, u64) -> Result<Figures>,
        mut check: impl AsyncFnMut(&C) -> Result<()>,
    ) -> Result<()> {
        self.alternate(load).await?;
        self.table.print();
        for (contender, column) in self.contenders.iter().zip(&self.table.columns) {
            let checked = check(contender).await;
            checked.with_context(|| format!("{} has failed its check", column.name))?;
        }
        Ok(())
    }

    /// As [`Case::run`], but returns the table, for a caller that adds to it or prints JSON.
    pub async fn measure(
        mut self,
        load: impl AsyncFnMut(&mut C, u64) -> Result<Figures>,
    ) -> Result<Table> {
        self.alternate(load).await?;
        Ok(self.table)
    }

    /// As [`Case::measure`], without a runtime, whose threads would disturb an embedded engine.
    pub fn measure_blocking(
        self,
        mut load: impl FnMut(&mut C, u64) -> Result<Figures>,
    ) -> Result<Table> {
        let measuring = self.measure(async |contender, round| load(contender, round));
        measuring.now_or_never().expect("the load awaits nothing")
    }

    async fn alternate(
        &mut self,
        mut load: impl AsyncFnMut(&mut C, u64) -> Result<Figures>,
    ) -> Result<()> {
        let count = self.contenders.len();
        let lists_rounds = (2..=MOST_LISTED_ROUNDS as u64).contains(&self.rounds);
        for round in 0..self.rounds {
            let first = self.rotation.map_or(0, |first| first + round as usize);
            for number in (first..first + count).map(|turn| turn % count) {
                let turn = format!("{}, round {}", self.table.columns[number].name, round + 1);
                let figures = match Box::pin(load(&mut self.contenders[number], round)).await {
                    Ok(figures) => figures,
                    Err(error) => {
                        eprintln!("measured before the failure:\n{}", self.table);
                        return Err(error.context(turn));
                    }
                };
                if lists_rounds {
                    eprintln!("{turn}: {figures}");
                }
                self.table.columns[number].figures.append(figures);
            }
        }
        Ok(())
    }
}

/// Runs the cases that `only` names, or all if it is empty. A case that fails does not keep the
/// others from running.
pub async fn run_cases<Name: ValueEnum + Copy>(
    only: &[Name],
    run_case: impl AsyncFn(Name) -> Result<()>,
) -> Result<()> {
    let names = if only.is_empty() {
        Name::value_variants()
    } else {
        only
    };
    let mut failed = Vec::new();
    for &name in names {
        let value = name.to_possible_value().expect("no case is hidden");
        println!("\n{}", value.get_help().expect("each case has a help text"));
        let began = Instant::now();
        if let Err(error) = Box::pin(run_case(name)).await {
            eprintln!("FAILED: {error:#}");
            failed.push(value.get_name().to_owned());
        }
        eprintln!("the case took {:.0?}", began.elapsed());
    }
    ensure!(failed.is_empty(), "failed cases: {}", failed.join(", "));
    Ok(())
}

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

#[cfg(test)]
mod tests {
    use std::cell::RefCell;

    use super::*;

    /// Adds a contender for each letter.
    fn with_letters(mut case: Case<char>, letters: &str) -> Case<char> {
        for letter in letters.chars() {
            case.add(letter, letter);
        }
        case
    }

    #[test]
    fn each_round_gives_each_contender_one_turn() {
        let turns = |case| {
            let mut turns = Vec::new();
            let measured = with_letters(case, "abc").measure_blocking(|letter, round| {
                turns.push(format!("{letter}{round}"));
                Ok(Figures::default())
            });
            measured.unwrap();
            turns.join(" ")
        };
        let case = || Case::new("", 3);
        assert_eq!(turns(case()), "a0 b0 c0 a1 b1 c1 a2 b2 c2");
        assert_eq!(turns(case().rotating_from(0)), "a0 b0 c0 b1 c1 a1 c2 a2 b2");
        assert_eq!(turns(case().rotating_from(1)), "b0 c0 a0 c1 a1 b1 a2 b2 c2");
    }

    fn rates(mut case: Case<[f64; 3]>) -> Table {
        case.add("ours", [80.0, 10.0, 30.0]);
        case.add("theirs", [40.0, 10.0, 10.0]);
        let measured =
            case.measure_blocking(|rates, round| Ok([("rate", rates[round as usize])].into()));
        measured.unwrap()
    }

    #[test]
    fn a_figure_is_the_median_of_its_own_contender() {
        let table = rates(Case::new("", 3).rotating_from(0));
        assert_eq!(table.figures(0).get("rate"), 30.0);
        assert_eq!(table.figures(1).get("rate"), 10.0);
    }

    #[test]
    fn a_ratio_pairs_the_rounds_unless_the_case_divides_medians() {
        let paired = rates(Case::new("", 3));
        assert_eq!(paired.ratio("rate", 0, 1), 2.0);
        assert_eq!(paired.ratio("rate", 1, 0), 0.5);
        let text = paired.to_string();
        assert!(text.ends_with("by round: [2.00, 1.00, 3.00]"), "{text}");

        let of_medians = rates(Case::new("", 3).dividing_medians());
        assert_eq!(of_medians.ratio("rate", 0, 1), 3.0);
    }

    #[test]
    fn a_failed_load_ends_the_case() {
        let mut turns = 0;
        let case = with_letters(Case::new("", 3), "ab");
        let measured = case.measure_blocking(|letter, round| {
            turns += 1;
            ensure!((*letter, round) != ('a', 1), "refused");
            Ok(Figures::default())
        });
        let error = measured.unwrap_err();
        assert_eq!(format!("{error:#}"), "a, round 2: refused");
        assert_eq!(turns, 3);
    }

    #[tokio::test]
    async fn a_failed_check_fails_the_case_after_its_last_round() {
        let mut case = Case::new("", 3);
        case.add("sound", 0);
        case.add("lossy", -1);
        let checked = case.run_and_check(
            async |stored, _| {
                *stored += 1;
                Ok(Figures::default())
            },
            async |stored| {
                ensure!(*stored == 3, "{stored} of 3 are stored");
                Ok(())
            },
        );
        let error = checked.await.unwrap_err();
        assert_eq!(
            format!("{error:#}"),
            "lossy has failed its check: 2 of 3 are stored"
        );
    }

    #[derive(Clone, Copy, Debug, PartialEq, ValueEnum)]
    enum Name {
        /// It fails
        Broken,
        /// It passes
        Sound,
    }

    #[tokio::test]
    async fn a_failed_case_fails_the_run_after_the_other_cases() {
        let started = RefCell::new(Vec::new());
        let run = run_cases(&[], async |name: Name| {
            started.borrow_mut().push(name);
            ensure!(name == Name::Sound, "refused");
            Ok(())
        });
        assert_eq!(run.await.unwrap_err().to_string(), "failed cases: broken");
        assert_eq!(*started.borrow(), [Name::Broken, Name::Sound]);
    }
}
