//! The checker handles a history of a drill's size in seconds.

use std::time::{Duration, Instant};

use super::super::Conclusion;
use super::super::simulation::{ListModel, Shape, simulate};
use super::{Anomaly, transactions};
use crate::history::{History, Operation, Outcome, TransactionCall};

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
    let mut operations = simulate(1, ListModel::new(64, 200), SHAPE);
    let check = |operations: &[Operation<TransactionCall>]| {
        let history = History::new(operations.to_vec());
        let began = Instant::now();
        let verdict = transactions(&history);
        println!("{} transactions in {:?}", operations.len(), began.elapsed());
        assert!(
            began.elapsed() < Duration::from_secs(30),
            "it took {:?}",
            began.elapsed()
        );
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
