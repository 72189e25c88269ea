//! etcd's `Range` and `Compare` on a view.

use std::cmp::{Ordering, Reverse};
use std::collections::BinaryHeap;
use std::ops::ControlFlow;

use bytes::Bytes;
use calamus_memory::Meter;
use calamus_proto::etcd::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use calamus_proto::etcd::etcdserverpb::range_request::{SortOrder, SortTarget};
use calamus_proto::etcd::etcdserverpb::{Compare, RangeRequest, RangeResponse};
use calamus_proto::etcd::mvccpb::KeyValue;
use calamus_replication::layer::LayerError;

use super::{EncodedPairs, Found, KEYS, Pairs, Plan, Record, Trees, View};
use crate::error::Refusal;
use crate::span::Span;

/// What a pair takes beyond its bytes: its place in a growing list, and its two allocations.
const PAIR_BYTES: usize = 224;
/// About what an encoded pair takes beyond its key and value.
const FRAMING_BYTES: usize = 48;
/// A list is measured up to this size, to choose the size of its buffer.
const MEASURED_BYTES: usize = 128 << 20;
/// A sorted range starts the reads of so many values together.
const VALUES_READ_TOGETHER: usize = 64;

/// The memory of a response of one or more ranges. The default has no limit.
#[derive(Default)]
pub(crate) struct Tally {
    pub meter: Meter,
    /// What the finished ranges take.
    earlier_bytes: usize,
}

impl Tally {
    pub fn new(meter: Meter) -> Tally {
        Tally {
            meter,
            earlier_bytes: 0,
        }
    }

    /// For a read that begins again.
    pub fn restart(self) -> Tally {
        Tally::new(self.meter)
    }

    fn cover(&mut self, range_bytes: usize) -> bool {
        self.meter.cover(self.earlier_bytes + range_bytes)
    }
}

/// The memory of so many pairs of `bytes` in all, together with their encoded copy.
pub(crate) fn memory_of(pairs: usize, bytes: usize) -> usize {
    2 * bytes + pairs * PAIR_BYTES
}

/// What the pairs of a range would take that were only measured.
struct Dropped {
    memory_bytes: usize,
    /// A sorted range with a limit keeps only so many pairs at once. At worst they are the largest.
    most_kept: usize,
    largest: BinaryHeap<Reverse<usize>>,
}

impl Dropped {
    fn new(most_kept: usize) -> Dropped {
        Dropped {
            memory_bytes: 0,
            most_kept,
            largest: BinaryHeap::new(),
        }
    }

    fn add(&mut self, pair_bytes: usize) {
        let bytes = memory_of(1, pair_bytes);
        self.memory_bytes += bytes;
        if self.most_kept == usize::MAX {
            return;
        }
        self.largest.push(Reverse(bytes));
        if self.largest.len() > self.most_kept
            && let Some(Reverse(smallest)) = self.largest.pop()
        {
            self.memory_bytes -= smallest;
        }
    }
}

/// A request, with its defaults filled in.
struct Query<'a> {
    request: &'a RangeRequest,
    span: Span,
    revision: i64,
    limit: usize,
    has_filter: bool,
}

impl Query<'_> {
    fn new(request: &RangeRequest, current: i64) -> Query<'_> {
        let revision = if request.revision > 0 {
            request.revision
        } else {
            current
        };
        let limit = usize::try_from(request.limit)
            .ok()
            .filter(|limit| *limit > 0)
            .unwrap_or(usize::MAX);
        Query {
            request,
            span: Span::new(&request.key, &request.range_end),
            revision,
            limit,
            has_filter: has_filter(request),
        }
    }

    /// For a scan that ends at the first key after the limit.
    fn plan(&self, with_values: bool) -> Plan {
        Plan::new(with_values && !self.has_filter).expecting(self.limit.saturating_add(1))
    }

    fn selects(&self, found: &mut Found<'_>) -> Result<bool, LayerError> {
        Ok(!self.has_filter || passes(self.request, found.trailer()?))
    }
}

/// A pair of a sorted range.
struct Candidate {
    pair: KeyValue,
    /// The length of the value, even if the pair is without it.
    value_bytes: usize,
}

fn size_of_all(candidates: &[Candidate]) -> usize {
    candidates.iter().map(|one| size(&one.pair)).sum()
}

impl<T: Trees> View<'_, T> {
    /// Answers a request whose revision is checked, without a header. `bytes_left` is what is left
    /// of the response, in bytes.
    pub fn range(
        &self,
        request: &RangeRequest,
        current: i64,
        bytes_left: &mut usize,
    ) -> Result<RangeResponse, LayerError> {
        self.metered_range(request, current, bytes_left, &mut Tally::default())
    }

    /// Like [`Self::range`], and counts the memory. Once the tally's meter is short, the response
    /// is of no use.
    pub fn metered_range(
        &self,
        request: &RangeRequest,
        current: i64,
        bytes_left: &mut usize,
        tally: &mut Tally,
    ) -> Result<RangeResponse, LayerError> {
        let query = Query::new(request, current);
        if request.count_only {
            return Ok(RangeResponse {
                count: self.count(&query.span, query.revision)?,
                ..RangeResponse::default()
            });
        }
        if is_sorted(request) {
            return self.sorted(&query, bytes_left, tally);
        }
        let mut kvs = Vec::<KeyValue>::new();
        let rest = self.in_key_order(&query, None, bytes_left, tally, &mut kvs)?;
        Ok(RangeResponse { kvs, ..rest })
    }

    /// Like [`Self::metered_range`], for a request that wants pairs in the order of their keys.
    /// Returns them encoded, and the rest of the response. The caller may know how many keys the
    /// range has.
    pub fn encoded_range(
        &self,
        request: &RangeRequest,
        current: i64,
        known_count: Option<i64>,
        bytes_left: &mut usize,
        tally: &mut Tally,
    ) -> Result<(EncodedPairs, RangeResponse), LayerError> {
        assert!(!request.count_only && !is_sorted(request));
        let query = Query::new(request, current);
        let expected_bytes = if request.keys_only || query.has_filter {
            0
        } else {
            self.measure(&query.span, query.limit, MEASURED_BYTES)?
        };
        let mut pairs = EncodedPairs::for_range(expected_bytes);
        let rest = self.in_key_order(&query, known_count, bytes_left, tally, &mut pairs)?;
        Ok((pairs, rest))
    }

    /// Adds the pairs of a range to `pairs`, and returns the rest of the response.
    fn in_key_order(
        &self,
        query: &Query<'_>,
        known_count: Option<i64>,
        bytes_left: &mut usize,
        tally: &mut Tally,
        pairs: &mut impl Pairs,
    ) -> Result<RangeResponse, LayerError> {
        let with_values = !query.request.keys_only;
        let plan = query.plan(with_values);
        let mut seen = 0;
        let mut selected = 0;
        let mut bytes = 0;
        let mut more = false;
        self.visit(&query.span, query.revision, plan, &mut |found| {
            seen += 1;
            if !query.selects(found)? {
                return Ok(ControlFlow::Continue(()));
            }
            if selected == query.limit {
                more = true;
                return Ok(ControlFlow::Break(()));
            }
            selected += 1;
            bytes += size_of_found(found, with_values);
            if tally.cover(memory_of(selected, bytes)) {
                if bytes > *bytes_left {
                    return Err(Refusal::RESPONSE_TOO_LARGE.into());
                }
                pairs.add(found, with_values)?;
                return Ok(ControlFlow::Continue(()));
            }
            // The rest is only measured.
            pairs.discard();
            if tally.meter.is_hopeless() {
                return Ok(ControlFlow::Break(()));
            }
            Ok(ControlFlow::Continue(()))
        })?;

        tally.earlier_bytes += memory_of(selected, bytes);
        if tally.meter.is_short() {
            return Ok(RangeResponse::default());
        }
        *bytes_left -= bytes;
        let count = if !more {
            seen
        } else if let Some(count) = known_count {
            count
        } else {
            self.count(&query.span, query.revision)?
        };
        Ok(RangeResponse {
            more,
            count,
            ..RangeResponse::default()
        })
    }

    fn sorted(
        &self,
        query: &Query<'_>,
        bytes_left: &mut usize,
        tally: &mut Tally,
    ) -> Result<RangeResponse, LayerError> {
        let Query { request, limit, .. } = *query;
        // Without an order and a filter, etcd sorts only the keys that the limit has let through,
        // and one more.
        let reads_all = request.sort_order() != SortOrder::None || query.has_filter;
        let sorts_values = request.sort_target() == SortTarget::Value;
        // Otherwise the values are read last, when the sort has chosen the pairs.
        let with_values = sorts_values || (!request.keys_only && limit == usize::MAX);
        let mut plan = query.plan(with_values);
        if reads_all {
            plan = plan.expecting(usize::MAX);
        }

        let mut kept = Vec::new();
        // The most pairs that are kept at once. A sort then halves them.
        let most_kept = limit.saturating_add(1).saturating_mul(2);
        let mut dropped = Dropped::new(if reads_all { most_kept } else { usize::MAX });
        let mut seen = 0;
        let mut selected = 0;
        let mut bytes = 0;
        let mut is_whole = true;
        self.visit(&query.span, query.revision, plan, &mut |found| {
            seen += 1;
            if !query.selects(found)? {
                return Ok(ControlFlow::Continue(()));
            }
            selected += 1;
            let pair_bytes = size_of_found(found, with_values);
            bytes += pair_bytes;
            if tally.cover(memory_of(kept.len() + 1, bytes) + dropped.memory_bytes) {
                kept.push(Candidate {
                    pair: found.pair(with_values)?,
                    value_bytes: found.value_bytes(),
                });
            } else {
                for candidate in std::mem::take(&mut kept) {
                    dropped.add(size(&candidate.pair));
                }
                dropped.add(pair_bytes);
                bytes = 0;
            }

            let has_enough = selected > limit && !reads_all;
            if has_enough || tally.meter.is_hopeless() {
                is_whole = false;
                return Ok(ControlFlow::Break(()));
            }
            if kept.len() >= most_kept {
                self.sort(request, &mut kept)?;
                kept.truncate(limit + 1);
                bytes = size_of_all(&kept);
            }
            if bytes > *bytes_left {
                return Err(Refusal::RESPONSE_TOO_LARGE.into());
            }
            Ok(ControlFlow::Continue(()))
        })?;
        if tally.meter.is_short() {
            tally.earlier_bytes += dropped.memory_bytes;
            return Ok(RangeResponse::default());
        }

        self.sort(request, &mut kept)?;
        let more = kept.len() > limit;
        kept.truncate(limit);
        let lacks_values = !with_values && !request.keys_only;
        if request.keys_only {
            for candidate in &mut kept {
                candidate.pair.value = Bytes::new();
            }
        }
        bytes = size_of_all(&kept);
        if lacks_values {
            bytes += kept.iter().map(|one| one.value_bytes).sum::<usize>();
        }
        let is_covered = tally.cover(memory_of(kept.len(), bytes));
        tally.earlier_bytes += memory_of(kept.len(), bytes);
        if !is_covered {
            return Ok(RangeResponse::default());
        }
        let left = bytes_left.checked_sub(bytes);
        *bytes_left = left.ok_or(Refusal::RESPONSE_TOO_LARGE)?;

        let mut kvs: Vec<_> = kept.into_iter().map(|one| one.pair).collect();
        if lacks_values {
            self.add_values(&mut kvs, query.revision)?;
        }
        let count = if is_whole {
            seen
        } else {
            self.count(&query.span, query.revision)?
        };
        Ok(RangeResponse {
            header: None,
            kvs,
            more,
            count,
        })
    }

    fn sort(&self, request: &RangeRequest, candidates: &mut [Candidate]) -> Result<(), LayerError> {
        let target = request.sort_target();
        let is_descending = request.sort_order() == SortOrder::Descend;
        // The pairs arrive in the order of their keys, so that sort takes one pass.
        if target != SortTarget::Key {
            self.spend_on_sort(candidates.len())?;
        }
        candidates.sort_by(|a, b| {
            if is_descending {
                order_by(target, &b.pair, &a.pair)
            } else {
                order_by(target, &a.pair, &b.pair)
            }
        });
        Ok(())
    }

    /// Reads the values that the keys of `pairs` had at `revision`.
    fn add_values(&self, pairs: &mut [KeyValue], revision: i64) -> Result<(), LayerError> {
        for group in pairs.chunks_mut(VALUES_READ_TOGETHER) {
            for pair in &*group {
                if let Some(newest) = self.trees.entry(KEYS, &pair.key)? {
                    newest.read_ahead();
                }
            }
            for pair in group {
                let span = Span::key(&pair.key);
                self.visit(&span, revision, Plan::new(true), &mut |found| {
                    pair.value = found.record()?.value;
                    Ok(ControlFlow::Break(()))
                })?;
            }
        }
        Ok(())
    }

    /// Whether all compares hold at `revision`.
    pub fn all_hold(&self, compares: &[Compare], revision: i64) -> Result<bool, LayerError> {
        for compare in compares {
            let mut holds = None;
            let span = Span::new(&compare.key, &compare.range_end);
            let needs_value = compare.target == CompareTarget::Value as i32;
            self.visit(&span, revision, Plan::new(needs_value), &mut |found| {
                let is_satisfied = if needs_value {
                    satisfies(compare, &found.record()?)
                } else {
                    satisfies(compare, found.trailer()?)
                };
                holds = Some(is_satisfied);
                Ok(if is_satisfied {
                    ControlFlow::Continue(())
                } else {
                    ControlFlow::Break(())
                })
            })?;
            // A missing key has zeros, but no value.
            let missing = || !needs_value && satisfies(compare, &Record::default());
            if !holds.unwrap_or_else(missing) {
                return Ok(false);
            }
        }
        Ok(true)
    }
}

/// About the encoded size, in bytes.
fn size(pair: &KeyValue) -> usize {
    pair.key.len() + pair.value.len() + FRAMING_BYTES
}

/// The [`size`] of a pair that is not read yet.
fn size_of_found(found: &Found<'_>, with_value: bool) -> usize {
    let value_bytes = if with_value { found.value_bytes() } else { 0 };
    found.key().len() + value_bytes + FRAMING_BYTES
}

/// Whether a request wants another order than that of the keys.
pub(crate) fn is_sorted(request: &RangeRequest) -> bool {
    request.sort_target() != SortTarget::Key || request.sort_order() == SortOrder::Descend
}

pub(crate) fn order_by(target: SortTarget, a: &KeyValue, b: &KeyValue) -> Ordering {
    match target {
        SortTarget::Key => a.key.cmp(&b.key),
        SortTarget::Version => a.version.cmp(&b.version),
        SortTarget::Create => a.create_revision.cmp(&b.create_revision),
        SortTarget::Mod => a.mod_revision.cmp(&b.mod_revision),
        SortTarget::Value => a.value.cmp(&b.value),
    }
}

pub(crate) fn has_filter(request: &RangeRequest) -> bool {
    request.min_mod_revision != 0
        || request.max_mod_revision != 0
        || request.min_create_revision != 0
        || request.max_create_revision != 0
}

fn passes(request: &RangeRequest, record: &Record) -> bool {
    let within = |revision: i64, least: i64, most: i64| {
        let is_below_most = most == 0 || revision <= most;
        revision >= least && is_below_most
    };
    let modified = record.at.revision;
    let created = record.created;
    within(modified, request.min_mod_revision, request.max_mod_revision)
        && within(
            created,
            request.min_create_revision,
            request.max_create_revision,
        )
}

/// An operand of another kind than the target counts as zero, or as empty.
pub(crate) fn satisfies(compare: &Compare, record: &Record) -> bool {
    let ordering = match (
        CompareTarget::try_from(compare.target),
        &compare.target_union,
    ) {
        (Ok(CompareTarget::Value), Some(TargetUnion::Value(value))) => record.value.cmp(value),
        (Ok(CompareTarget::Value), _) => record.value.len().cmp(&0),
        (Ok(CompareTarget::Version), Some(TargetUnion::Version(version))) => {
            record.version.cmp(version)
        }
        (Ok(CompareTarget::Version), _) => record.version.cmp(&0),
        (Ok(CompareTarget::Create), Some(TargetUnion::CreateRevision(created))) => {
            record.created.cmp(created)
        }
        (Ok(CompareTarget::Create), _) => record.created.cmp(&0),
        (Ok(CompareTarget::Mod), Some(TargetUnion::ModRevision(revision))) => {
            record.at.revision.cmp(revision)
        }
        (Ok(CompareTarget::Mod), _) => record.at.revision.cmp(&0),
        (Ok(CompareTarget::Lease), Some(TargetUnion::Lease(lease))) => record.lease.cmp(lease),
        (Ok(CompareTarget::Lease), _) => record.lease.cmp(&0),
        (Err(_), _) => Ordering::Equal,
    };
    match CompareResult::try_from(compare.result) {
        Ok(CompareResult::Equal) => ordering.is_eq(),
        Ok(CompareResult::NotEqual) => ordering.is_ne(),
        Ok(CompareResult::Greater) => ordering.is_gt(),
        Ok(CompareResult::Less) => ordering.is_lt(),
        Err(_) => true,
    }
}

#[cfg(test)]
mod tests {
    use calamus_engine::Database;

    use super::*;
    use crate::store::Budget;

    #[test]
    fn sorts_and_repeated_counts_use_up_the_budget() {
        let temp = tempfile::tempdir().unwrap();
        let database = Database::open(temp.path()).unwrap();
        let mut record = Vec::new();
        Record::default().encode(&mut record);
        let filled = database.write(|txn| {
            txn.create_tree(KEYS)?;
            for number in 0..2000 {
                txn.put(KEYS, format!("k{number}").as_bytes(), &record)?;
            }
            Ok(())
        });
        filled.unwrap();

        let snapshot = database.read();
        let times_answered = |request: &RangeRequest, budget_bytes| {
            let budget = Budget::new(false, budget_bytes);
            let view = View::new(&snapshot, 1, &[], &budget);
            let is_answered = |_: &u32| view.range(request, 1, &mut (1 << 20)).is_ok();
            (0..100).take_while(is_answered).count()
        };
        let mut request = RangeRequest {
            key: "k".into(),
            range_end: "l".into(),
            ..RangeRequest::default()
        };
        assert_eq!(times_answered(&request, 16 << 20), 8);
        request.set_sort_target(SortTarget::Value);
        assert_eq!(times_answered(&request, 16 << 20), 1);

        // A sort ends as soon as its response is too large, and so within a small budget.
        let budget = Budget::new(false, 1 << 20);
        let view = View::new(&snapshot, 1, &[], &budget);
        let error = view.range(&request, 1, &mut 1000).unwrap_err();
        let refusal = Refusal::within(&error.into());
        assert_eq!(refusal, Some(Refusal::RESPONSE_TOO_LARGE));

        request.count_only = true;
        assert_eq!(times_answered(&request, 64 << 10), 1);
    }

    #[test]
    fn as_in_etcd_an_unknown_target_is_equal_and_an_unknown_result_holds() {
        const UNKNOWN: i32 = 99;
        let record = Record {
            version: 3,
            ..Record::default()
        };
        let holds = |target: i32, result: i32| {
            let compare = Compare {
                target,
                result,
                ..Compare::default()
            };
            satisfies(&compare, &record)
        };
        assert!(holds(UNKNOWN, CompareResult::Equal.into()));
        assert!(!holds(UNKNOWN, CompareResult::NotEqual.into()));
        assert!(holds(CompareTarget::Version.into(), UNKNOWN));
    }
}
