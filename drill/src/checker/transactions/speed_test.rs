//! The checker handles a history of a drill's size in seconds.

use super::super::Conclusion;
use super::super::simulation::{ListModel, Shape, simulate, with_cost};
use super::{Anomaly, transactions};
use crate::history::{History, Operation, Outcome, TransactionCall};

/// Checking a history may cost this many times as much as generating it, which takes linear time.
/// The ratio depends neither on the machine's speed nor on its load.
const COST_FACTOR: u64 = 100;

const SHAPE: Shape = Shape {
    clients: 16,
    operations: 100_000,
    unknown: 0.0006,
    failed: 0.001,
    late: 0.001,
};

#[test]
#[ignore = "long"]
fn a_hundred_thousand_transactions_with_unknown_ones_are_checked_in_seconds() {
    let (mut operations, generating) = with_cost(|| simulate(1, ListModel::new(64, 200), SHAPE));
    let check = |operations: &[Operation<TransactionCall>]| {
        let history = History::new(operations.to_vec());
        let (verdict, cost) = with_cost(|| transactions(&history));
        println!("the check took {cost} ticks, and generating its history {generating}");
        assert!(cost < COST_FACTOR * generating);
        verdict
    };
    let verdict = check(&operations);
    assert!(verdict.is_ok(), "{verdict}");

    // Drop the last element of a late read. Another transaction must have written it, or the
    // anomaly would be `NotOneState`.
    let stale = |operation: &mut Operation<TransactionCall>| {
        let only_read =
            operation.call.appends().next().is_none() && operation.call.steps.len() == 1;
        match &mut operation.outcome {
            Outcome::Ok(returned) if only_read => returned.lists[0].pop().is_some(),
            _ => false,
        }
    };
    let changed = operations[95_000..].iter_mut().any(stale);
    assert!(changed, "there are many read-only transactions");
    let verdict = check(&operations);
    let Conclusion::Violation(violation) = verdict else {
        panic!("{verdict}")
    };
    assert!(
        matches!(
            violation.anomaly,
            Anomaly::Cycle { .. } | Anomaly::TornAppends { .. }
        ),
        "{violation}"
    );
}
