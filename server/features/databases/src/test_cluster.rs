//! A catalog and its members in memory, for the tests of the rules and of the planner.

use std::collections::BTreeMap;

use calamus_host::catalog::{Catalog, Change, Entry, EntryRules, Stage, State};
use calamus_proto::v1::{CreateDatabaseRequest, Member};
use calamus_replication::error::TxnError;

use crate::nodes::Nodes;
use crate::{planner, rewinds, rules};

/// Each node's name is one letter, and each text here is a set of nodes.
#[derive(Default)]
pub struct TestCluster {
    pub members: &'static str,
    pub learners: &'static str,
    pub down: &'static str,
    pub draining: &'static str,
    /// The members of each zone.
    pub zones: &'static [&'static str],
    pub entries: BTreeMap<String, Entry>,
    pub now: u64,
}

pub fn names(letters: &str) -> Vec<String> {
    letters.chars().map(String::from).collect()
}

impl TestCluster {
    pub fn of(members: &'static str) -> TestCluster {
        TestCluster {
            members,
            ..TestCluster::default()
        }
    }

    pub fn catalog(&self) -> Catalog {
        self.entries.values().cloned().collect()
    }

    pub fn nodes(&self) -> Nodes {
        let member = |name: String| Member {
            voter: !self.learners.contains(&name),
            name,
            ..Member::default()
        };
        let members: Vec<_> = names(self.members).into_iter().map(member).collect();
        let is_live = |name: &str| !self.down.contains(name);
        let mut nodes = Nodes::new(&self.catalog(), &members, is_live, self.now);
        for (name, candidate) in &mut nodes.0 {
            candidate.is_draining = self.draining.contains(name);
        }
        nodes.with_zones(|name| {
            let zone = self.zones.iter().find(|zone| zone.contains(name))?;
            Some((*zone).to_owned())
        })
    }

    pub fn copies(&self) -> Vec<usize> {
        self.nodes()
            .0
            .values()
            .map(|candidate| candidate.copies)
            .collect()
    }

    /// The wanted holders of a database, in the order of their names.
    pub fn wanted(&self, id: &str) -> String {
        let mut nodes: Vec<_> = self.entries[id].wanted().map(|one| &*one.node).collect();
        nodes.sort_unstable();
        nodes.concat()
    }

    pub fn entry(&mut self, id: &str) -> &mut Entry {
        self.entries.get_mut(id).unwrap()
    }

    /// Stores the result of a rule, and returns its id.
    pub fn put(&mut self, entry: Entry) -> Result<String, TxnError> {
        self.catalog().check_claims(&entry)?;
        let id = entry.id.clone();
        self.entries.insert(id.clone(), entry);
        Ok(id)
    }

    pub fn create(
        &mut self,
        adjust: impl FnOnce(&mut CreateDatabaseRequest),
    ) -> Result<String, TxnError> {
        let mut request = CreateDatabaseRequest::default();
        request.id = format!("{:032x}", self.entries.len());
        request.name = format!("db{}", self.entries.len());
        adjust(&mut request);
        let draft = rules::draft(&request)?;
        self.put(rules::create(
            &self.catalog(),
            &self.nodes(),
            &draft,
            self.now,
        )?)
    }

    /// Creates a ready database, on these nodes if any are given.
    pub fn add(&mut self, nodes: &str) -> String {
        let id = self.create(|request| request.nodes = names(nodes)).unwrap();
        self.settle();
        id
    }

    /// Does what the holders and the groups' leaders do.
    pub fn settle(&mut self) {
        for entry in self.entries.values_mut() {
            if matches!(entry.state(), State::Creating | State::Ready) {
                if entry.rewind.is_none() {
                    entry.set_state(State::Ready);
                }
                entry.is_settled = true;
                entry.holders.retain(|one| one.stage() == Stage::Wanted);
                entry.holders.iter_mut().for_each(|one| one.raft_id = 1);
            }
        }
    }

    /// Runs the planner until it rests, and returns the number of its changes.
    pub fn plan(&mut self) -> usize {
        for changes in 0..1000 {
            let has_ended = |entry: &Entry| {
                entry.state() != State::Dropped || entry.delete_at_micros <= self.now
            };
            let mut change = rewinds::next_change(&self.catalog(), self.now, None);
            if change == Change::Nothing {
                change = planner::next_change(&self.catalog(), &self.nodes(), self.now, has_ended);
            }
            match change {
                Change::Nothing => return changes,
                Change::Put(entry) => self.entries.insert(entry.id.clone(), *entry),
                Change::Remove(id) => self.entries.remove(&id),
                Change::Drain { .. } | Change::StandBy { .. } => {
                    unreachable!("this catalog has no marks")
                }
            };
        }
        panic!("the planner never rests");
    }

    /// As [`Self::plan`], with every move completed.
    pub fn plan_and_settle(&mut self) -> usize {
        let mut all = 0;
        while let changes @ 1.. = self.plan() {
            all += changes;
            assert!(all < 1000, "copies move back and forth");
            self.settle();
        }
        all
    }
}
