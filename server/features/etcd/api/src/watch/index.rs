//! Finds the watchers of a key, without a look at the others.

use std::collections::{BTreeSet, HashMap};

use bytes::Bytes;
use rb_interval_map::{Interval, IntervalMap};

use crate::span::Span;

/// The members that have the same span.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Group(u64);

/// A place between keys.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Edge {
    Beside { key: Bytes, is_after: bool },
    End,
}

/// The spans of some members, which the caller numbers. A lookup takes time in proportion to the
/// groups that it finds, and to the logarithm of all ranges.
#[derive(Default)]
pub(super) struct SpanIndex {
    keys: HashMap<Bytes, Group>,
    ranges: IntervalMap<Edge, Group>,
    members: BTreeSet<(Group, u64)>,
    last_group: u64,
}

impl SpanIndex {
    /// # Panics
    /// If the span is empty.
    pub fn insert(&mut self, span: &Span, member: u64) {
        let group = match self.group_of(span) {
            Some(group) => group,
            None => self.add_group(span),
        };
        self.members.insert((group, member));
    }

    fn add_group(&mut self, span: &Span) -> Group {
        self.last_group += 1;
        let group = Group(self.last_group);
        if span.is_one_key() {
            self.keys.insert(span.start.clone(), group);
        } else {
            self.ranges.insert(interval_of(span), group);
        }
        group
    }

    /// # Panics
    /// If the member does not have this span.
    pub fn remove(&mut self, span: &Span, member: u64) {
        let group = self.group_of(span).expect("the span has a member");
        let was_member = self.members.remove(&(group, member));
        assert!(was_member, "member {member} has another span");
        if self.members.is_empty() {
            // The maps would keep their largest size.
            *self = SpanIndex::default();
            return;
        }
        if self.members_of(group).next().is_some() {
            return;
        }
        if span.is_one_key() {
            self.keys.remove(&span.start);
        } else {
            self.ranges.remove(&interval_of(span));
        }
    }

    fn group_of(&self, span: &Span) -> Option<Group> {
        if span.is_one_key() {
            self.keys.get(&span.start).copied()
        } else {
            self.ranges.get(&interval_of(span)).copied()
        }
    }

    /// The groups whose spans contain `key`.
    pub fn groups_with(&self, key: &Bytes) -> Vec<Group> {
        let mut groups = Vec::new();
        groups.extend(self.keys.get(key));
        if !self.ranges.is_empty() {
            let point = Interval::new(edge(key, false), edge(key, true));
            let ranges = self.ranges.find_all_overlap(&point);
            groups.extend(ranges.into_iter().map(|(_, group)| group));
        }
        groups
    }

    /// In ascending order.
    pub fn members_of(&self, group: Group) -> impl Iterator<Item = u64> {
        let members = self.members.range((group, 0)..=(group, u64::MAX));
        members.map(|(_, member)| *member)
    }
}

fn edge(key: &Bytes, is_after: bool) -> Edge {
    let key = key.clone();
    Edge::Beside { key, is_after }
}

fn interval_of(span: &Span) -> Interval<Edge> {
    let end = match &span.end {
        Some(end) => edge(end, false),
        None => Edge::End,
    };
    Interval::new(edge(&span.start, false), end)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use rand::rngs::SmallRng;
    use rand::{RngExt, SeedableRng};

    use super::*;

    fn random_key(random: &mut SmallRng) -> Bytes {
        let length = random.random_range(1..4);
        (0..length).map(|_| random.random_range(0..4u8)).collect()
    }

    fn random_span(random: &mut SmallRng) -> Span {
        loop {
            let start = random_key(random);
            let span = if random.random_ratio(1, 4) {
                Span::key(&start)
            } else {
                Span::new(&start, &random_key(random))
            };
            if !span.is_empty() {
                return span;
            }
        }
    }

    #[test]
    fn a_lookup_finds_exactly_the_members_whose_spans_contain_the_key() {
        for seed in 0..8 {
            println!("seed {seed}");
            let mut random = SmallRng::seed_from_u64(seed);
            let mut index = SpanIndex::default();
            let mut spans = BTreeMap::<u64, Span>::new();
            for _ in 0..1500 {
                let member = random.random_range(0..4 << seed);
                if let Some(span) = spans.remove(&member) {
                    index.remove(&span, member);
                } else {
                    let span = random_span(&mut random);
                    index.insert(&span, member);
                    spans.insert(member, span);
                }

                let key = random_key(&mut random);
                let mut found = Vec::new();
                for group in index.groups_with(&key) {
                    let earlier = found.len();
                    found.extend(index.members_of(group));
                    assert!(found.len() > earlier, "an empty group was kept");
                }
                found.sort_unstable();
                let containing = spans.iter().filter(|(_, span)| span.contains(&key));
                let expected: Vec<u64> = containing.map(|(member, _)| *member).collect();
                assert_eq!(found, expected);
            }
        }
    }
}
