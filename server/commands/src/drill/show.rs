//! Formats verdicts as tables and as JSON.

use std::path::Path;

use calamus_drill::scenario;
use calamus_drill::timeline::Gap;
use serde_json::{Value, json};

use super::{Outcome, rival};
use crate::table;

/// Lists all scenarios.
pub(super) fn list(as_json: bool) -> String {
    if as_json {
        let all: Vec<Value> = scenario::all()
            .iter()
            .map(|s| {
                json!({
                    "scenario": s.name,
                    "standard": s.standard,
                    "rounds": s.rounds,
                    "about": s.about,
                })
            })
            .collect();
        return format!("{}\n", Value::from(all));
    }
    let mut table = table::new(&["scenario", "standard", "rounds", "description"]);
    for scenario in scenario::all() {
        let standard = if scenario.standard { "yes" } else { "no" };
        table.add_row([
            scenario.name,
            standard,
            &scenario.rounds.to_string(),
            scenario.about,
        ]);
    }
    format!("{table}\n")
}

/// One JSON line per scenario, with the verdict but without the timeline.
pub(super) fn json(outcomes: &[Outcome]) -> String {
    let document = |outcome: &Outcome| {
        let verdict = &outcome.run.verdict;
        let mut value = serde_json::to_value(verdict).expect("a verdict is JSON");
        value["good"] = verdict.is_good().into();
        if let Some(calm) = outcome.calm {
            value["calm"] = json!(calm);
        }
        rival::add_json(&mut value, &outcome.etcd);
        format!("{value}\n")
    };
    outcomes.iter().map(document).collect()
}

/// A table of the verdicts, followed by notes and failures.
pub(super) fn table(outcomes: &[Outcome], report: Option<&Path>) -> String {
    let mut table = table::new(&[
        "scenario",
        "verdict",
        "faults",
        "acknowledged",
        "unknown",
        "lost",
        "doubled",
        "linearizable",
        "write gap p50",
        "p99",
        "max",
        "read gap p50",
        "max",
        "redundant p50",
        "max",
        "equal",
    ]);
    for Outcome { run, .. } in outcomes {
        let v = &run.verdict;
        let mut row = vec![
            v.scenario.clone(),
            if v.is_good() {
                "good".to_owned()
            } else {
                "BAD".to_owned()
            },
            v.faults.to_string(),
            v.acknowledged.to_string(),
            v.unknown.to_string(),
            v.lost.to_string(),
            v.doubled.to_string(),
            v.linearizable().word().to_owned(),
        ];
        row.extend(times(v.write_gap));
        for gap in [v.read_gap, v.redundancy] {
            let [p50, _, max] = times(gap);
            row.extend([p50, max]);
        }
        row.push(v.identical.word().to_owned());
        table.add_row(row);
    }
    let mut text = format!("{table}\n");
    for Outcome { run, .. } in outcomes {
        for note in &run.verdict.notes {
            text += &format!("{}: {note}\n", run.verdict.scenario);
        }
        for complaint in run.verdict.complaints() {
            text += &format!("{} is BAD: {complaint}\n", run.verdict.scenario);
        }
    }
    text += &rival::tables(outcomes);
    if let Some(file) = report {
        text += &format!("the report is in {}\n", file.display());
    }
    text
}

/// The median, the 99th percentile and the maximum. Without a fault there are none.
pub(super) fn times(gap: Gap) -> [String; 3] {
    let millis = |us: u64| {
        if gap.faults == 0 {
            return "-".to_owned();
        }
        format!("{:.1} ms", us as f64 / 1e3)
    };
    [gap.p50_us, gap.p99_us, gap.max_us].map(millis)
}
