//! `calamus drill --vs etcd`: repeats a scenario on etcd, and shows the figures side by side.

use std::time::Duration;

use calamus_drill::rival::{self, Measurement, Timeouts, Trial};
use calamus_drill::scenario::{Calm, Scenario};
use calamus_drill::timeline::Gap;
use calamus_harness::etcd::installed_version;
use calamus_host::failure::Failure;
use serde_json::{Value, json};

use super::show::times;
use super::{DrillArgs, Outcome};
use crate::table;

/// One run of a scenario on etcd.
pub(super) struct EtcdRun {
    version: String,
    timeouts: Timeouts,
    measurement: Measurement,
    /// Whether the run broke off. The measurement then says why.
    has_failed: bool,
}

impl EtcdRun {
    fn label(&self) -> String {
        if self.timeouts == Timeouts::Tuned {
            format!("etcd {}, 250 ms", self.version)
        } else {
            format!("etcd {}, defaults", self.version)
        }
    }
}

fn cannot_compare(why: impl std::fmt::Display) -> Failure {
    Failure::new("cannot run the comparison with etcd", why, "leave out --vs")
}

/// The version of the installed etcd.
pub(super) fn version() -> Result<String, Failure> {
    installed_version().map_err(cannot_compare)
}

/// Runs a scenario on etcd with its defaults, and then tuned. A run that fails is kept as such, so
/// that the other figures of a long drill are not lost.
pub(super) async fn run_both(
    args: &DrillArgs,
    scenario: &Scenario,
    rounds: u32,
    version: &str,
) -> Vec<EtcdRun> {
    let mut trial = Trial::default();
    trial.rounds = rounds;
    trial.calm_time = Duration::from_secs(args.seconds);
    // About half of the drill's calls are writes.
    trial.rate = args.rate / 2;
    trial.within.clone_from(&args.within);

    let mut runs = Vec::new();
    for timeouts in [Timeouts::Defaults, Timeouts::Tuned] {
        trial.timeouts = timeouts;
        let result = rival::run(scenario, &trial).await;
        runs.push(EtcdRun {
            version: version.to_owned(),
            timeouts,
            has_failed: result.is_err(),
            measurement: result.unwrap_or_else(|error| Measurement::NotMeasured(error.to_string())),
        });
    }
    runs
}

/// Fails if a run on etcd broke off.
pub(super) fn check_complete(outcomes: &[Outcome]) -> Result<(), Failure> {
    for outcome in outcomes {
        if let Some(failed) = outcome.etcd.iter().find(|etcd| etcd.has_failed) {
            let scenario = &outcome.run.verdict.scenario;
            let why = format!("{scenario} broke off on {}", failed.label());
            return Err(cannot_compare(why));
        }
    }
    Ok(())
}

/// Adds the runs on etcd to the JSON of a scenario.
pub(super) fn add_json(scenario: &mut Value, runs: &[EtcdRun]) {
    let mut all = Vec::new();
    for run in runs {
        let mut value = json!(run.measurement);
        value["version"] = json!(run.version);
        value["timeouts"] = json!(run.timeouts);
        all.push(value);
        if let (Timeouts::Defaults, Measurement::WriteGap(gap)) = (run.timeouts, &run.measurement) {
            scenario["etcd_write_gap"] = json!(gap);
        }
    }
    if !all.is_empty() {
        scenario["etcd"] = all.into();
    }
}

/// A table of the write gaps, one of the calm scenarios, and a line for each missing figure.
pub(super) fn tables(outcomes: &[Outcome]) -> String {
    let mut gaps = Vec::new();
    let mut calms = Vec::new();
    let mut missing = String::new();
    for outcome in outcomes.iter().filter(|one| !one.etcd.is_empty()) {
        let scenario = &outcome.run.verdict.scenario;
        let ours = outcome.run.verdict.write_gap;
        match outcome.calm {
            Some(calm) => calms.push(calm_row(scenario, "calamus", calm)),
            None => gaps.push(gap_row(scenario, "calamus", ours, None)),
        }
        for etcd in &outcome.etcd {
            let system = etcd.label();
            match &etcd.measurement {
                Measurement::WriteGap(gap) => {
                    gaps.push(gap_row(scenario, &system, *gap, Some(ours)));
                }
                Measurement::Calm(calm) => calms.push(calm_row(scenario, &system, *calm)),
                Measurement::NotMeasured(why) => {
                    missing += &format!("{scenario} was not measured on {system}: {why}\n");
                }
                other => unreachable!("the drill's crate has no such measurement: {other:?}"),
            }
        }
    }
    render(&GAP_COLUMNS, gaps) + &render(&CALM_COLUMNS, calms) + &missing
}

type Row = [String; 7];

fn render(columns: &[&str], rows: Vec<Row>) -> String {
    if rows.is_empty() {
        return String::new();
    }
    let mut table = table::new(columns);
    for row in rows {
        table.add_row(row);
    }
    format!("\n{table}\n")
}

const GAP_COLUMNS: [&str; 7] = [
    "scenario",
    "system",
    "faults",
    "write gap p50",
    "p99",
    "max",
    "p50 ratio",
];

/// The ratio is the median of `ours` divided by that of `gap`.
fn gap_row(scenario: &str, system: &str, gap: Gap, ours: Option<Gap>) -> Row {
    let [p50, p99, max] = times(gap);
    let ratio = match ours {
        Some(ours) if ours.faults > 0 && gap.p50_us > 0 => {
            format!("{:.3}", ours.p50_us as f64 / gap.p50_us as f64)
        }
        _ => String::new(),
    };
    let faults = gap.faults.to_string();
    [scenario.into(), system.into(), faults, p50, p99, max, ratio]
}

const CALM_COLUMNS: [&str; 7] = [
    "scenario",
    "system",
    "seconds",
    "elections",
    "acknowledged",
    "busiest node",
    "load average",
];

fn calm_row(scenario: &str, system: &str, calm: Calm) -> Row {
    [
        scenario.to_owned(),
        system.to_owned(),
        (calm.lasted_ms / 1000).to_string(),
        calm.elections.to_string(),
        calm.acknowledged.to_string(),
        format!("{:.1} % of a core", calm.core_percent),
        format!("{:.1}", calm.load_average),
    ]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_json_has_the_gap_of_the_defaults_by_itself_and_no_figure_for_a_missing_run() {
        let run = |timeouts, measurement| EtcdRun {
            version: "3.6.1".to_owned(),
            timeouts,
            measurement,
            has_failed: false,
        };
        let gap = |us| Measurement::WriteGap(Gap::of(vec![us]));
        let mut value = json!({});
        let runs = [
            run(Timeouts::Defaults, gap(9)),
            run(Timeouts::Tuned, gap(4)),
        ];
        add_json(&mut value, &runs);
        assert_eq!(value["etcd_write_gap"]["p50_us"], 9);
        assert_eq!(value["etcd"][1]["write_gap"]["p50_us"], 4);

        let mut value = json!({});
        let missing = Measurement::NotMeasured("why".to_owned());
        add_json(&mut value, &[run(Timeouts::Defaults, missing)]);
        let only = json!({ "version": "3.6.1", "timeouts": "defaults", "not_measured": "why" });
        assert_eq!(value, json!({ "etcd": [only] }));
    }
}
