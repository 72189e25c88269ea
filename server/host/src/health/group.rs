//! The voters of one database, and what their nodes have reported.

use std::collections::BTreeSet;

use calamus_proto::DEFAULT_DATABASE;
use calamus_proto::copies::v1::CopyFacts;

use super::Observations;
use crate::catalog::{CopyReport, Entry, Stage, State};

/// One vote in a group. A copy that replaces a lost one has another raft id, and so not its vote.
#[derive(Clone, Copy)]
pub(super) struct Seat<'a> {
    pub node: &'a str,
    pub raft_id: u64,
}

pub(super) struct Group<'a> {
    seen: Observations<'a>,
    pub id: &'a str,
    /// The nodes that have a copy or shall get one, each once.
    pub nodes: Vec<&'a str>,
    pub voters: Vec<Seat<'a>>,
    /// Otherwise `voters` is only a guess.
    pub knows_voters: bool,
    /// The voters that it should have in this cluster.
    pub wanted_voters: usize,
    pub is_dropped: bool,
    /// 0 is no limit.
    pub max_bytes: u64,
}

impl<'a> Group<'a> {
    pub fn of_default(seen: Observations<'a>) -> Group<'a> {
        let mut nodes = Vec::new();
        let mut voters = Vec::new();
        for member in seen.members {
            let node = member.name.as_str();
            if !nodes.contains(&node) {
                nodes.push(node);
            }
            if member.voter {
                let raft_id = member.raft_id;
                voters.push(Seat { node, raft_id });
            }
        }
        Group {
            seen,
            id: DEFAULT_DATABASE,
            nodes,
            knows_voters: !voters.is_empty(),
            wanted_voters: voters.len(),
            voters,
            is_dropped: false,
            max_bytes: 0,
        }
    }

    pub fn of_entry(seen: Observations<'a>, entry: &'a Entry) -> Group<'a> {
        let mut nodes = Vec::new();
        let mut voters = Vec::new();
        for holder in &entry.holders {
            if holder.stage() == Stage::Removed {
                continue;
            }
            let node = holder.node.as_str();
            nodes.push(node);
            if holder.raft_id != 0 {
                let raft_id = holder.raft_id;
                voters.push(Seat { node, raft_id });
            }
        }
        let cluster_voters = seen.members.iter().filter(|member| member.voter).count();
        let mut group = Group {
            seen,
            id: &entry.id,
            nodes,
            voters,
            knows_voters: entry.is_settled,
            wanted_voters: cluster_voters.min(entry.wanted_copies as usize),
            is_dropped: entry.state() != State::Ready,
            max_bytes: entry.quota.unwrap_or_default().max_bytes,
        };
        if !entry.is_settled {
            group.take_voters_of_newest_copy();
        }
        group
    }

    /// While copies join or leave, only the copies themselves know who votes.
    fn take_voters_of_newest_copy(&mut self) {
        let informed = self
            .all_facts()
            .filter(|(_, facts)| !facts.voters.is_empty());
        let Some((_, newest)) = informed.max_by_key(|(_, facts)| (facts.leads, facts.voters_index))
        else {
            return;
        };
        let seats = newest.voters.iter().map(|voter| Seat {
            node: &voter.node,
            raft_id: voter.raft_id,
        });
        self.voters = seats.collect();
        self.knows_voters = true;
    }

    pub fn majority(&self) -> usize {
        self.voters.len() / 2 + 1
    }

    pub fn is_member(&self, node: &str) -> bool {
        self.seen.members.iter().any(|member| member.name == node)
    }

    pub fn answers(&self, node: &str) -> bool {
        self.seen.reports.contains_key(node)
    }

    /// `None` if the node has no zone, or does not answer.
    pub fn zone_of(&self, node: &str) -> Option<&'a str> {
        let of_default = self.seen.reports.get(node)?.get(DEFAULT_DATABASE)?;
        let zone = &of_default.node.as_ref()?.zone;
        (!zone.is_empty()).then_some(zone)
    }

    /// The number of zones in which voters of the cluster answer.
    pub fn zones_of_voters(&self) -> usize {
        let voters = self.seen.members.iter().filter(|member| member.voter);
        let zones: BTreeSet<_> = voters.filter_map(|one| self.zone_of(&one.name)).collect();
        zones.len()
    }

    /// Whether the node answers, but runs a release that reports no facts.
    pub fn is_older(&self, node: &str) -> bool {
        let reports = self.seen.reports.get(node);
        reports.is_some_and(|reports| !reports.contains_key(DEFAULT_DATABASE))
    }

    pub fn report(&self, node: &str) -> Option<&'a CopyReport> {
        self.seen.reports.get(node)?.get(self.id)
    }

    pub fn facts(&self, node: &str) -> Option<&'a CopyFacts> {
        self.report(node)?.facts.as_ref()
    }

    /// The facts of each copy that has any, with its node.
    pub fn all_facts(&self) -> impl Iterator<Item = (&'a str, &'a CopyFacts)> {
        let nodes = self.nodes.iter();
        nodes.filter_map(|node| Some((*node, self.facts(node)?)))
    }

    pub fn leader(&self) -> Option<(&'a str, &'a CopyFacts)> {
        let leaders = self.all_facts().filter(|(_, facts)| facts.leads);
        leaders.max_by_key(|(_, facts)| facts.voters_index)
    }

    /// Whether a copy leads whose node reports no facts.
    pub fn has_older_leader(&self) -> bool {
        let mut reports = self.nodes.iter().filter_map(|node| self.report(node));
        reports.any(|report| report.leads && report.facts.is_none())
    }

    /// The backup targets for which any member that answers has a schedule.
    pub fn scheduled_targets(&self) -> BTreeSet<&'a str> {
        let of_nodes = self.seen.reports.values();
        let of_default =
            of_nodes.filter_map(|reports| reports.get(DEFAULT_DATABASE)?.facts.as_ref());
        let backups = of_default.flat_map(|facts| &facts.backups);
        backups.map(|backup| backup.target.as_str()).collect()
    }

    /// Whether the node has reported its schedules, and has none for `target`.
    pub fn lacks_target(&self, node: &str, target: &str) -> bool {
        let reports = self.seen.reports.get(node);
        let facts = reports.and_then(|reports| reports.get(DEFAULT_DATABASE)?.facts.as_ref());
        facts.is_some_and(|facts| {
            !facts.is_incomplete && facts.backups.iter().all(|one| one.target != target)
        })
    }

    /// The facts with the newest alarms, which are replicated state.
    pub fn newest_state(&self) -> Option<&'a CopyFacts> {
        let all = self.all_facts().map(|(_, facts)| facts);
        let readable = all.filter(|facts| !facts.is_incomplete);
        readable.max_by_key(|facts| (facts.applied_txn, facts.leads))
    }

    /// The size of the pages in use, in the newest copy. One that lags may have missed a deletion.
    pub fn bytes(&self) -> u64 {
        let reports = self.nodes.iter().filter_map(|node| self.report(node));
        let newest = reports.max_by_key(|report| {
            let applied_txn = report.facts.as_ref().map(|facts| facts.applied_txn);
            (applied_txn, report.bytes)
        });
        newest.map_or(0, |report| report.bytes)
    }
}
