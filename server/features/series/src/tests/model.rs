//! Random histories against SQLite. Leaders with tiny budgets stop in the middle of everything.
//! `SERIES_SEEDS=N` runs more of them.

use std::ops::Range;

use calamus_proto::v1::label_matcher::Operator::{self, Equal, Matches, NotEqual, NotMatches};
use calamus_proto::v1::query_series_request::Resolution;
use calamus_proto::v1::{Series, SeriesSelection};
use rand::prelude::*;

use super::leader::{EVER, Leader, NAME, STALE, query, select, series};
use super::sqlite::{Model, RollupRow, SampleRow, label};
use crate::budget::Budget;
use crate::layer::Task;
use crate::store::collection::{Tree, entries};
use crate::store::unfolded::SeriesGroup;
use crate::time::{DAY_MS, HOUR_MS, MINUTE_MS};

/// Matchers, and the same in SQL.
const MATCHERS: [((&str, Operator, &str), &str); 10] = [
    (("host", Equal, "h1"), "host = 'h1'"),
    (("kind", Equal, "cpu"), "kind = 'cpu'"),
    (("zone", Equal, "east"), "zone = 'east'"),
    (("zone", Equal, ""), "zone = ''"),
    (("zone", NotEqual, "east"), "zone != 'east'"),
    (("zone", NotEqual, ""), "zone != ''"),
    (("host", Matches, "h1|h2"), "host IN ('h1', 'h2')"),
    (("host", Matches, "h."), "host LIKE 'h_'"),
    (("zone", Matches, "w.*|"), "zone IN ('west', '')"),
    (("host", NotMatches, ".*2"), "host NOT LIKE '%2'"),
];

struct History {
    random: StdRng,
    leader: Leader,
    model: Model,
    /// Begins before 1970, and passes it.
    present: i64,
}

#[test]
#[ignore = "long"]
fn every_answer_agrees_with_sqlite() {
    let seeds = std::env::var("SERIES_SEEDS").map_or(3, |text| text.parse().unwrap());
    let mut during_folds = 0;
    let mut with_stored_rollups = 0;
    for seed in 0..seeds {
        println!("seed {seed}");
        let mut history = History {
            random: StdRng::seed_from_u64(seed),
            leader: Leader::new(),
            model: Model::new(),
            present: -DAY_MS,
        };
        history.append();
        for _ in 0..150 {
            history.act();
            let (selection, matches, times) = history.some_selection();
            history.compare(&selection, &matches, times);

            let state = history.leader.rig.read();
            let collection = history.leader.collection();
            let group = SeriesGroup::find(&state, &collection.tree(Tree::Groups), 0).unwrap();
            during_folds += u64::from(group.fold.is_some());
            with_stored_rollups += entries(&state, &collection.tree(Tree::Rollups))
                .unwrap()
                .min(1);
        }
        history.finish();
    }
    assert!(during_folds >= 20, "{during_folds}");
    assert!(with_stored_rollups >= 20, "{with_stored_rollups}");
}

impl History {
    fn act(&mut self) {
        self.present += self.random.random_range(0..60) * MINUTE_MS;
        match self.random.random_range(0..100) {
            0..40 => self.append(),
            40..46 => {
                let series = self.some_series();
                self.leader.append_and_roll_back(series);
            }
            46..54 => self.delete(),
            54..58 => {
                let hours = self.one_of([[0, 0], [5, 0], [9, 9], [12, 30], [40, 0]]);
                let retention = hours.map(|hours| hours * HOUR_MS);
                self.model.set_retention(retention);
                self.leader
                    .set_retention(retention[0] as u64, retention[1] as u64)
                    .unwrap();
            }
            58..62 => self.slip(),
            62..72 => {
                let budget = self.one_of([1, 300, 1_000, 8_000]);
                self.leader.replace(Budget(budget));
            }
            _ => {
                for _ in 0..self.random.random_range(1..6) {
                    self.leader.call(Task::Sweep(NAME.to_owned())).unwrap();
                }
            }
        }
    }

    /// Shortens the retention, sweeps for a while, and takes it back. The model never learns of it.
    fn slip(&mut self) {
        let before = self.leader.collection().retention;
        self.leader.set_retention_with_grace(1, 1);
        for _ in 0..self.random.random_range(0..6) {
            self.leader.rig.chores();
        }
        self.leader
            .set_retention_with_grace(before.samples_ms, before.rollups_ms);
    }

    fn append(&mut self) {
        let series = self.some_series();
        let too_old = self.model.append(&series);
        assert_eq!(self.leader.append(series).unwrap(), too_old);
    }

    /// Between its pages, chores run and samples arrive outside its range.
    fn delete(&mut self) {
        let (selection, matches, times) = self.some_selection();
        let expected = self.model.delete(&matches, times.clone());
        let deleted = self.leader.delete(selection, |leader| {
            leader.rig.chores();
            if !times.contains(&self.model.newest) && self.random.random_bool(0.2) {
                let sample = (self.model.newest, self.random.random());
                let series = vec![host(&mut self.random, vec![sample])];
                self.model.append(&series);
                leader.append(series).unwrap();
            }
        });
        assert_eq!(deleted, expected);
    }

    fn one_of<T: Copy, const N: usize>(&mut self, choices: [T; N]) -> T {
        *choices.choose(&mut self.random).unwrap()
    }

    /// The times lie on a coarse grid, so that many repeat.
    fn some_series(&mut self) -> Vec<Series> {
        let (count, samples, step) = self.one_of([
            (1, 1, MINUTE_MS),
            (40, 1, MINUTE_MS),
            (3, 12, HOUR_MS),
            (2, 100, MINUTE_MS),
            (1, 700, 5_000),
        ]);
        let mut all = Vec::new();
        for _ in 0..count {
            let late = self.one_of([0, 0, HOUR_MS, 10 * HOUR_MS]);
            let end = (self.present - late).div_euclid(step) * step;
            let mut written = Vec::new();
            for _ in 0..samples {
                let time = end - self.random.random_range(0..samples) * step;
                let number = self.random.random_range(-100.0..100.0);
                written.push((time, self.one_of([number, number, number, -0.0, STALE])));
            }
            all.push(host(&mut self.random, written));
        }
        all
    }

    fn some_selection(&mut self) -> (SeriesSelection, String, Range<i64>) {
        let mut matchers = Vec::new();
        let mut matches = "TRUE".to_owned();
        for _ in 0..self.random.random_range(0..3) {
            let (matcher, sql) = self.one_of(MATCHERS);
            matchers.push(matcher);
            matches = format!("{matches} AND {sql}");
        }
        let start = self.present - self.random.random_range(0..1_500) * MINUTE_MS;
        let end = start + self.random.random_range(0..900) * MINUTE_MS;
        let times = self.one_of([start, start, i64::MIN])..self.one_of([end, end, i64::MAX]);
        (select(&matchers, times.clone()), matches, times)
    }

    /// Reads in pages of a random size, and sorts the series by host.
    fn read(&mut self, selection: &SeriesSelection, resolution: Resolution) -> Vec<Series> {
        let mut request = query(selection.clone(), resolution);
        let limit = self.one_of([0, 0, 37, 200]);
        request.limit = limit;
        let mut budget = self.one_of([Budget(1), Budget(200), Budget::PAGE, Budget::PAGE]);
        // A page for each sample would take too long.
        if resolution == Resolution::Samples {
            budget.0 += 500;
        }
        let pages = self.leader.pages(request, budget);
        for page in &pages {
            let items = page
                .iter()
                .map(|one| (one.values.len() + one.rollups.len()).max(1));
            assert!(limit == 0 || items.sum::<usize>() <= limit as usize);
        }
        let mut all = pages.concat();
        all.sort_by(|a, b| label(a, "host").cmp(label(b, "host")));
        all
    }

    fn compare(&mut self, selection: &SeriesSelection, matches: &str, times: Range<i64>) {
        let found = sample_rows(&self.read(selection, Resolution::Samples));
        let expected = self.model.samples(matches, times.clone());
        assert!(found == expected, "samples of {matches} in {times:?}");

        let (resolution, width) =
            self.one_of([(Resolution::Hours, HOUR_MS), (Resolution::Days, DAY_MS)]);
        let found = rollup_rows(&self.read(selection, resolution));
        let expected = self.model.rollups(matches, times, width);
        for (found, expected) in found.iter().zip(&expected) {
            assert_eq!((&found.0, found.1), (&expected.0, expected.1));
            let is_close = (0..5).all(|place| (found.2[place] - expected.2[place]).abs() < 1e-6);
            assert!(is_close, "{found:?} is not {expected:?}");
        }
        assert_eq!(found.len(), expected.len());
    }

    /// After a whole sweep, the counts are exact. After a delete of all, no page is left.
    fn finish(mut self) {
        self.leader.replace(Budget::STEP);
        self.leader.wait(0);
        self.leader.call(Task::Sweep(NAME.to_owned())).unwrap();
        self.leader.wait(0);
        let all = select(&[], EVER);
        self.compare(&all, "TRUE", EVER);
        let listed = self.read(&all, Resolution::Labels);
        let hosts: Vec<_> = listed.iter().map(|one| label(one, "host")).collect();
        assert_eq!(hosts, self.model.hosts());
        let sizes = self.leader.sizes();
        let count = self.model.samples("TRUE", EVER).len() as u64;
        assert_eq!((sizes.folded_samples, sizes.unfolded_samples), (count, 0));

        assert_eq!(self.leader.delete(all, |_| ()), count);
        assert_eq!(self.leader.sizes().bytes, 0);
    }
}

/// One of 150 series, most often one of the first three.
fn host(random: &mut StdRng, samples: Vec<(i64, f64)>) -> Series {
    let among = if random.random_bool(0.6) { 3 } else { 150 };
    let number = random.random_range(0..among);
    let host = format!("h{number}");
    let kind = ["disk", "cpu"][number % 2];
    let zone = ["", "east", "west"][number % 3];
    let mut labels = vec![("host", &*host), ("kind", kind)];
    if !zone.is_empty() || random.random() {
        labels.push(("zone", zone));
    }
    labels.shuffle(random);
    series(&labels, samples)
}

fn sample_rows(all: &[Series]) -> Vec<SampleRow> {
    let mut rows = Vec::new();
    for series in all {
        let host = label(series, "host");
        for (&time, value) in series.times_ms.iter().zip(&series.values) {
            rows.push((host.to_owned(), time, value.to_bits().cast_signed()));
        }
    }
    rows
}

fn rollup_rows(all: &[Series]) -> Vec<RollupRow> {
    let mut rows = Vec::new();
    for series in all {
        for one in &series.rollups {
            let numbers = [
                one.count as f64,
                one.sum,
                one.minimum,
                one.maximum,
                one.variance,
            ];
            rows.push((label(series, "host").to_owned(), one.start_ms, numbers));
        }
    }
    rows
}
