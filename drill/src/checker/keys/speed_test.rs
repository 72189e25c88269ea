//! The checker handles a history of a drill's size in seconds.

use std::time::Duration;

use super::super::simulation::{KeyModel, Shape, simulate, with_cost};
use super::super::{Bounds, Conclusion};
use super::linearizable;
use crate::history::{History, Key, KeyCall, KeyHistory, KeyResult, Operation, Outcome};

/// Checking a history may cost this many times as much as generating it, which takes linear time.
/// The ratio depends neither on the machine's speed nor on its load.
const COST_FACTOR: u64 = 200;

const SHAPE: Shape = Shape {
    clients: 16,
    operations: 100_000,
    unknown: 0.0006,
    failed: 0.001,
    late: 0.001,
};

#[track_caller]
fn check(history: &KeyHistory, generating: u64) -> Conclusion<super::KeyViolation> {
    let bounds = Bounds {
        time: Duration::from_secs(3600),
        ..Bounds::default()
    };
    let (verdict, cost) = with_cost(|| linearizable(history, &bounds));
    println!("the check took {cost} ticks, and generating its history {generating}");
    assert!(cost < COST_FACTOR * generating);
    verdict
}

#[test]
#[ignore = "long"]
fn a_hundred_thousand_operations_with_unknown_ones_are_checked_in_seconds() {
    for (seed, keys) in [(1, 64), (2, 64), (3, 4)] {
        let (mut operations, generating) =
            with_cost(|| simulate(seed, KeyModel::new(keys, None), SHAPE));
        let unknown = operations
            .iter()
            .filter(|operation| operation.outcome == Outcome::Unknown)
            .count();
        assert!(
            (30..120).contains(&unknown),
            "seed {seed}: {unknown} unknown operations"
        );
        let verdict = check(&History::new(operations.clone()), generating);
        assert!(verdict.is_ok(), "seed {seed}: {verdict}");

        // Give a late read the stale result of an early read of the same key.
        let read = |operation: &Operation<KeyCall>, key: Key| {
            operation.call.key == key
                && matches!(operation.outcome, Outcome::Ok(KeyResult::Value(Some(_))))
        };
        let late = operations
            .iter()
            .rposition(|operation| read(operation, Key(1)))
            .expect("there are many reads");
        let early = operations
            .iter()
            .position(|operation| read(operation, Key(1)))
            .expect("there are many reads");
        operations[late].outcome = operations[early].outcome;
        let verdict = check(&History::new(operations.clone()), generating);
        let Conclusion::Violation(violation) = verdict else {
            panic!("seed {seed}: {verdict}")
        };
        assert_eq!(violation.culprit, operations[late], "seed {seed}");
    }
}
