//! The only ways in which a server may differ from the model, which follows etcd 3.7.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::{self, Display};

use anyhow::bail;

use crate::api::{Answer, KeyValue, RangeResponse, Request};
use crate::model::{Expected, Sorted, order};
use crate::show::{brief, difference};

#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Allowance {
    Ties,
    SeveralErrors,
    NoLease,
}

/// Each allowance, and its reason.
const ALL: [(Allowance, &str); 3] = [
    (
        Allowance::Ties,
        "keys that are equal in the sort target come in any order: etcd's sort is not stable",
    ),
    (
        Allowance::SeveralErrors,
        "a request with several faults may name any: etcd's versions differ in that",
    ),
    (
        Allowance::NoLease,
        "a range of keys without values may omit the leases: etcd does that since 3.7",
    ),
];

/// How often one server has used each allowance.
#[derive(Debug, Default)]
pub struct Allowances {
    used: [u64; ALL.len()],
}

impl Allowances {
    fn count(&mut self, allowance: Allowance) {
        self.used[allowance as usize] += 1;
    }

    /// Whether the server has needed this allowance.
    pub fn has_used(&self, allowance: Allowance) -> bool {
        self.used[allowance as usize] > 0
    }

    /// Compares an answer with the model's, field by field.
    pub fn check(
        &mut self,
        request: &Request,
        expected: &Expected,
        mut got: Answer,
    ) -> anyhow::Result<()> {
        if got == expected.answer {
            return Ok(());
        }
        if matches!(&got, Answer::Refused(refusal) if expected.refusals.contains(refusal)) {
            self.count(Allowance::SeveralErrors);
            return Ok(());
        }
        let mut wanted = expected.answer.clone();
        for ((got, wanted), sorted) in got
            .ranges_mut()
            .into_iter()
            .zip(wanted.ranges_mut())
            .zip(&expected.ranges)
        {
            if restore_leases(got, sorted) {
                self.count(Allowance::NoLease);
            }
            if got.kvs != wanted.kvs && differs_in_ties(got, wanted, sorted) {
                self.count(Allowance::Ties);
                got.kvs.clone_from(&wanted.kvs);
            }
        }
        if got != wanted {
            bail!(
                "a wrong answer\nrequest:  {}\n{}",
                brief(request),
                difference(&wanted, &got)
            );
        }
        Ok(())
    }
}

/// Fills in the leases that an answer without values has omitted. Returns whether there were any.
fn restore_leases(got: &mut RangeResponse, sorted: &Sorted) -> bool {
    if !sorted.request.keys_only {
        return false;
    }
    let leased = sorted.matches.iter().filter(|found| found.lease != 0);
    let leases: BTreeMap<_, _> = leased.map(|found| (&found.key, found.lease)).collect();
    let mut has_restored = false;
    for pair in got.kvs.iter_mut().filter(|pair| pair.lease == 0) {
        if let Some(lease) = leases.get(&pair.key) {
            pair.lease = *lease;
            has_restored = true;
        }
    }
    has_restored
}

/// Whether each place holds a distinct match that sorts like the model's.
fn differs_in_ties(got: &RangeResponse, wanted: &RangeResponse, sorted: &Sorted) -> bool {
    let mut seen = BTreeSet::new();
    let fits = |(got, place): (&KeyValue, &KeyValue)| {
        let found = sorted.matches.iter().find(|found| found.key == got.key);
        let tied = |found: &KeyValue| {
            order(&sorted.request, found, place).is_eq() && sorted.shown(found) == *got
        };
        found.is_some_and(tied) && seen.insert(got.key.clone())
    };
    got.kvs.len() == wanted.kvs.len() && got.kvs.iter().zip(&sorted.matches).all(fits)
}

impl Display for Allowances {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        for ((allowance, reason), used) in ALL.iter().zip(self.used) {
            writeln!(out, "{used:>10}  allowance {allowance:?}: {reason}")?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::range_request::{SortOrder, SortTarget};
    use crate::api::{LeaseGrantRequest, PutRequest, RangeRequest, Refusal, Span, get, put};
    use crate::model::Store;

    /// Whether the changed answer passes, in a store where `a` and `b` have version 1 and `c` has
    /// version 2.
    fn passes(request: &Request, change: impl FnOnce(&mut Answer)) -> bool {
        let mut store = Store::default();
        for key in ["k/a", "k/b", "k/c", "k/c"] {
            store.apply(&Request::Put(put(key, "v")));
        }
        let expected = store.apply(request);
        let mut got = expected.answer.clone();
        change(&mut got);
        Allowances::default().check(request, &expected, got).is_ok()
    }

    #[test]
    fn the_table_is_in_the_order_of_the_names() {
        assert!(
            ALL.iter()
                .enumerate()
                .all(|(place, (allowance, ..))| *allowance as usize == place)
        );
    }

    #[test]
    fn only_tied_keys_may_change_places() {
        let sort_target = SortTarget::Version.into();
        let sort_order = SortOrder::Ascend.into();
        let request = Request::Range(RangeRequest {
            sort_target,
            sort_order,
            ..Span::prefix(b"k/").range()
        });
        let with = |change: fn(&mut RangeResponse)| {
            passes(&request, |got| change(got.ranges_mut().remove(0)))
        };
        assert!(with(|_| {}));
        assert!(with(|range| range.kvs.swap(0, 1)));
        assert!(!with(|range| range.kvs.swap(1, 2)));
        assert!(!with(|range| range.kvs[1] = range.kvs[0].clone()));
        assert!(!with(|range| range.kvs.truncate(2)));
        assert!(!with(|range| range.kvs[0].lease = 1));
        assert!(!with(|range| range.count = 2));
        assert!(!with(|range| range.more = true));
        assert!(!with(|range| range.header = crate::api::header(4)));
    }

    #[test]
    fn only_a_range_without_values_may_omit_a_lease() {
        let mut store = Store::default();
        store.apply(&Request::Grant(LeaseGrantRequest { id: 9, ttl: 60 }));
        store.apply(&Request::Put(PutRequest {
            lease: 9,
            ..put("k", "v")
        }));
        let mut passes_with = |keys_only, lease| {
            let request = Request::Range(RangeRequest {
                keys_only,
                ..get("k")
            });
            let expected = store.apply(&request);
            let mut got = expected.answer.clone();
            got.ranges_mut()[0].kvs[0].lease = lease;
            let verdict = Allowances::default().check(&request, &expected, got);
            verdict.is_ok()
        };
        assert!(passes_with(true, 0));
        assert!(!passes_with(true, 8));
        assert!(!passes_with(false, 0));
    }

    #[test]
    fn an_error_must_be_one_that_applies() {
        let request = Request::Put(PutRequest {
            lease: 9,
            ignore_value: true,
            ..put("missing", "")
        });
        let with = |refusal| passes(&request, |got| *got = Answer::Refused(refusal));
        assert!(with(Refusal::no_lease()) && with(Refusal::invalid("key not found")));
        assert!(!with(Refusal::compacted()));
        assert!(!with(Refusal {
            code: tonic::Code::Unknown,
            ..Refusal::no_lease()
        }));
    }
}
