//! Ranges, puts, deletes and transactions in the model.

use std::cmp::Ordering;

use bytes::Bytes;

use super::{Expected, Store, refused, validate};
use crate::api::compare::{CompareResult, CompareTarget, TargetUnion};
use crate::api::range_request::{SortOrder, SortTarget};
use crate::api::*;

/// A range's matches in its order, before the limit cuts them.
pub struct Sorted {
    pub request: RangeRequest,
    pub matches: Vec<KeyValue>,
}

impl Sorted {
    /// A match as the answer shows it.
    pub fn shown(&self, pair: &KeyValue) -> KeyValue {
        KeyValue {
            value: if self.request.keys_only {
                Bytes::new()
            } else {
                pair.value.clone()
            },
            ..pair.clone()
        }
    }
}

/// The order that a range asks for.
pub fn order(request: &RangeRequest, one: &KeyValue, other: &KeyValue) -> Ordering {
    let rising = match request.sort_target() {
        SortTarget::Key => one.key.cmp(&other.key),
        SortTarget::Version => one.version.cmp(&other.version),
        SortTarget::Create => one.create_revision.cmp(&other.create_revision),
        SortTarget::Mod => one.mod_revision.cmp(&other.mod_revision),
        SortTarget::Value => one.value.cmp(&other.value),
    };
    if request.sort_order() == SortOrder::Descend {
        rising.reverse()
    } else {
        rising
    }
}

/// One request while it runs.
struct Run<'a> {
    store: &'a mut Store,
    /// The revision before the request. All compares see it.
    head: i64,
    /// One more than `head` from the first change on.
    now: i64,
    ranges: Vec<Sorted>,
}

impl Store {
    pub(super) fn execute(&mut self, head: i64, op: &Op) -> Expected {
        let mut run = Run {
            store: self,
            head,
            now: head,
            ranges: Vec::new(),
        };
        let faults =
            validate::request(op).map_or_else(|refusal| vec![refusal], |()| run.faults(op, false));
        if let Some(expected) = refused(faults) {
            return expected;
        }
        let answer = match run.op(op) {
            OpAnswer::ResponseRange(range) => Answer::Range(range),
            OpAnswer::ResponsePut(put) => Answer::Put(put),
            OpAnswer::ResponseDeleteRange(delete) => Answer::Delete(delete),
            OpAnswer::ResponseTxn(txn) => Answer::Txn(TxnResponse {
                header: header(run.now),
                ..txn
            }),
        };
        Expected {
            answer,
            refusals: Vec::new(),
            ranges: run.ranges,
        }
    }
}

impl Run<'_> {
    /// What the data speak against, in the branches that would run.
    fn faults(&self, op: &Op, in_txn: bool) -> Vec<Refusal> {
        match op {
            Op::RequestRange(range) if range.revision > self.head => vec![Refusal::future()],
            // A negative revision means the newest only outside a transaction.
            Op::RequestRange(range) if range.revision == 0 || (range.revision < 0 && !in_txn) => {
                Vec::new()
            }
            Op::RequestRange(range) if range.revision < self.store.compacted() => {
                vec![Refusal::compacted()]
            }
            Op::RequestRange(_) | Op::RequestDeleteRange(_) => Vec::new(),
            Op::RequestPut(put) => {
                let no_lease = put.lease != 0 && !self.store.leases.contains_key(&put.lease);
                let no_key =
                    (put.ignore_value || put.ignore_lease) && self.store.pair(&put.key).is_none();
                let no_key = no_key.then(|| Refusal::invalid("key not found"));
                no_lease
                    .then(Refusal::no_lease)
                    .into_iter()
                    .chain(no_key)
                    .collect()
            }
            Op::RequestTxn(txn) => self
                .branch(txn)
                .1
                .into_iter()
                .flat_map(|op| self.faults(op, true))
                .collect(),
        }
    }

    fn branch<'t>(&self, txn: &'t TxnRequest) -> (bool, Vec<&'t Op>) {
        let succeeded = txn.compare.iter().all(|compare| self.holds(compare));
        (
            succeeded,
            if succeeded {
                &txn.success
            } else {
                &txn.failure
            }
            .iter()
            .flat_map(|op| &op.request)
            .collect(),
        )
    }

    fn holds(&self, compare: &Compare) -> bool {
        let span = Span::new(&compare.key, &compare.range_end);
        let pairs: Vec<_> = self.store.pairs(&span, self.head).collect();
        if pairs.is_empty() {
            return compare.target() != CompareTarget::Value
                && holds_for(compare, &KeyValue::default());
        }
        pairs.into_iter().all(|pair| holds_for(compare, pair))
    }

    fn op(&mut self, op: &Op) -> OpAnswer {
        match op {
            Op::RequestRange(range) => OpAnswer::ResponseRange(self.range(range)),
            Op::RequestPut(put) => OpAnswer::ResponsePut(self.put(put)),
            Op::RequestDeleteRange(delete) => OpAnswer::ResponseDeleteRange(self.delete(delete)),
            Op::RequestTxn(txn) => {
                let (succeeded, branch) = self.branch(txn);
                let responses = branch
                    .into_iter()
                    .map(|op| ResponseOp {
                        response: Some(self.op(op)),
                    })
                    .collect();
                // A nested transaction has an empty header.
                OpAnswer::ResponseTxn(TxnResponse {
                    header: header(0),
                    succeeded,
                    responses,
                })
            }
        }
    }

    fn range(&mut self, request: &RangeRequest) -> RangeResponse {
        let span = Span::new(&request.key, &request.range_end);
        let revision = if request.revision > 0 {
            request.revision
        } else {
            self.now
        };
        let mut matches: Vec<_> = self.store.pairs(&span, revision).cloned().collect();
        let count = matches.len() as i64;
        let limit = usize::try_from(request.limit)
            .ok()
            .filter(|limit| *limit > 0)
            .unwrap_or(usize::MAX);
        let mods = [request.min_mod_revision, request.max_mod_revision];
        let creates = [request.min_create_revision, request.max_create_revision];
        if request.count_only {
            matches.clear();
        } else if request.sort_order() == SortOrder::None && mods == [0; 2] && creates == [0; 2] {
            // Without an order or a filter, etcd reads one key more than the limit, and a sort
            // target sorts only those.
            matches.truncate(limit.saturating_add(1));
        }
        let within = |found: i64, [min, max]: [i64; 2]| found >= min && (max == 0 || found <= max);
        matches.retain(|pair| {
            within(pair.mod_revision, mods) && within(pair.create_revision, creates)
        });
        matches.sort_by(|one, other| order(request, one, other));
        let more = matches.len() > limit;
        let sorted = Sorted {
            request: request.clone(),
            matches,
        };
        let kvs = sorted
            .matches
            .iter()
            .take(limit)
            .map(|pair| sorted.shown(pair))
            .collect();
        self.ranges.push(sorted);
        RangeResponse {
            header: header(self.now),
            kvs,
            more,
            count,
        }
    }

    fn put(&mut self, request: &PutRequest) -> PutResponse {
        self.now = self.head + 1;
        let old = self.store.pair(&request.key).unwrap_or(KeyValue {
            create_revision: self.now,
            ..KeyValue::default()
        });
        let previous = self.store.record(KeyValue {
            key: request.key.clone(),
            create_revision: old.create_revision,
            mod_revision: self.now,
            version: old.version + 1,
            value: if request.ignore_value {
                old.value
            } else {
                request.value.clone()
            },
            lease: if request.ignore_lease {
                old.lease
            } else {
                request.lease
            },
        });
        PutResponse {
            header: header(self.now),
            prev_kv: previous.filter(|_| request.prev_kv),
        }
    }

    fn delete(&mut self, request: &DeleteRangeRequest) -> DeleteRangeResponse {
        let pairs: Vec<_> = self
            .store
            .pairs(&Span::new(&request.key, &request.range_end), self.now)
            .cloned()
            .collect();
        for pair in &pairs {
            self.now = self.head + 1;
            self.store.remove(pair.key.clone(), self.now);
        }
        let deleted = pairs.len() as i64;
        DeleteRangeResponse {
            header: header(self.now),
            deleted,
            prev_kvs: if request.prev_kv { pairs } else { vec![] },
        }
    }
}

/// An operand of another kind than the target counts as zero or empty.
fn holds_for(compare: &Compare, pair: &KeyValue) -> bool {
    let found = match (compare.target(), &compare.target_union) {
        (CompareTarget::Version, Some(TargetUnion::Version(operand))) => pair.version.cmp(operand),
        (CompareTarget::Version, _) => pair.version.cmp(&0),
        (CompareTarget::Create, Some(TargetUnion::CreateRevision(operand))) => {
            pair.create_revision.cmp(operand)
        }
        (CompareTarget::Create, _) => pair.create_revision.cmp(&0),
        (CompareTarget::Mod, Some(TargetUnion::ModRevision(operand))) => {
            pair.mod_revision.cmp(operand)
        }
        (CompareTarget::Mod, _) => pair.mod_revision.cmp(&0),
        (CompareTarget::Lease, Some(TargetUnion::Lease(operand))) => pair.lease.cmp(operand),
        (CompareTarget::Lease, _) => pair.lease.cmp(&0),
        (CompareTarget::Value, Some(TargetUnion::Value(operand))) => pair.value.cmp(operand),
        (CompareTarget::Value, _) => pair.value.len().cmp(&0),
    };
    match compare.result() {
        CompareResult::Equal => found.is_eq(),
        CompareResult::Greater => found.is_gt(),
        CompareResult::Less => found.is_lt(),
        CompareResult::NotEqual => found.is_ne(),
    }
}
