//! Derives the version order of each key, and finds the anomalies that need no graph.

use std::collections::{BTreeSet, HashMap, HashSet};

use super::anomaly::Anomaly;
use super::facts::{Facts, KeyFacts, Read, TransactionNumber};
use crate::history::{Element, Key, Operation, Outcome, TransactionCall};

/// The versions of a key.
#[derive(Debug)]
pub(super) struct KeyVersions {
    pub(super) key: Key,
    /// The writer of each element of the longest list.
    pub(super) writers: Vec<TransactionNumber>,
    /// Each reader, with the length of its list.
    pub(super) reads: Vec<(TransactionNumber, usize)>,
    /// The committed transactions whose appends no list shows.
    pub(super) unseen: BTreeSet<TransactionNumber>,
}

/// The versions of all keys.
#[derive(Debug)]
pub(super) struct Versions {
    pub(super) keys: Vec<KeyVersions>,
    /// Whether each transaction committed: it was acknowledged, or a list shows one of its appends.
    pub(super) committed: Vec<bool>,
}

impl Versions {
    /// The versions of all keys.
    ///
    /// # Errors
    /// The first anomaly found.
    pub(super) fn of(facts: &Facts<'_>) -> Result<Versions, Anomaly> {
        let acknowledged =
            |operation: &Operation<TransactionCall>| matches!(operation.outcome, Outcome::Ok(_));
        let mut committed: Vec<bool> = facts.operations.iter().map(acknowledged).collect();
        let mut orders = Vec::with_capacity(facts.keys.len());
        for (key, of_key) in &facts.keys {
            let longest = of_key.reads.iter().max_by_key(|read| read.list.len());
            let writers = match longest {
                Some(longest) => {
                    let writers = writers(facts, *key, of_key, longest)?;
                    check_prefixes(facts, *key, of_key, longest)?;
                    writers
                }
                None => Vec::new(),
            };
            for writer in &writers {
                committed[*writer as usize] = true;
            }
            orders.push((writers, longest));
        }
        let mut keys = Vec::with_capacity(facts.keys.len());
        for ((key, of_key), (writers, longest)) in facts.keys.iter().zip(orders) {
            let shown = longest.map_or(&[][..], |read| read.list);
            check_atomic(facts, *key, of_key, shown)?;
            let unseen = unseen(facts, *key, of_key, shown, &committed)?;
            let reads = of_key
                .reads
                .iter()
                .map(|read| (read.reader, read.list.len()))
                .collect();
            keys.push(KeyVersions {
                key: *key,
                writers,
                reads,
                unseen,
            });
        }
        Ok(Versions { keys, committed })
    }
}

/// Returns the writer of each element. Checks that the elements are unique and that no writer
/// failed.
fn writers(
    facts: &Facts<'_>,
    key: Key,
    of_key: &KeyFacts<'_>,
    read: &Read<'_>,
) -> Result<Vec<TransactionNumber>, Anomaly> {
    let mut seen = HashSet::with_capacity(read.list.len());
    let mut writers = Vec::with_capacity(read.list.len());
    for element in read.list {
        let element = *element;
        let reader = || facts.transaction(read.reader);
        let is_new = seen.insert(element);
        if !is_new {
            return Err(Anomaly::DoubledAppend {
                key,
                element,
                reader: reader(),
            });
        }
        let Some(writer) = of_key.appender.get(&element).copied() else {
            return Err(Anomaly::NeverAppended {
                key,
                element,
                reader: reader(),
            });
        };
        if facts.operations[writer as usize].outcome == Outcome::Failed {
            let writer = facts.transaction(writer);
            return Err(Anomaly::FailedAppendSeen {
                key,
                element,
                writer,
                reader: reader(),
            });
        }
        writers.push(writer);
    }
    Ok(writers)
}

/// Checks that every list is a prefix of the longest.
fn check_prefixes(
    facts: &Facts<'_>,
    key: Key,
    of_key: &KeyFacts<'_>,
    longest: &Read<'_>,
) -> Result<(), Anomaly> {
    for read in &of_key.reads {
        if !longest.list.starts_with(read.list) {
            // An anomaly within this one list is more informative, so report it first.
            writers(facts, key, of_key, read)?;
            let one = facts.transaction(read.reader);
            let other = facts.transaction(longest.reader);
            return Err(Anomaly::DifferentOrders { key, one, other });
        }
    }
    Ok(())
}

/// Checks that each list shows either none of a transaction's appends to the key, or all of them in
/// order.
///
/// Interleaved appends of other transactions are found later, as cycles.
fn check_atomic(
    facts: &Facts<'_>,
    key: Key,
    of_key: &KeyFacts<'_>,
    shown: &[Element],
) -> Result<(), Anomaly> {
    let torn = |writer: TransactionNumber, reader: TransactionNumber| Anomaly::TornAppends {
        key,
        writer: facts.transaction(writer),
        reader: facts.transaction(reader),
    };
    let mut next: HashMap<TransactionNumber, usize> = HashMap::new();
    // For each list length, a transaction whose appends are incomplete at that length.
    let mut in_part: Vec<Option<TransactionNumber>> = vec![None];
    let mut unfinished: BTreeSet<TransactionNumber> = BTreeSet::new();
    for element in shown {
        let writer = of_key.appender[element];
        let appended = &of_key.appended[&writer];
        let next = next.entry(writer).or_default();
        if appended[*next] != *element {
            unfinished.insert(writer);
            // The order is wrong, so this transaction stays unfinished.
            *next = 0;
        } else {
            *next += 1;
            if *next == appended.len() {
                unfinished.remove(&writer);
            } else {
                unfinished.insert(writer);
            }
        }
        in_part.push(unfinished.first().copied());
    }
    for read in &of_key.reads {
        if let Some(writer) = in_part[read.list.len()] {
            return Err(torn(writer, read.reader));
        }
    }
    Ok(())
}

/// Returns the committed transactions whose appends no list shows.
///
/// Such an append is lost if it was acknowledged before a read of the list began.
fn unseen(
    facts: &Facts<'_>,
    key: Key,
    of_key: &KeyFacts<'_>,
    shown: &[Element],
    committed: &[bool],
) -> Result<BTreeSet<TransactionNumber>, Anomaly> {
    let shown: HashSet<Element> = shown.iter().copied().collect();
    let last_begun = of_key
        .reads
        .iter()
        .max_by_key(|read| facts.operations[read.reader as usize].invoked);
    let mut unseen = BTreeSet::new();
    for (writer, appended) in &of_key.appended {
        if committed[*writer as usize] && !shown.contains(&appended[0]) {
            unseen.insert(*writer);
        }
    }
    let Some(last_begun) = last_begun else {
        return Ok(unseen);
    };
    for writer in &unseen {
        let operation = &facts.operations[*writer as usize];
        let acknowledged = matches!(operation.outcome, Outcome::Ok(_));
        let begun = facts.operations[last_begun.reader as usize].invoked;
        if acknowledged && operation.ended.is_some_and(|ended| ended < begun) {
            let element = of_key.appended[writer][0];
            let writer = facts.transaction(*writer);
            let reader = facts.transaction(last_begun.reader);
            return Err(Anomaly::LostAppend {
                key,
                element,
                writer,
                reader,
            });
        }
    }
    Ok(unseen)
}
