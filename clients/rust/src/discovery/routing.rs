//! The client's view of the cluster, and the choice of a node for each attempt. This module does no
//! I/O.
//!
//! | a node that | is avoided by |
//! | --- | --- |
//! | failed within [`SUSPECT_FOR`] | all calls, if another node is available |
//! | hung, is seeding, or lags | reads; writes too, if the leader is unknown |
//! | is unreachable | all calls, until a probe succeeds |
//! | belongs to another cluster | all calls, always |
//! | leads with a release of 0.1 | calls for the leader, if an upgraded voter can forward them |

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::time::Duration;

use calamus_proto::era_of;
use calamus_proto::v1::NodeStatus;
use tokio::time::Instant;

use crate::discovery::topology::{KnownNode, Topology};
use crate::model::options::ReadFrom;

/// How long a node is suspect after a failure: about the duration of an election.
pub(crate) const SUSPECT_FOR: Duration = Duration::from_secs(1);
/// A node is no longer avoided if it has not been probed for this long, which means that the
/// probing runtime has ended.
const PROBED_WITHIN: Duration = Duration::from_secs(30);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Purpose {
    Read,
    Write,
}

/// Which calls avoid a node until it recovers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Avoided {
    /// The node was slow to serve a read.
    ByReads,
    /// The node is unreachable.
    ByAll,
}

#[derive(Debug)]
pub(crate) struct Routing {
    /// The addresses that the application gave.
    pub seeds: Vec<String>,
    /// The addresses of seeds that resolve to several nodes. Looked up when no node responds.
    pub resolved: Vec<String>,
    pub topology: Topology,
    /// The name of the database, unless it is `default`.
    pub database: Option<String>,
    /// The stand-by nodes. They get no calls, but are asked for a leader that is missing.
    pub standbys: Vec<String>,
    /// Whether a node, not just the topology file, has confirmed the cluster id.
    pub confirmed: bool,
    /// Whether `topology` has the full member list, rather than just the first node that responded.
    pub members_known: bool,
    pub members_asked_at: Option<Instant>,
    term: u64,
    suspects: HashMap<String, Instant>,
    /// The avoided nodes, each with the time of its last probe.
    avoided: HashMap<String, (Avoided, Instant)>,
    /// Addresses at which another cluster answers, with its id.
    foreign: BTreeMap<String, String>,
    /// The members that run a release of 0.1, and the working voters that run a later one.
    older: BTreeSet<String>,
    upgraded: BTreeSet<String>,
    /// Whether the members are still those of the topology file, which has no releases. Only
    /// probes tell those until the member list arrives.
    is_from_file: bool,
    turn: usize,
    /// The number of completed refresh rounds.
    pub rounds: u64,
    /// The number of calls that have begun.
    pub calls: u64,
    /// When the last round began.
    pub refreshed_at: Instant,
}

impl Routing {
    pub fn new(seeds: Vec<String>, topology: Topology) -> Routing {
        Routing {
            seeds,
            resolved: Vec::new(),
            standbys: Vec::new(),
            confirmed: false,
            members_known: !topology.nodes.is_empty(),
            is_from_file: !topology.nodes.is_empty(),
            members_asked_at: None,
            topology,
            database: None,
            term: 0,
            suspects: HashMap::new(),
            avoided: HashMap::new(),
            foreign: BTreeMap::new(),
            older: BTreeSet::new(),
            upgraded: BTreeSet::new(),
            turn: 0,
            rounds: 0,
            calls: 0,
            refreshed_at: Instant::now(),
        }
    }

    /// All known addresses without duplicates, including those of other clusters.
    pub fn addresses(&self, seeds_first: bool) -> Vec<String> {
        let members = self.topology.nodes.iter().map(|node| node.address.clone());
        let seeds = self.seeds.iter().cloned();
        let mut all: Vec<_> = if seeds_first {
            seeds.chain(members).collect()
        } else {
            members.chain(seeds).collect()
        };
        all.extend_from_slice(&self.resolved);
        let mut distinct = Vec::with_capacity(all.len());
        for address in all {
            if !distinct.contains(&address) {
                distinct.push(address);
            }
        }
        distinct
    }

    /// The addresses that may know the leader.
    pub fn addresses_to_ask(&self) -> Vec<String> {
        let mut all = self.addresses(false);
        if self
            .topology
            .leader
            .as_ref()
            .is_some_and(|leader| self.is_member(leader))
        {
            return all;
        }
        for standby in &self.standbys {
            if !all.contains(standby) {
                all.push(standby.clone());
            }
        }
        all
    }

    /// The era of the latest leader.
    pub fn era(&self) -> u64 {
        era_of(self.term)
    }

    fn is_suspect(&self, address: &str) -> bool {
        self.suspects
            .get(address)
            .is_some_and(|at| at.elapsed() < SUSPECT_FOR)
    }

    fn avoided_by(&self, address: &str) -> Option<Avoided> {
        self.avoided
            .get(address)
            .filter(|(_, asked)| asked.elapsed() < PROBED_WITHIN)
            .map(|(scope, _)| *scope)
    }

    /// The preference for a node: 0 is best, and a node that just failed comes last.
    fn rank(&self, address: &str, failed: Option<&str>) -> u8 {
        match self.avoided_by(address) {
            _ if failed == Some(address) || self.is_suspect(address) => 3,
            Some(Avoided::ByAll) => 2,
            Some(Avoided::ByReads) => 1,
            None => 0,
        }
    }

    /// The leader, if `from` prefers it and its address belongs to this cluster.
    fn preferred_leader(&self, from: ReadFrom) -> Option<&String> {
        if from != ReadFrom::Leader {
            return None;
        }
        let leader = self.topology.leader.as_ref();
        leader.filter(|leader| !self.foreign.contains_key(*leader))
    }

    /// Records the releases of the members. A user without the privilege `status` sees none.
    pub fn learn_releases(&mut self, members: &[NodeStatus]) {
        self.older.clear();
        self.upgraded.clear();
        self.is_from_file = false;
        for member in members {
            self.learn_release(member);
        }
    }

    fn learn_release(&mut self, member: &NodeStatus) {
        let can_forward = member.working == Some(true) && !member.leader.is_empty();
        if member.version.starts_with("0.1.") {
            self.older.insert(member.address.clone());
        } else if !member.version.is_empty() && member.voter && can_forward {
            self.upgraded.insert(member.address.clone());
        }
    }

    /// Whether only older members have answered a client that has begun with a topology file.
    pub fn may_miss_upgraded_member(&self) -> bool {
        self.is_from_file && !self.older.is_empty() && self.upgraded.is_empty()
    }

    /// A write takes a detour rather than wait to learn the leader's release.
    fn may_be_older(&self, leader: &str, purpose: Purpose) -> bool {
        if self.is_from_file && purpose == Purpose::Write {
            return !self.upgraded.contains(leader);
        }
        self.older.contains(leader)
    }

    /// An upgraded member refuses what an older leader would get wrong, and forwards the rest.
    fn upgraded_member(&self, failed: Option<&str>) -> Option<&String> {
        self.upgraded
            .iter()
            .find(|address| self.rank(address, failed) == 0 && !self.foreign.contains_key(*address))
    }

    /// Picks the address for the next attempt. `failed` just failed. Returns `None` if all
    /// addresses belong to other clusters.
    pub fn pick(
        &mut self,
        from: ReadFrom,
        failed: Option<&str>,
        purpose: Purpose,
    ) -> Option<String> {
        let leader = self.preferred_leader(from);
        if leader.is_some_and(|leader| self.may_be_older(leader, purpose))
            && let Some(member) = self.upgraded_member(failed)
        {
            return Some(member.clone());
        }
        if let Some(leader) = leader
            && self.rank(leader, failed) == 0
        {
            return Some(leader.clone());
        }

        let mut all = self.addresses(from == ReadFrom::Endpoints);
        all.retain(|address| !self.foreign.contains_key(address));
        let best = all.iter().map(|address| self.rank(address, failed)).min()?;
        if let Some(leader) = leader {
            // Writes go to the leader even if reads avoid it.
            let enough = if purpose == Purpose::Write {
                best.max(1)
            } else {
                best
            };
            if self.rank(leader, failed) <= enough.min(2) {
                return Some(leader.clone());
            }
        }

        let mut good: Vec<String> = all
            .into_iter()
            .filter(|address| self.rank(address, failed) == best)
            .collect();
        if from == ReadFrom::Endpoints && best < 3 {
            return Some(good.swap_remove(0));
        }
        // Seeds may be aliases of members. Drop them, so that the load stays even.
        let members = self.topology.nodes.len();
        if members > 0 && best < 3 {
            good.truncate(members);
        }
        let chosen = good.swap_remove(self.turn % good.len());
        self.turn = self.turn.wrapping_add(1);
        Some(chosen)
    }

    /// Whether a read can be hedged to another node.
    pub fn has_other_than(&self, address: &str) -> bool {
        let usable = |other: &String| other != address && !self.foreign.contains_key(other);
        self.addresses(false).iter().any(usable)
    }

    /// Picks a member that is not in `asked`, preferring healthy ones. Returns `None` if `asked` is
    /// empty or has all members.
    pub fn pick_except(&self, asked: &[String]) -> Option<String> {
        if asked.is_empty() {
            return None;
        }
        // Only members count, because seeds may be aliases of them.
        let unasked = |node: &&KnownNode| !asked.contains(&node.address);
        let suspect = |node: &&KnownNode| {
            self.is_suspect(&node.address) || self.avoided_by(&node.address).is_some()
        };
        self.topology
            .nodes
            .iter()
            .filter(unasked)
            .min_by_key(suspect)
            .map(|node| node.address.clone())
    }

    /// Marks a node as suspect.
    pub fn failed(&mut self, address: &str) {
        self.suspects.insert(address.to_owned(), Instant::now());
        self.topology.leader.take_if(|leader| leader == address);
    }

    /// Marks a node as avoided. Returns `true` if it was not avoided before.
    pub fn avoid(&mut self, address: &str, scope: Avoided) -> bool {
        let before = self.avoided_by(address);
        let widest = before.map_or(scope, |before| before.max(scope));
        self.avoided
            .insert(address.to_owned(), (widest, Instant::now()));
        before.is_none()
    }

    /// Records a probe of a node. Returns `None` if the node is no longer avoided or no longer
    /// known.
    pub fn start_probe(&mut self, address: &str) -> Option<Avoided> {
        if !self.addresses(false).iter().any(|known| known == address) {
            return None;
        }
        let (scope, asked) = self.avoided.get_mut(address)?;
        *asked = Instant::now();
        Some(*scope)
    }

    pub fn stop_avoiding(&mut self, address: &str) {
        self.avoided.remove(address);
    }

    /// Records that an address belongs to another cluster. `cluster_id` is empty if it is unknown.
    pub fn mark_foreign(&mut self, address: &str, cluster_id: &str) {
        let known = self.foreign.entry(address.to_owned()).or_default();
        if !cluster_id.is_empty() {
            cluster_id.clone_into(known);
        }
        self.topology.leader.take_if(|leader| leader == address);
    }

    /// Whether every known address belongs to another cluster.
    pub fn only_foreign(&self) -> bool {
        !self.foreign.is_empty()
            && self
                .addresses(false)
                .iter()
                .all(|address| self.foreign.contains_key(address))
    }

    /// Describes the addresses that belong to other clusters, if there are any.
    pub fn foreign(&self) -> Option<String> {
        if self.foreign.is_empty() {
            return None;
        }
        let parts = self
            .foreign
            .iter()
            .map(|(address, cluster)| match cluster.as_str() {
                "" => format!("{address} belongs to another cluster"),
                cluster => format!("{address} belongs to cluster {cluster}"),
            });
        Some(parts.collect::<Vec<_>>().join(", "))
    }

    /// What another cluster id means to a client of a named database. After a stand-by has taken
    /// over, a foreign node may merely be late.
    pub fn reused_name(&self) -> Option<String> {
        let name = self.database.as_ref()?;
        if self.era() > 0 {
            return None;
        }
        Some(format!(
            "the name {name:?} belongs to another database now: this client's database was \
             dropped, or another cluster has taken over its addresses"
        ))
    }

    /// The error message for a client whose addresses all belong to other clusters.
    pub fn only_foreign_message(&self) -> String {
        if let Some(why) = self.reused_name() {
            return format!("{why}; nothing was sent; connect again if you mean the new database");
        }
        format!(
            "this client belongs to cluster {}, but {}: nothing was sent there; restart that \
             cluster's nodes, or restart this program if you mean the other cluster",
            self.topology.cluster_id,
            self.foreign().unwrap_or_default()
        )
    }

    /// Records a node's status. Returns whether it named a credible leader.
    ///
    /// # Errors
    /// If the node belongs to another cluster.
    pub fn learn(&mut self, address: &str, status: NodeStatus) -> Result<bool, String> {
        let ours = &self.topology.cluster_id;
        let its = &status.cluster_id;
        if !its.is_empty() && !ours.is_empty() && ours != its {
            let why = format!("it belongs to cluster {its}, not to {ours}");
            self.mark_foreign(address, &status.cluster_id);
            return Err(self.reused_name().unwrap_or(why));
        }
        if era_of(status.term) < self.era() {
            self.mark_foreign(address, "");
            return Err("a stand-by has taken over, and it has not followed yet".to_owned());
        }
        if !its.is_empty() {
            self.foreign.remove(address);
            if self.is_from_file {
                self.learn_release(&status);
            }
            if self.topology.cluster_id.is_empty() {
                // Keep this node until the member list arrives. A client without seeds would
                // otherwise have no address.
                let this = KnownNode {
                    name: status.name,
                    address: address.to_owned(),
                    voter: status.voter,
                };
                self.topology = Topology::new(status.cluster_id, vec![this], None);
                self.members_known = false;
            } else if !self.confirmed && !self.is_member(&status.address) {
                // The file is out of date.
                self.members_known = false;
            }
            self.confirmed = true;
        }
        if self.era() > 0 {
            self.allow_for_rival(address, status.voter, &status.leader_address, status.term);
        }
        Ok(self.learn_leader(address, status.leader_address, status.term))
    }

    /// Two promotions that know nothing of each other begin the same era, and the winner may have
    /// the lower term. So a client that has lost its leader believes a voter of any term of that era.
    fn allow_for_rival(&mut self, address: &str, is_voter: bool, leader: &str, term: u64) {
        if !is_voter {
            // The losing leader becomes a stand-by, and never names a successor.
            self.topology.leader.take_if(|known| known == address);
            return;
        }
        let names_usable_leader = !leader.is_empty() && !self.is_suspect(leader);
        if names_usable_leader && self.topology.leader.is_none() {
            self.term = self.term.min(term);
        }
    }

    /// Whether the member list was asked for within `time`, and nothing shows it to be wrong.
    pub fn has_fresh_members(&self, time: Duration) -> bool {
        let is_recent = self.members_asked_at.is_some_and(|at| at.elapsed() < time);
        let leader = self.topology.leader.as_deref();
        let has_leader = leader.is_none_or(|leader| self.is_member(leader));
        self.members_known && is_recent && has_leader
    }

    fn is_member(&self, address: &str) -> bool {
        self.topology
            .nodes
            .iter()
            .any(|node| node.address == address)
    }

    /// Records the leader that the node at `address` names. Returns whether it is credible.
    fn learn_leader(&mut self, address: &str, leader: String, term: u64) -> bool {
        if leader.is_empty() || term < self.term {
            return false;
        }
        // Do not trust a suspect leader unless it has won a newer term: a partitioned leader
        // answers probes, but never completes a call. If it does still lead, the other nodes
        // forward to it.
        let elected = leader == address && term > self.term;
        if self.is_suspect(&leader) && !elected {
            return false;
        }

        self.term = term;
        self.suspects.remove(&leader);
        self.topology.leader = Some(leader);
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn known() -> Routing {
        let node = |name: &str| KnownNode {
            name: name.into(),
            address: format!("{name}:1"),
            voter: true,
        };
        let nodes = ["a", "b", "c"].map(node).to_vec();
        Routing::new(
            vec!["b:1".into(), "a:1".into()],
            Topology::new("ours".into(), nodes, Some("a:1".into())),
        )
    }

    #[tokio::test]
    async fn an_upgraded_member_takes_the_calls_for_an_older_leader() {
        let pick = |releases: [&str; 3], failed| {
            let mut known = known();
            let status = |(node, release): (&KnownNode, &str)| NodeStatus {
                address: node.address.clone(),
                version: release.into(),
                leader: "a".into(),
                voter: true,
                working: Some(true),
                ..NodeStatus::default()
            };
            let nodes = known.topology.nodes.iter();
            let members: Vec<_> = nodes.zip(releases).map(status).collect();
            known.learn_releases(&members);
            known
                .pick(ReadFrom::Leader, failed, Purpose::Write)
                .unwrap()
        };
        assert_eq!(pick(["0.1.2", "0.1.2", "0.2.0"], None), "c:1");
        assert_eq!(pick(["0.1.2", "0.1.2", "0.2.0"], Some("c:1")), "a:1");
        assert_eq!(pick(["0.1.2", "0.1.2", ""], None), "a:1");
        assert_eq!(pick(["0.2.0", "0.1.2", "0.2.0"], None), "a:1");
    }

    #[tokio::test]
    async fn a_leader_that_reads_avoid_still_receives_writes() {
        let mut known = known();
        let pick = |known: &mut Routing, from, purpose| known.pick(from, None, purpose).unwrap();
        assert!(known.avoid("a:1", Avoided::ByReads) && !known.avoid("a:1", Avoided::ByReads));
        assert_eq!(pick(&mut known, ReadFrom::Leader, Purpose::Write), "a:1");
        assert_ne!(pick(&mut known, ReadFrom::Leader, Purpose::Read), "a:1");
        known.avoid("a:1", Avoided::ByAll);
        assert_ne!(pick(&mut known, ReadFrom::Leader, Purpose::Write), "a:1");
        known.stop_avoiding("a:1");
        assert_eq!(pick(&mut known, ReadFrom::Leader, Purpose::Read), "a:1");
        // Endpoints are tried in order, then the other members. An avoided node is better than
        // none.
        for (address, next) in [("b:1", "a:1"), ("a:1", "c:1"), ("c:1", "b:1")] {
            known.avoid(address, Avoided::ByReads);
            assert_eq!(pick(&mut known, ReadFrom::Endpoints, Purpose::Read), next);
        }
    }

    /// The status of a voter in the first era after a promotion.
    fn promoted(leader: &str, term: u64) -> NodeStatus {
        NodeStatus {
            cluster_id: "ours".into(),
            voter: true,
            leader_address: leader.into(),
            term: calamus_proto::TERMS_PER_ERA + term,
            ..NodeStatus::default()
        }
    }

    #[tokio::test]
    async fn a_rival_promotion_with_a_lower_term_replaces_a_lost_leader() {
        for is_down in [true, false] {
            let mut known = known();
            assert_eq!(known.learn("a:1", promoted("a:1", 9)), Ok(true));
            assert_eq!(known.learn("d:1", promoted("d:1", 1)), Ok(false));

            if is_down {
                known.failed("a:1");
            } else {
                let standby = NodeStatus {
                    voter: false,
                    ..promoted("", 9)
                };
                assert_eq!(known.learn("a:1", standby), Ok(false));
            }
            assert_eq!(known.learn("d:1", promoted("d:1", 1)), Ok(true));
            assert_eq!(known.learn("d:1", promoted("e:1", 2)), Ok(true));
            let picked = known.pick(ReadFrom::Leader, None, Purpose::Write);
            assert_eq!(picked.as_deref(), Some("e:1"));
        }
    }

    #[tokio::test]
    async fn a_foreign_address_is_not_picked_until_it_rejoins_the_cluster() {
        let mut known = known();
        let status = |cluster: &str| NodeStatus {
            cluster_id: cluster.into(),
            ..NodeStatus::default()
        };
        for address in ["a:1", "b:1", "c:1"] {
            assert!(!known.only_foreign());
            assert!(
                known
                    .learn(address, status("theirs"))
                    .unwrap_err()
                    .contains("theirs")
            );
        }
        assert!(known.only_foreign());
        for from in [ReadFrom::Leader, ReadFrom::Endpoints, ReadFrom::Spread] {
            assert_eq!(known.pick(from, None, Purpose::Write), None);
        }
        assert!(
            known
                .foreign()
                .unwrap()
                .contains("b:1 belongs to cluster theirs")
        );
        known.learn("c:1", status("ours")).unwrap();
        assert_eq!(
            known
                .pick(ReadFrom::Leader, Some("c:1"), Purpose::Write)
                .as_deref(),
            Some("c:1")
        );
    }
}
