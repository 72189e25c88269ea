//! One client appends new, late and repeated samples, and deletes the oldest ones. After each
//! change it compares one series with its model. The values are whole numbers, so sums are exact.

use std::collections::BTreeMap;

use calamus_client::{Client, Op, Resolution, Retention, Selection, Series, SeriesCollection, Txn};
use tokio::time::sleep;

use super::{commit_once, insist};
use crate::load::is_ending;
use crate::plan::{one_of, time_between};
use crate::trace::{self, require};

const COLLECTION: &str = "weather";
const NAMES: [&str; 3] = ["rain", "snow", "wind"];
const RESOLUTIONS: [Resolution; 3] = [Resolution::Samples, Resolution::Hours, Resolution::Days];
const HOUR_MS: i64 = 3_600_000;
const DAY_MS: i64 = 24 * HOUR_MS;
/// All times are multiples of this, so that they often repeat.
const TICK_MS: i64 = HOUR_MS / 10;
const TICKS_PER_APPEND: i64 = 20;

/// The values of one series, by their times.
type Samples = BTreeMap<i64, f64>;

pub async fn run(client: Client) {
    let session = insist("opening a session", || client.session()).await;
    let collection = client.series(COLLECTION);
    let mut model = BTreeMap::from(NAMES.map(|name| (name, Samples::new())));
    // No sample is written before the first tick, so the late copy of a delete does no harm.
    let mut ticks = 0..0;
    while !is_ending() {
        let new_ticks = ticks.end..ticks.end + TICKS_PER_APPEND;
        ticks.end = new_ticks.end;
        let mut appended = Vec::new();
        for (name, known) in &mut model {
            let late_ticks = [(); 2].map(|()| rand::random_range(ticks.clone()));
            let some_new_ticks = new_ticks.clone().filter(|_| rand::random());
            let samples: Vec<_> = some_new_ticks.chain(late_ticks).map(sample_at).collect();
            known.extend(samples.iter().copied());
            appended.push(Series::named(*name).samples(samples));
        }
        let append = Txn::new().then(Op::append_samples(COLLECTION, appended));
        commit_once("an append", &session, append).await;
        trace::count("appends of samples", 1);

        if rand::random_bool(0.1) {
            ticks.start += rand::random_range(1..TICKS_PER_APPEND);
            let first_ms = ticks.start * TICK_MS;
            let delete = || collection.delete(Selection::all().times(..first_ms));
            insist("deleting samples", delete).await;
            for known in model.values_mut() {
                *known = known.split_off(&first_ms);
            }
        } else if rand::random_bool(0.3) {
            begin_fold(&collection).await;
        }

        sleep(time_between(100.0, 1500.0)).await;
        let name = one_of(&NAMES);
        compare(&collection, name, &model[name], one_of(&RESOLUTIONS)).await;
    }

    begin_fold(&collection).await;
    insist("the last fold", || require_all_folded(&client)).await;
    for (name, known) in &model {
        for resolution in RESOLUTIONS {
            compare(&collection, name, known, resolution).await;
        }
    }
}

/// So few samples would be folded only after a long pause. Setting the retention folds them now.
async fn begin_fold(collection: &SeriesCollection) {
    let set = || collection.set_retention(Retention::forever());
    insist("setting the retention", set).await;
    trace::count("folds of samples", 1);
}

async fn require_all_folded(client: &Client) -> Result<(), String> {
    let listed = client.list_series_collections().await;
    match listed.map_err(|error| error.to_string())?.as_slice() {
        [only] if only.unfolded_samples == 0 => Ok(()),
        others => Err(format!("the collections are {others:?}")),
    }
}

fn sample_at(tick: i64) -> (i64, f64) {
    (tick * TICK_MS, f64::from(rand::random::<i8>()))
}

async fn compare(
    collection: &SeriesCollection,
    name: &str,
    known: &Samples,
    resolution: Resolution,
) {
    let query = || collection.query(Selection::named(name).resolution(resolution));
    let mut answer = insist("a query of a series", query).await;
    require!(answer.len() <= 1, "{name} is {} series", answer.len());
    let found = answer.pop().unwrap_or_else(|| Series::named(name));
    match resolution {
        Resolution::Hours => compare_rollups(name, &found, known, HOUR_MS),
        Resolution::Days => compare_rollups(name, &found, known, DAY_MS),
        _ => {
            let found = found.samples;
            let expected = Vec::from_iter(known.clone());
            require!(
                found == expected,
                "{name} has the samples {found:?}, not {expected:?}"
            );
        }
    }
}

fn compare_rollups(name: &str, found: &Series, known: &Samples, width_ms: i64) {
    let mut periods: BTreeMap<i64, Vec<f64>> = BTreeMap::new();
    for (time_ms, value) in known {
        let start_ms = time_ms - time_ms % width_ms;
        periods.entry(start_ms).or_default().push(*value);
    }
    let rollups = &found.rollups;
    let starts = rollups.iter().map(|rollup| &rollup.start_ms);
    require!(
        starts.eq(periods.keys()),
        "{name} has the rollups {rollups:?} for {periods:?}"
    );

    for (rollup, mut values) in rollups.iter().zip(periods.into_values()) {
        values.sort_by(f64::total_cmp);
        let count = values.len();
        let sum: f64 = values.iter().sum();
        let mean = sum / count as f64;
        let squares: f64 = values.iter().map(|value| (value - mean).powi(2)).sum();
        let is_right = rollup.count == count as u64
            && rollup.sum == sum
            && rollup.minimum == values[0]
            && rollup.maximum == values[count - 1]
            && (rollup.variance - squares / count as f64).abs() < 1e-6;
        require!(is_right, "{name} has {rollup:?} for {values:?}");
    }
}
