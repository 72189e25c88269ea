//! What is known of the cluster, and whom to ask by it. No sockets here.
//!
//! | a node | who passes over it |
//! | --- | --- |
//! | failed within [`SUSPECT_FOR`] | all calls, where another node is left |
//! | was left by reads: it stood still, is being filled, or has fallen behind | reads; and changes, where the leader is not known |
//! | could not be connected to | all calls, until it answers a question again |
//! | is of another cluster | all calls, always |

use std::collections::{BTreeMap, HashMap};
use std::time::Duration;

use calamus_proto::v1::NodeStatus;
use tokio::time::Instant;

use crate::client::ReadFrom;
use crate::topology::{KnownNode, Topology};

/// How long a node that failed is passed over: about an election.
pub(crate) const SUSPECT_FOR: Duration = Duration::from_secs(1);
/// A node that was left and is not asked any more counts as one that was not: the runtime that asked it has ended.
const ASKED_WITHIN: Duration = Duration::from_secs(30);

/// What a call is for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Purpose {
    Read,
    Change,
}

/// Which calls have left a node, until it has answered again.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Left {
    /// It did not answer a read soon.
    ByReads,
    /// No connection to it came about.
    ByAll,
}

#[derive(Debug)]
pub(crate) struct Known {
    /// The addresses that the caller named.
    seeds: Vec<String>,
    /// The addresses behind names among them that stand for several nodes; looked up when no one answered.
    behind_names: Vec<String>,
    pub topology: Topology,
    /// Whether a node (and not only the file) has named the cluster.
    pub confirmed: bool,
    /// Whether the nodes are those that a node (or the file, of this cluster) listed, not only one that answered.
    pub members_known: bool,
    term: u64,
    suspects: HashMap<String, Instant>,
    /// Who has left a node, and when it was last asked whether it answers again.
    left: HashMap<String, (Left, Instant)>,
    /// Addresses at which another cluster answers, with its id.
    strangers: BTreeMap<String, String>,
    turn: usize,
    /// Rounds of questions that have ended.
    pub rounds: u64,
    /// When the last one began.
    pub asked: Instant,
}

impl Known {
    pub fn new(seeds: Vec<String>, topology: Topology) -> Known {
        Known {
            seeds,
            behind_names: Vec::new(),
            confirmed: false,
            members_known: !topology.nodes.is_empty(),
            topology,
            term: 0,
            suspects: HashMap::new(),
            left: HashMap::new(),
            strangers: BTreeMap::new(),
            turn: 0,
            rounds: 0,
            asked: Instant::now(),
        }
    }

    /// All addresses worth a question, also those of strangers: the members first, then those the caller named.
    pub fn addresses(&self, seeds_first: bool) -> Vec<String> {
        let members = self.topology.nodes.iter().map(|node| node.address.clone());
        let seeds = self.seeds.iter().cloned();
        let mut all: Vec<_> = if seeds_first { seeds.chain(members).collect() } else { members.chain(seeds).collect() };
        all.extend_from_slice(&self.behind_names);
        let mut distinct = Vec::with_capacity(all.len());
        for address in all {
            if !distinct.contains(&address) {
                distinct.push(address);
            }
        }
        distinct
    }

    /// The addresses that the caller named.
    pub fn seeds(&self) -> &[String] {
        &self.seeds
    }

    /// Takes the addresses behind names of the caller.
    pub fn take_behind_names(&mut self, addresses: Vec<String>) {
        self.behind_names = addresses;
    }

    fn is_suspect(&self, address: &str) -> bool {
        self.suspects.get(address).is_some_and(|at| at.elapsed() < SUSPECT_FOR)
    }

    fn has_left(&self, address: &str) -> Option<Left> {
        self.left.get(address).filter(|(_, asked)| asked.elapsed() < ASKED_WITHIN).map(|(left, _)| *left)
    }

    /// How gladly a node is asked: 0 is best, and one that just failed comes last.
    fn rank(&self, address: &str, failed: Option<&str>) -> u8 {
        match self.has_left(address) {
            _ if failed == Some(address) || self.is_suspect(address) => 3,
            Some(Left::ByAll) => 2,
            Some(Left::ByReads) => 1,
            None => 0,
        }
    }

    /// The address to ask next; `failed` is the one that just failed. `None` if only strangers are known.
    pub fn pick(&mut self, from: ReadFrom, failed: Option<&str>, purpose: Purpose) -> Option<String> {
        let mut all = self.addresses(from == ReadFrom::Endpoints);
        all.retain(|address| !self.strangers.contains_key(address));
        let best = all.iter().map(|address| self.rank(address, failed)).min()?;
        if from == ReadFrom::Leader
            && let Some(leader) = self.topology.leader.clone()
            && !self.strangers.contains_key(&leader)
        {
            // Changes need the leader, also where reads have left it.
            let enough = if purpose == Purpose::Change { best.max(1) } else { best };
            if self.rank(&leader, failed) <= enough.min(2) {
                return Some(leader);
            }
        }
        let mut good: Vec<String> = all.into_iter().filter(|address| self.rank(address, failed) == best).collect();
        if from == ReadFrom::Endpoints && best < 3 {
            return Some(good.swap_remove(0));
        }
        // Other names of the same nodes must not make some of them answer more than others.
        let members = self.topology.nodes.len();
        if members > 0 && best < 3 {
            good.truncate(members);
        }
        let chosen = good.swap_remove(self.turn % good.len());
        self.turn = self.turn.wrapping_add(1);
        Some(chosen)
    }

    /// Whether a read that this node does not answer has another one to go to.
    pub fn has_other_than(&self, address: &str) -> bool {
        let usable = |other: &String| other != address && !self.strangers.contains_key(other);
        self.addresses(false).iter().any(usable)
    }

    /// A member to ask that is none of `asked`, one that did not fail lately if there is one. `None` also as long as no answer
    /// has excluded anyone.
    pub fn pick_but_not(&self, asked: &[String]) -> Option<String> {
        if asked.is_empty() {
            return None;
        }
        // Other names of the same nodes would be asked twice, so the members alone count.
        let left = |node: &&KnownNode| !asked.contains(&node.address);
        let suspect = |node: &&KnownNode| self.is_suspect(&node.address) || self.has_left(&node.address).is_some();
        self.topology.nodes.iter().filter(left).min_by_key(suspect).map(|node| node.address.clone())
    }

    /// Takes note that a node failed.
    pub fn failed(&mut self, address: &str) {
        self.suspects.insert(address.to_owned(), Instant::now());
        if self.topology.leader.as_deref() == Some(address) {
            self.topology.leader = None;
        }
    }

    /// Calls leave a node. Whether they had not before.
    pub fn leave(&mut self, address: &str, left: Left) -> bool {
        let before = self.has_left(address);
        self.left.insert(address.to_owned(), (before.map_or(left, |before| before.max(left)), Instant::now()));
        before.is_none()
    }

    /// Who has left a node that is asked now whether it answers; `None` also if it no longer belongs to the cluster.
    pub fn ask_again(&mut self, address: &str) -> Option<Left> {
        if !self.addresses(false).iter().any(|known| known == address) {
            return None;
        }
        let (left, asked) = self.left.get_mut(address)?;
        *asked = Instant::now();
        Some(*left)
    }

    /// Calls return to a node.
    pub fn return_to(&mut self, address: &str) {
        self.left.remove(address);
    }

    /// Takes note that another cluster answers at an address; `cluster_id` is empty if it did not say which.
    pub fn is_stranger(&mut self, address: &str, cluster_id: &str) {
        let known = self.strangers.entry(address.to_owned()).or_default();
        if !cluster_id.is_empty() {
            cluster_id.clone_into(known);
        }
        if self.topology.leader.as_deref() == Some(address) {
            self.topology.leader = None;
        }
    }

    /// Whether no address is left that could be of this cluster.
    pub fn only_strangers(&self) -> bool {
        !self.strangers.is_empty() && self.addresses(false).iter().all(|address| self.strangers.contains_key(address))
    }

    /// Which other clusters answer where; `None` if none does.
    pub fn strangers(&self) -> Option<String> {
        let told = self.strangers.iter().map(|(address, cluster)| match cluster.as_str() {
            "" => format!("{address} belongs to another cluster"),
            cluster => format!("{address} belongs to cluster {cluster}"),
        });
        (!self.strangers.is_empty()).then(|| told.collect::<Vec<_>>().join(", "))
    }

    /// Takes what a node said of itself; whether it named a leader that is to be believed.
    ///
    /// # Errors
    /// If it is of another cluster: why it is left aside.
    pub fn learn(&mut self, address: &str, status: NodeStatus) -> Result<bool, String> {
        let (ours, its) = (&self.topology.cluster_id, &status.cluster_id);
        if !its.is_empty() && !ours.is_empty() && ours != its {
            let why = format!("it belongs to cluster {its}, and not to {ours}");
            self.is_stranger(address, &status.cluster_id);
            return Err(why);
        }
        if !its.is_empty() {
            self.strangers.remove(address);
            if ours.is_empty() {
                // This node stands in for all until they are listed: with none, and no address from the caller, there would
                // be no one left to ask.
                let this = KnownNode { name: status.name, address: address.to_owned(), voter: status.voter };
                self.topology = Topology::new(status.cluster_id, vec![this], None);
                self.members_known = false;
            } else if !self.confirmed && self.topology.nodes.iter().all(|node| node.address != status.address) {
                // The file is out of date.
                self.members_known = false;
            }
            self.confirmed = true;
        }
        let leader = status.leader_address;
        // Who did not answer a call is not believed to lead on, not if it says so itself: one that is cut off from the others
        // answers questions, and calls never. If it leads, the others forward to it.
        let elected = leader == address && status.term > self.term;
        let believed = !leader.is_empty() && status.term >= self.term && (!self.is_suspect(&leader) || elected);
        if believed {
            self.term = status.term;
            self.suspects.remove(&leader);
            self.topology.leader = Some(leader);
        }
        Ok(believed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn known() -> Known {
        let node = |name: &str| KnownNode { name: name.into(), address: format!("{name}:1"), voter: true };
        let nodes = ["a", "b", "c"].map(node).to_vec();
        Known::new(vec!["b:1".into(), "a:1".into()], Topology::new("ours".into(), nodes, Some("a:1".into())))
    }

    #[tokio::test]
    async fn a_node_that_reads_have_left_still_takes_changes_if_it_leads() {
        let mut known = known();
        let pick = |known: &mut Known, from, purpose| known.pick(from, None, purpose).unwrap();
        assert!(known.leave("a:1", Left::ByReads) && !known.leave("a:1", Left::ByReads));
        assert_eq!(pick(&mut known, ReadFrom::Leader, Purpose::Change), "a:1");
        assert_ne!(pick(&mut known, ReadFrom::Leader, Purpose::Read), "a:1");
        known.leave("a:1", Left::ByAll);
        assert_ne!(pick(&mut known, ReadFrom::Leader, Purpose::Change), "a:1");
        known.return_to("a:1");
        assert_eq!(pick(&mut known, ReadFrom::Leader, Purpose::Read), "a:1");
        // Endpoints are asked in their order, the others behind them; one that was left is better than none.
        for (left, next) in [("b:1", "a:1"), ("a:1", "c:1"), ("c:1", "b:1")] {
            known.leave(left, Left::ByReads);
            assert_eq!(pick(&mut known, ReadFrom::Endpoints, Purpose::Read), next);
        }
    }

    #[tokio::test]
    async fn a_stranger_is_never_picked_and_may_come_home() {
        let mut known = known();
        let status = |cluster: &str| NodeStatus { cluster_id: cluster.into(), ..NodeStatus::default() };
        for address in ["a:1", "b:1", "c:1"] {
            assert!(!known.only_strangers());
            assert!(known.learn(address, status("theirs")).unwrap_err().contains("theirs"));
        }
        assert!(known.only_strangers());
        for from in [ReadFrom::Leader, ReadFrom::Endpoints, ReadFrom::Spread] {
            assert_eq!(known.pick(from, None, Purpose::Change), None);
        }
        assert!(known.strangers().unwrap().contains("b:1 belongs to cluster theirs"));
        known.learn("c:1", status("ours")).unwrap();
        assert_eq!(known.pick(ReadFrom::Leader, Some("c:1"), Purpose::Change).as_deref(), Some("c:1"));
    }
}
