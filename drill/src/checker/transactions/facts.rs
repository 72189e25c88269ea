//! Indexes the appends and reads of a history by key.
//!
//! A transaction sees its own appends at the end of a list. They are stripped here, so a [`Read`]
//! shows the state before the transaction.

use std::collections::HashMap;

use super::anomaly::Anomaly;
use crate::checker::Undecided;
use crate::history::{
    Element, Key, Operation, Outcome, Step, TransactionCall, TransactionHistory, TransactionResult,
};

/// A transaction's index in the history.
pub(super) type TransactionNumber = u32;

/// Why a check ends early: an anomaly, or an ambiguous history.
pub(super) enum EarlyResult {
    Wrong(Box<Anomaly>),
    Undecided(Undecided),
}

impl From<Anomaly> for EarlyResult {
    fn from(anomaly: Anomaly) -> EarlyResult {
        EarlyResult::Wrong(Box::new(anomaly))
    }
}

/// The list that a transaction read from a key.
#[derive(Clone, Copy, Debug)]
pub(super) struct Read<'a> {
    pub(super) reader: TransactionNumber,
    pub(super) list: &'a [Element],
}

/// The reads and appends of one key.
#[derive(Debug, Default)]
pub(super) struct KeyFacts<'a> {
    /// At most one for each transaction.
    pub(super) reads: Vec<Read<'a>>,
    /// The writer of each element, including failed transactions.
    pub(super) appender: HashMap<Element, TransactionNumber>,
    /// The elements that each transaction appended, in order.
    pub(super) appended: HashMap<TransactionNumber, Vec<Element>>,
}

/// The indexed history.
#[derive(Debug)]
pub(super) struct Facts<'a> {
    pub(super) operations: &'a [Operation<TransactionCall>],
    /// Sorted by key, so that the reported anomaly is deterministic.
    pub(super) keys: Vec<(Key, KeyFacts<'a>)>,
}

impl<'a> Facts<'a> {
    /// Indexes a history.
    ///
    /// # Errors
    /// If a transaction's reads contradict its own steps, or two transactions appended the same
    /// element.
    pub(super) fn of(history: &'a TransactionHistory) -> Result<Facts<'a>, EarlyResult> {
        let operations = history.operations();
        let mut keys: HashMap<Key, KeyFacts<'a>> = HashMap::new();
        for (number, operation) in (0u32..).zip(operations) {
            for (key, element) in operation.call.appends() {
                let facts = keys.entry(key).or_default();
                let earlier = facts.appender.insert(element, number);
                if earlier.is_some() {
                    return Err(EarlyResult::Undecided(Undecided::SameElementTwice {
                        key,
                        element: element.0,
                    }));
                }
                facts.appended.entry(number).or_default().push(element);
            }
        }
        for (number, operation) in (0u32..).zip(operations) {
            if let Outcome::Ok(returned) = &operation.outcome {
                for (key, list) in found(operation, returned)? {
                    keys.entry(key).or_default().reads.push(Read {
                        reader: number,
                        list,
                    });
                }
            }
        }
        let mut keys: Vec<_> = keys.into_iter().collect();
        keys.sort_by_key(|(key, _)| *key);
        Ok(Facts { operations, keys })
    }

    /// A copy of a transaction, for an explanation.
    pub(super) fn transaction(&self, number: TransactionNumber) -> Box<Operation<TransactionCall>> {
        Box::new(self.operations[number as usize].clone())
    }
}

/// The state before a transaction of each key that it read.
fn found<'a>(
    operation: &'a Operation<TransactionCall>,
    returned: &'a TransactionResult,
) -> Result<Vec<(Key, &'a [Element])>, Anomaly> {
    let not_one_state = |key| Anomaly::NotOneState {
        key,
        transaction: Box::new(operation.clone()),
    };
    let mut own: HashMap<Key, Vec<Element>> = HashMap::new();
    let mut found: Vec<(Key, &[Element])> = Vec::new();
    let mut lists = returned.lists.iter();
    for step in &operation.call.steps {
        match *step {
            Step::Append(key, element) => own.entry(key).or_default().push(element),
            Step::Read(key) => {
                let list = lists.next().expect("a history holds a list for each read");
                let own = own.get(&key).map_or(&[][..], Vec::as_slice);
                let list = list.strip_suffix(own).ok_or_else(|| not_one_state(key))?;
                // The transaction's own appends, earlier or later, must not appear in the rest of
                // the list.
                let mut appends = operation.call.appends();
                if appends.any(|(other, element)| other == key && list.contains(&element)) {
                    return Err(not_one_state(key));
                }
                match found.iter().find(|(other, _)| *other == key) {
                    Some((_, before)) if *before != list => return Err(not_one_state(key)),
                    Some(_) => {}
                    None => found.push((key, list)),
                }
            }
        }
    }
    Ok(found)
}
