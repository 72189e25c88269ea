//! The members of the cluster as candidates for copies.

use std::collections::BTreeMap;

use calamus_host::catalog::{Catalog, Entry, EntryRules, Holder, State};
use calamus_proto::v1::{Aim, Member};

/// What decides whether a member gets a copy.
#[derive(Debug, Default)]
pub struct Candidate {
    pub is_voter: bool,
    pub is_observer: bool,
    pub is_live: bool,
    pub is_draining: bool,
    /// A node without a zone shares it with no other.
    pub zone: Option<String>,
    /// The copies of live databases that shall stay here.
    pub copies: usize,
    /// Those of them that are the first of their database, and so usually lead.
    pub first_copies: usize,
}

/// The members by their names.
#[derive(Debug)]
pub struct Nodes(pub BTreeMap<String, Candidate>);

impl Nodes {
    /// `now` is in microseconds since 1970.
    pub fn new(
        catalog: &Catalog,
        members: &[Member],
        is_live: impl Fn(&str) -> bool,
        now: u64,
    ) -> Nodes {
        let mut candidates = BTreeMap::<String, Candidate>::new();
        for member in members {
            // A node that replaces its former self is listed twice.
            let candidate = candidates.entry(member.name.clone()).or_default();
            candidate.is_voter |= member.voter;
            candidate.is_observer = member.aim() == Aim::Observer;
            candidate.is_live = is_live(&member.name);
            candidate.is_draining = catalog.is_draining(&member.name, now);
        }
        for entry in catalog.entries() {
            if !matches!(entry.state(), State::Creating | State::Ready) {
                continue;
            }
            for (rank, holder) in entry.wanted().enumerate() {
                if let Some(candidate) = candidates.get_mut(&holder.node) {
                    candidate.copies += 1;
                    candidate.first_copies += usize::from(rank == 0);
                }
            }
        }
        Nodes(candidates)
    }

    /// Gives each member the zone that `zone_of` returns for its name.
    pub fn with_zones(mut self, zone_of: impl Fn(&str) -> Option<String>) -> Nodes {
        for (name, candidate) in &mut self.0 {
            candidate.zone = zone_of(name);
        }
        self
    }

    pub fn get(&self, name: &str) -> Option<&Candidate> {
        self.0.get(name)
    }

    pub fn is_member(&self, name: &str) -> bool {
        self.0.contains_key(name)
    }

    pub fn is_live(&self, name: &str) -> bool {
        self.get(name).is_some_and(|candidate| candidate.is_live)
    }

    /// Whether a node may keep its copies, even if it is down.
    pub fn stays(&self, name: &str) -> bool {
        self.get(name)
            .is_some_and(|candidate| !candidate.is_draining)
    }

    pub fn copies_on(&self, name: &str) -> usize {
        self.get(name).map_or(0, |candidate| candidate.copies)
    }

    /// The number of voters that stay.
    pub fn count_voters(&self) -> usize {
        let stays = |candidate: &&Candidate| candidate.is_voter && !candidate.is_draining;
        self.0.values().filter(stays).count()
    }

    /// The number of the database's copies that would share a zone with one on `node`. The copy on
    /// `leaving` does not count.
    pub fn zone_mates(&self, entry: &Entry, node: &str, leaving: Option<&str>) -> usize {
        let zone_of = |name: &str| self.get(name)?.zone.as_deref();
        let Some(zone) = zone_of(node) else {
            return 0;
        };
        let others = entry.wanted().filter(|one| Some(&*one.node) != leaving);
        others
            .filter(|holder| zone_of(&holder.node) == Some(zone))
            .count()
    }

    /// The voter that should get a further copy of a database.
    pub fn free_voter(&self, entry: &Entry) -> Option<&str> {
        self.best(entry, None, |candidate| candidate.is_voter)
    }

    /// The voter that should take the copy on `leaving`.
    pub fn voter_instead_of(&self, entry: &Entry, leaving: &str) -> Option<&str> {
        self.best(entry, Some(leaving), |candidate| candidate.is_voter)
    }

    /// As [`Self::voter_instead_of`], or else a learner: the successor of a node gets its vote only
    /// after that node's databases have moved.
    pub fn free_successor(&self, entry: &Entry, leaving: &str) -> Option<&str> {
        self.voter_instead_of(entry, leaving)
            .or_else(|| self.best(entry, Some(leaving), |candidate| !candidate.is_observer))
    }

    /// The emptiest free node in the zones with the fewest copies of the database.
    fn best(
        &self,
        entry: &Entry,
        leaving: Option<&str>,
        fits: impl Fn(&Candidate) -> bool,
    ) -> Option<&str> {
        let free = self.0.iter().filter(|(name, candidate)| {
            candidate.is_live
                && !candidate.is_draining
                && fits(candidate)
                && entry.holder(name).is_none()
        });
        let (name, _) = free.min_by_key(|(name, candidate)| {
            let mates = self.zone_mates(entry, name, leaving);
            (mates, candidate.copies, candidate.first_copies)
        })?;
        Some(name)
    }
}

/// A holder whose node has no directory yet.
pub fn new_holder(node: &str) -> Holder {
    Holder {
        node: node.to_owned(),
        ..Holder::default()
    }
}
