//! What a switch of sites or a promotion makes of each entry.
//!
//! A switch only drains the other members, so it consists of ordinary moves. A promotion has
//! orphaned the entries, and each needs an *heir*: the node of the site with the longest log. It is
//! chosen once every node of the site has measured its copy, which no longer changes. A copy that
//! cannot be measured may be the longest, so only the operator may leave its node out.
//!
//! If a site is lost during a switch, `default` may keep its quorum while a database does not. No
//! record of a promotion exists then, so that entry is orphaned here. Its former holders are still
//! members, and stop as soon as they have the catalog. They save what they have committed meanwhile.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use calamus_host::catalog::{
    CopyReport, Entry, EntryRules, Holder, Stage, State, Takeover, has_majority,
};

/// The time after the start of a move in which a closed group with a quorum opens and elects.
const ELECTION_MICROS: u64 = 20_000_000;

/// How far one database is.
#[derive(Debug, PartialEq)]
pub enum Progress {
    Arrived,
    Waiting,
    /// It waits for the copy on one node. The text says why, and what to do if that lasts.
    HeldUp(String),
    WithoutCopy,
    /// It continues once this entry is stored.
    Needs(Box<Entry>),
}

pub struct Gathering<'a> {
    /// The voters that shall hold all databases.
    pub nodes: &'a [String],
    pub accepts_loss: bool,
    /// Whether the version of `default` has orphans.
    pub can_orphan: bool,
    /// For each member that answers, its reports by the database's id.
    pub reports: BTreeMap<String, BTreeMap<String, CopyReport>>,
    pub now_micros: u64,
    /// How many databases each node has inherited in this call.
    pub inherited: BTreeMap<&'a str, usize>,
}

impl Gathering<'_> {
    pub fn progress_of(&mut self, entry: &Entry) -> Progress {
        if matches!(entry.state(), State::Deleting | State::Failed) {
            return Progress::Arrived;
        }
        if let Some(takeover) = &entry.takeover {
            return self.find_heir(entry, takeover);
        }
        if self.accepts_loss && self.is_stranded(entry) {
            if !self.can_orphan {
                return Progress::WithoutCopy;
            }
            let mut orphan = entry.clone();
            orphan.orphan();
            return Progress::Needs(Box::new(orphan));
        }
        if entry.state() == State::Dropped {
            return Progress::Arrived;
        }

        let has_to_leave = |holder: &Holder| {
            let has_left = holder.stage() == Stage::Removed && !self.answers(&holder.node);
            !self.is_in_site(&holder.node) && !has_left
        };
        let copies = self.nodes.len().min(entry.wanted_copies as usize);
        let is_complete = entry.is_settled && entry.wanted().count() >= copies;
        if !is_complete || entry.holders.iter().any(has_to_leave) {
            return Progress::Waiting;
        }
        Progress::Arrived
    }

    fn is_in_site(&self, node: &str) -> bool {
        self.nodes.iter().any(|own| own == node)
    }

    fn answers(&self, node: &str) -> bool {
        self.reports.contains_key(node)
    }

    /// Whether the group may have no quorum without members that do not answer.
    fn is_stranded(&self, entry: &Entry) -> bool {
        let is_there = |node: &str| self.is_in_site(node) || self.answers(node);
        let mut copies = entry
            .holders
            .iter()
            .filter(|holder| holder.stage() != Stage::Removed);
        if copies.all(|holder| is_there(&holder.node)) {
            return false;
        }
        if entry.is_settled {
            return !has_majority(entry, is_there);
        }
        // During a move the catalog does not know the voters, but a leader shows their quorum.
        let mut reports = self
            .reports
            .values()
            .filter_map(|reports| reports.get(&entry.id));
        let has_leader = reports.any(|report| report.leads);
        let is_recent = self.now_micros.abs_diff(entry.moved_micros) < ELECTION_MICROS;
        let may_elect = is_recent && has_majority(entry, is_there);
        !has_leader && !may_elect
    }

    fn report_of(&self, node: &str, entry: &Entry) -> Option<&CopyReport> {
        self.reports.get(node)?.get(&entry.id)
    }

    fn held_up_by(&self, node: &str, entry: &Entry) -> Progress {
        let why = match self.report_of(node, entry) {
            Some(report) if !report.problem.is_empty() => report.problem.as_str(),
            Some(_) => "the node still works on the files, or its disk hangs",
            None => "the leader has no report of it",
        };
        Progress::HeldUp(format!(
            "{} waits for the copy in databases/{} on {node}, which may be the newest: {why}; to \
             continue without the writes that only this copy has, run `calamus standby switch \
             --fewer-voters`, and leave {node} out of --to",
            entry.name, entry.id
        ))
    }

    fn find_heir(&mut self, entry: &Entry, takeover: &Takeover) -> Progress {
        let mut candidates = Vec::new();
        for node in self.nodes {
            let report = self.report_of(node, entry);
            let Some(report) = report.filter(|report| report.is_measured) else {
                return self.held_up_by(node, entry);
            };
            if let Some(status) = &report.status {
                let last = status.last_log.unwrap_or_default();
                let inherited = self.inherited.get(node.as_str()).copied();
                candidates.push((node.as_str(), (last.term, last.index, Reverse(inherited))));
            }
        }
        if candidates.iter().any(|(node, _)| *node == takeover.heir) {
            // The heir of a dropped database acts only after an undrop.
            if entry.state() == State::Ready {
                return self.held_up_by(&takeover.heir, entry);
            }
            return Progress::Arrived;
        }

        let Some((heir, _)) = candidates.into_iter().max_by_key(|(_, rank)| *rank) else {
            return Progress::WithoutCopy;
        };
        *self.inherited.entry(heir).or_default() += 1;
        let mut ordered = entry.clone();
        ordered.takeover = Some(Takeover {
            heir: heir.to_owned(),
            ordered_at_micros: self.now_micros,
        });
        Progress::Needs(Box::new(ordered))
    }
}

#[cfg(test)]
#[path = "gathering_test.rs"]
mod site_tests;

#[cfg(test)]
mod tests {
    use calamus_proto::v1::{Position, ReplicaStatus};

    use super::*;

    fn held_by(nodes: &[&str]) -> Entry {
        let holder = |node: &&str| Holder {
            node: (*node).to_owned(),
            raft_id: 1,
            ..Holder::default()
        };
        Entry {
            state: State::Ready.into(),
            holders: nodes.iter().map(holder).collect(),
            wanted_copies: 3,
            is_settled: true,
            ..Entry::default()
        }
    }

    fn measured(last: Option<(u64, u64)>) -> CopyReport {
        let status = last.map(|(term, index)| {
            let mut status = ReplicaStatus::default();
            status.last_log = Some(Position { term, index });
            status
        });
        CopyReport {
            status,
            is_measured: true,
            ..CopyReport::default()
        }
    }

    /// Only s1 and s2 answer.
    fn progress(entry: &Entry, accepts_loss: bool, reports: [CopyReport; 2]) -> Progress {
        let nodes = ["s1".to_owned(), "s2".to_owned()];
        let by_id = reports.map(|report| BTreeMap::from([(entry.id.clone(), report)]));
        let mut gathering = Gathering {
            nodes: &nodes,
            accepts_loss,
            can_orphan: true,
            reports: nodes.iter().cloned().zip(by_id).collect(),
            now_micros: ELECTION_MICROS,
            inherited: BTreeMap::new(),
        };
        gathering.progress_of(entry)
    }

    fn assert_held_up(progress: &Progress, node: &str) {
        let Progress::HeldUp(text) = progress else {
            panic!("{progress:?}");
        };
        assert!(text.contains(&format!("leave {node} out")), "{text}");
    }

    #[test]
    fn the_heir_has_the_longest_log_of_all_nodes() {
        let mut orphan = held_by(&["n1"]);
        orphan.orphan();
        let early = [measured(Some((1, 9))), CopyReport::default()];
        assert_held_up(&progress(&orphan, true, early), "s2");
        assert_eq!(
            progress(&orphan, true, [None, None].map(measured)),
            Progress::WithoutCopy
        );
        for (logs, heir) in [([(1, 9), (1, 8)], "s1"), ([(1, 9), (2, 3)], "s2")] {
            let reports = logs.map(Some).map(measured);
            let Progress::Needs(ordered) = progress(&orphan, true, reports.clone()) else {
                panic!("no heir for {logs:?}");
            };
            assert_held_up(&progress(&ordered, true, reports), heir);
            assert_eq!(ordered.takeover.unwrap().heir, heir);
        }
    }

    #[test]
    fn only_a_promotion_orphans_a_database_and_only_without_its_quorum() {
        let silent = || [CopyReport::default(), CopyReport::default()];
        let stranded = held_by(&["n1", "n2", "s1"]);
        assert_eq!(progress(&stranded, false, silent()), Progress::Waiting);
        assert!(matches!(
            progress(&stranded, true, silent()),
            Progress::Needs(_)
        ));
        assert_eq!(
            progress(&held_by(&["s1", "s2"]), true, silent()),
            Progress::Arrived
        );

        let mut working = held_by(&["n1", "s1", "s2"]);
        assert_eq!(progress(&working, true, silent()), Progress::Waiting);
        working.is_settled = false;
        assert!(matches!(
            progress(&working, true, silent()),
            Progress::Needs(_)
        ));
        let mut led = silent();
        led[0].leads = true;
        assert_eq!(progress(&working, true, led), Progress::Waiting);
    }
}
