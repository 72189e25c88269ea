//! Compares both checkers with stateright's on small random histories.
//!
//! Stateright's `LinearizabilityTester` tries all orders. An operation that never returns may or
//! may not take effect there, which models an unknown outcome. Each operation gets its own thread,
//! because a client continues after an unknown outcome. A transaction is one operation on all
//! lists, so linearizability means strict serializability.

use std::collections::BTreeMap;

use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use stateright::semantics::{ConsistencyTester, LinearizabilityTester, SequentialSpec};

use super::simulation::{Database, KeyModel, ListModel, Shape, simulate};
use super::{Bounds, Conclusion, linearizable, transactions};
use crate::history::{
    Call, Element, History, Key, KeyAction, KeyCall, KeyResult, Moment, Operation, Outcome, Step,
    TransactionCall, TransactionResult, Value,
};

/// The number of histories of each kind. The seeds start at 0.
const HISTORIES: u64 = 6_000;

#[derive(Clone, Default)]
struct KeysSpec(BTreeMap<Key, Value>);

impl SequentialSpec for KeysSpec {
    type Op = KeyCall;
    type Ret = KeyResult;

    fn invoke(&mut self, call: &KeyCall) -> KeyResult {
        let value = self.0.get(&call.key).copied();
        let (new, returned) = match call.action {
            KeyAction::Read => (value, KeyResult::Value(value)),
            KeyAction::Write(new) => (Some(new), KeyResult::Done),
            KeyAction::Delete => (None, KeyResult::Done),
            KeyAction::Cas { expected, new } if value == expected => {
                (Some(new), KeyResult::Swapped(true))
            }
            KeyAction::Cas { .. } => (value, KeyResult::Swapped(false)),
        };
        match new {
            Some(new) => self.0.insert(call.key, new),
            None => self.0.remove(&call.key),
        };
        returned
    }
}

#[derive(Clone, Default)]
struct ListsSpec(BTreeMap<Key, Vec<Element>>);

impl SequentialSpec for ListsSpec {
    type Op = TransactionCall;
    type Ret = Vec<Vec<Element>>;

    fn invoke(&mut self, call: &TransactionCall) -> Vec<Vec<Element>> {
        let mut lists = Vec::new();
        for step in &call.steps {
            match step {
                Step::Append(key, element) => self.0.entry(*key).or_default().push(*element),
                Step::Read(key) => lists.push(self.0.get(key).cloned().unwrap_or_default()),
            }
        }
        lists
    }
}

/// Whether stateright accepts the history.
fn explained<C: Call, S>(
    operations: &[Operation<C>],
    spec: S,
    returned: impl Fn(&C::Returned) -> S::Ret,
) -> bool
where
    S: SequentialSpec<Op = C> + Clone,
    S::Ret: Clone + std::fmt::Debug,
{
    let mut moments = Vec::new();
    for (thread, operation) in operations
        .iter()
        .enumerate()
        .filter(|(_, operation)| operation.outcome != Outcome::Failed)
    {
        moments.push((operation.invoked, thread, None));
        if let Outcome::Ok(result) = &operation.outcome {
            moments.push((
                operation.ended.expect("a result has an end"),
                thread,
                Some(returned(result)),
            ));
        }
    }
    moments.sort_by_key(|(moment, ..)| *moment);
    let mut tester = LinearizabilityTester::new(spec);
    for (_, thread, returned) in moments {
        let noted = match returned {
            None => tester.on_invoke(thread, operations[thread].call.clone()),
            Some(returned) => tester.on_return(thread, returned),
        };
        noted.expect("a thread begins once and ends at most once");
    }
    tester.is_consistent()
}

/// Applies a random change that may make the history invalid.
fn mutate<C: Call>(
    operations: &mut [Operation<C>],
    random: &mut StdRng,
    change: impl Fn(&mut C::Returned, &mut StdRng),
) {
    for _ in 0..random.random_range(2..=6) {
        let place = random.random_range(0..operations.len());
        let operation = &mut operations[place];
        match (random.random_range(0..4), &mut operation.outcome) {
            // Mark the operation as failed, although a read may have seen it.
            (0, outcome) => *outcome = Outcome::Failed,
            // Shorten the operation from either side. All other moments are multiples of four, so
            // the new one is unique.
            (1, Outcome::Ok(_)) => {
                operation.invoked = Moment(operation.ended.expect("a result has an end").0 - 1)
            }
            (2, Outcome::Ok(_)) => operation.ended = Some(Moment(operation.invoked.0 + 1)),
            (_, Outcome::Ok(returned)) => change(returned, random),
            _ => {}
        }
    }
}

/// Generates a small history, either correct or mutated.
fn draw<D: Database>(
    seed: u64,
    database: D,
    operations: usize,
    change: impl Fn(&mut <D::Call as Call>::Returned, &mut StdRng),
) -> History<D::Call> {
    let mut random = StdRng::seed_from_u64(seed ^ 0x5eed);
    let clients = random.random_range(2..=4);
    let shape = Shape {
        clients,
        operations,
        unknown: 0.15,
        failed: 0.05,
        late: 0.15,
    };
    let mut operations = simulate(seed, database, shape);
    for operation in &mut operations {
        operation.invoked.0 *= 4;
        operation.ended = operation.ended.map(|ended| Moment(ended.0 * 4));
    }
    if !seed.is_multiple_of(3) {
        mutate(&mut operations, &mut random, change);
    }
    History::new(operations)
}

/// Counts the conclusions.
#[derive(Debug, Default)]
struct Tally {
    good: u64,
    bad: u64,
}

impl Tally {
    /// Asserts that both checkers agree, and that an unmutated history passes.
    fn compare<C: Call, V: std::fmt::Display>(
        &mut self,
        seed: u64,
        history: &History<C>,
        ours: &Conclusion<V>,
        theirs: bool,
    ) {
        let listing = || {
            history
                .operations()
                .iter()
                .map(|operation| format!("\n    {operation}"))
                .collect::<String>()
        };
        assert!(
            !matches!(ours, Conclusion::Undecided(_)),
            "seed {seed}: {ours}{}",
            listing()
        );
        assert_eq!(
            ours.is_ok(),
            theirs,
            "seed {seed}: ours and stateright's differ; ours: {ours}\nof:{}",
            listing()
        );
        assert!(
            theirs || !seed.is_multiple_of(3),
            "seed {seed}: a correct database was found wrong:{}",
            listing()
        );
        if theirs {
            self.good += 1
        } else {
            self.bad += 1
        }
    }

    /// Asserts that both conclusions are common. Otherwise the comparison would prove little.
    fn check(&self, name: &str) {
        println!("{name}: {self:?}");
        assert!(
            self.good >= HISTORIES / 5 && self.bad >= HISTORIES / 5,
            "{self:?}"
        );
    }
}

#[test]
fn stateright_agrees_on_keys() {
    let change = |returned: &mut KeyResult, random: &mut StdRng| match returned {
        KeyResult::Value(value) => {
            *value = [None, Some(Value(0)), Some(Value(1))]
                .choose(random)
                .copied()
                .flatten()
        }
        KeyResult::Swapped(swapped) => *swapped = !*swapped,
        KeyResult::Done => {}
    };
    let mut tally = Tally::default();
    for seed in 0..HISTORIES {
        let keys = if seed.is_multiple_of(4) { 2 } else { 1 };
        let few = if seed.is_multiple_of(5) {
            None
        } else {
            Some(2)
        };
        let history = draw(seed, KeyModel::new(keys, few), 9, change);
        let ours = linearizable(&history, &Bounds::default());
        let theirs = explained(history.operations(), KeysSpec::default(), |returned| {
            *returned
        });
        tally.compare(seed, &history, &ours, theirs);
    }
    tally.check("keys");
}

#[test]
fn stateright_agrees_on_transactions() {
    let change = |returned: &mut TransactionResult, random: &mut StdRng| {
        let Some(list) = (0..returned.lists.len())
            .collect::<Vec<_>>()
            .choose(random)
            .copied()
        else {
            return;
        };
        let list = &mut returned.lists[list];
        match random.random_range(0..4) {
            0 => list.push(Element(random.random_range(1..6))),
            1 if list.len() > 1 => list.swap(0, 1),
            _ => drop(list.pop()),
        }
    };
    let mut tally = Tally::default();
    for seed in 0..HISTORIES {
        let mut operations = draw(seed, ListModel::new(2, 100), 7, change)
            .operations()
            .to_vec();
        for operation in &mut operations {
            // Stateright does not check txn ids.
            if let Outcome::Ok(returned) = &mut operation.outcome {
                returned.txn_id = None;
            }
        }
        let history = History::new(operations);
        let ours = transactions(&history);
        let theirs = explained(history.operations(), ListsSpec::default(), |returned| {
            returned.lists.clone()
        });
        tally.compare(seed, &history, &ours, theirs);
    }
    tally.check("transactions");
}
