//! etcd's `Range` and `Compare` on a view.

use std::cmp::{Ordering, Reverse};
use std::collections::BinaryHeap;
use std::ops::ControlFlow;

use calamus_memory::Meter;
use calamus_proto::etcd::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use calamus_proto::etcd::etcdserverpb::range_request::{SortOrder, SortTarget};
use calamus_proto::etcd::etcdserverpb::{Compare, RangeRequest, RangeResponse};
use calamus_proto::etcd::mvccpb::KeyValue;
use calamus_replication::layer::LayerError;

use super::{Record, Trees, View};
use crate::error::Refusal;
use crate::span::Span;

/// What a pair takes beyond its bytes: its place in a growing list, and its two allocations.
const PAIR_BYTES: usize = 224;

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

    fn add(&mut self, pair: &KeyValue) {
        let bytes = memory_of(1, size(pair));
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
        self.page(request, current, None, bytes_left, tally)
    }

    /// Like [`Self::metered_range`], for a caller that may know how many keys the range has.
    pub fn page(
        &self,
        request: &RangeRequest,
        current: i64,
        known_count: Option<i64>,
        bytes_left: &mut usize,
        tally: &mut Tally,
    ) -> Result<RangeResponse, LayerError> {
        let span = Span::new(&request.key, &request.range_end);
        let revision = if request.revision > 0 {
            request.revision
        } else {
            current
        };
        if request.count_only {
            return Ok(RangeResponse {
                count: self.count(&span, revision)?,
                ..RangeResponse::default()
            });
        }
        let limit = usize::try_from(request.limit)
            .ok()
            .filter(|limit| *limit > 0)
            .unwrap_or(usize::MAX);
        let target = request.sort_target();
        let order = request.sort_order();
        let is_sorted = target != SortTarget::Key || order == SortOrder::Descend;
        // Without an order and a filter, etcd sorts only the keys that the limit has let through,
        // and one more.
        let has_order_or_filter = order != SortOrder::None || has_filter(request);
        let reads_all = is_sorted && has_order_or_filter;
        let sort = |pairs: &mut Vec<KeyValue>| -> Result<(), LayerError> {
            // The pairs arrive in the order of their keys, so that sort takes one pass.
            if target != SortTarget::Key {
                self.spend_on_sort(pairs.len())?;
            }
            pairs.sort_by(|a, b| {
                if order == SortOrder::Descend {
                    order_by(target, b, a)
                } else {
                    order_by(target, a, b)
                }
            });
            Ok(())
        };

        let mut kvs = Vec::new();
        // The most pairs that are kept at once. A sort then halves them.
        let most_kept = limit.saturating_add(1).saturating_mul(2);
        let mut dropped = Dropped::new(if reads_all { most_kept } else { usize::MAX });
        let mut seen = 0;
        let mut passed = 0;
        let mut bytes = 0;
        let mut is_whole = true;
        self.scan(&span, revision, |key, mut record| {
            seen += 1;
            if passes(request, &record) {
                if request.keys_only && target != SortTarget::Value {
                    record.value = bytes::Bytes::new();
                }
                let pair = record.into_pair(key);
                passed += 1;
                bytes += size(&pair);
                kvs.push(pair);
                let is_covered = tally.cover(memory_of(kvs.len(), bytes) + dropped.memory_bytes);
                if !is_covered {
                    for pair in std::mem::take(&mut kvs) {
                        dropped.add(&pair);
                    }
                    bytes = 0;
                }
            }
            let has_enough = passed > limit && !reads_all;
            if has_enough || tally.meter.is_hopeless() {
                is_whole = false;
                return Ok(ControlFlow::Break(()));
            }
            if kvs.len() >= most_kept {
                sort(&mut kvs)?;
                kvs.truncate(limit + 1);
                bytes = kvs.iter().map(size).sum();
            }
            if bytes > *bytes_left {
                Err(Refusal::RESPONSE_TOO_LARGE.into())
            } else {
                Ok(ControlFlow::Continue(()))
            }
        })?;

        if tally.meter.is_short() {
            tally.earlier_bytes += dropped.memory_bytes;
            return Ok(RangeResponse::default());
        }
        if is_sorted {
            sort(&mut kvs)?;
        }
        let more = kvs.len() > limit;
        kvs.truncate(limit);
        if request.keys_only {
            for pair in &mut kvs {
                pair.value = bytes::Bytes::new();
            }
        }
        bytes = kvs.iter().map(size).sum();
        *bytes_left = bytes_left.saturating_sub(bytes);
        tally.earlier_bytes += memory_of(kvs.len(), bytes);
        let count = if is_whole {
            seen
        } else if let Some(count) = known_count {
            count
        } else {
            self.count(&span, revision)?
        };
        Ok(RangeResponse {
            header: None,
            kvs,
            more,
            count,
        })
    }

    /// Whether all compares hold at `revision`.
    pub fn all_hold(&self, compares: &[Compare], revision: i64) -> Result<bool, LayerError> {
        for compare in compares {
            let mut holds = None;
            let span = Span::new(&compare.key, &compare.range_end);
            self.scan(&span, revision, |_, record| {
                let is_satisfied = satisfies(compare, &record);
                holds = Some(is_satisfied);
                Ok(if is_satisfied {
                    ControlFlow::Continue(())
                } else {
                    ControlFlow::Break(())
                })
            })?;
            // A missing key has zeros, but no value.
            let missing = || {
                compare.target != CompareTarget::Value as i32
                    && satisfies(compare, &Record::default())
            };
            if !holds.unwrap_or_else(missing) {
                return Ok(false);
            }
        }
        Ok(true)
    }
}

/// About the encoded size, in bytes.
fn size(pair: &KeyValue) -> usize {
    pair.key.len() + pair.value.len() + 48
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
    use crate::store::{Budget, KEYS};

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
        request.count_only = true;
        assert_eq!(times_answered(&request, 64 << 10), 1);
    }
}
