//! Members that find each other again when the membership does not say where they are.
//!
//! The membership has an address for each member, and a leader changes it when a node was moved. Where all nodes have new
//! addresses there is no leader: nobody reaches a quorum, so nobody is elected who could write down where the others are.
//! So a node that hears of no leader asks at every address it can think of who is there:
//!
//! ```text
//! where the membership says that a member is (its own old address too: two nodes may have changed places)
//! where its operator says that one is (`calamus serve --join`)
//! what others answer to the same question, or say when they ask it
//! ```
//!
//! What it finds stands beside the membership until that says something new ([`Places`]). Votes and appends go there, one
//! of them is elected, and then each node tells the leader its address, as one does that was moved alone.
//!
//! Why no message gets to the wrong node:
//! - A place is only a way. Every message names its cluster and its addressee, and any other node refuses it before the
//!   consensus hears of it (`convert::check_envelope`). A wrong place costs a try, and never a vote or an entry.
//! - An address is taken for a member's only if that member names it as its own, and answers there: so what others say is a
//!   hint where to ask, however old it is, and needs no order. A name that leads to several nodes is good to ask at, and no
//!   member's place.
//! - Who answers where the membership says stays there, whatever another process says that has the same raft id: a
//!   directory that was copied gets nothing that is for its original.
//! - Who was found is looked for again until the membership knows it: it may move once more.
//!
//! Nodes of another cluster, and those of before this question, refuse it: they are not found, and nothing else happens.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use calamus_engine::ids::RaftId;
use calamus_proto::raft::v1 as wire;
use futures::future::join_all;
use parking_lot::Mutex;
use tonic::Status;

use super::failover::Lost;
use super::membership::is_address;
use crate::raft::addresses::places_behind;
use crate::raft::core::Core;
use crate::raft::peers::{Peers, client_at};
use crate::types::convert;

/// How long a node has to say who it is.
const LIMIT: Duration = Duration::from_millis(700);
/// Between two rounds of questions: this much at first, doubled up to the most.
const PAUSE: Duration = Duration::from_millis(200);
const PAUSE_MOST: Duration = Duration::from_secs(2);
/// In which round it is said that too few were found, and after how many more again.
const COMPLAIN_FIRST: u32 = 5;
const COMPLAIN_EVERY: u32 = 30;
/// So many addresses that others named are kept. A cluster has fewer members.
const HEARD_MOST: usize = 64;

/// Where members are that are not where the membership says, and where it may be worth to ask.
#[derive(Default)]
pub(crate) struct Places {
    /// Where they answered, by their own word.
    found: Mutex<BTreeMap<RaftId, String>>,
    /// What the operator named.
    told: Vec<String>,
    /// What other nodes named.
    heard: Mutex<BTreeSet<String>>,
}

impl Places {
    /// Knows only what the operator says.
    pub(crate) fn new(told: Vec<String>) -> Self {
        Self { told, ..Self::default() }
    }

    /// Where a member was found, if the membership does not say so.
    pub(crate) fn of(&self, id: RaftId) -> Option<String> {
        self.found.lock().get(&id).cloned()
    }

    /// The membership says something new of a member.
    pub(crate) fn outdated(&self, id: RaftId) {
        self.found.lock().remove(&id);
    }

    fn hear(&self, addresses: Vec<String>) {
        let mut heard = self.heard.lock();
        for address in addresses {
            if heard.len() >= HEARD_MOST {
                return;
            }
            if is_address(&address) {
                heard.insert(address);
            }
        }
    }

    /// There is a leader: what was heard on the way to it is not needed any more.
    fn settled(&self) {
        self.heard.lock().clear();
    }

    /// Whether a member stands elsewhere than the membership says.
    fn has_found(&self) -> bool {
        !self.found.lock().is_empty()
    }

    /// Whether the operator has named anybody.
    pub(crate) fn is_told(&self) -> bool {
        !self.told.is_empty()
    }

    fn all(&self) -> BTreeSet<String> {
        let mut all: BTreeSet<String> = self.found.lock().values().cloned().collect();
        all.extend(self.told.iter().cloned());
        all.extend(self.heard.lock().iter().cloned());
        all
    }
}

/// A member that was looked for.
#[derive(Debug, Clone)]
struct Sought {
    id: RaftId,
    /// Where this node goes by the membership.
    listed: String,
}

/// Who answered at an address.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Met {
    at: String,
    id: RaftId,
    /// Where it says that it is.
    own: String,
}

/// Where a member is to be reached from now on, beside the membership; `known` is what was found before.
fn place(sought: &Sought, known: Option<&String>, met: &[Met]) -> Option<String> {
    let answers_at = |address: &String| met.iter().any(|met| met.id == sought.id && met.at == *address);
    if answers_at(&sought.listed) {
        return None;
    }
    let named = met.iter().filter(|met| met.id == sought.id && met.at == met.own).map(|met| &met.own);
    // Two processes that say to be one node: the first that was found stays it.
    known.filter(|known| answers_at(known)).or(named.min()).or(known).cloned()
}

/// One round of questions. How many of the others were reached, and how many there are.
pub(crate) async fn look(peers: &Peers, own: &str) -> (usize, usize) {
    let (sought, mut ask): (Vec<Sought>, BTreeSet<String>) = {
        let members = peers.members();
        let others = members.iter().filter(|(id, _)| *id != peers.this());
        let sought = others.map(|(id, node)| Sought { id: *id, listed: peers.address_of(node).to_owned() }).collect();
        (sought, members.iter().map(|(_, node)| peers.address_of(node).to_owned()).collect())
    };
    if sought.is_empty() {
        return (0, 0);
    }
    ask.extend(peers.places.all());
    let told = peers.places.told.iter().map(|told| places_behind(told, LIMIT));
    ask.extend(join_all(told).await.into_iter().flatten());
    ask.remove(own);
    let mut met = questions(peers, own, &ask).await;
    let named: BTreeSet<String> = met.iter().map(|met| met.own.clone()).filter(|own| is_address(own)).collect();
    met.extend(questions(peers, own, &named.difference(&ask).cloned().collect()).await);
    let mut found = peers.places.found.lock();
    for member in sought.iter().filter(|member| !peers.has_another_way(member.id)) {
        let (known, now) = (found.get(&member.id), place(member, found.get(&member.id), &met));
        if known == now.as_ref() {
            continue;
        }
        match now {
            Some(address) => {
                let peer = format!("{:016x}", member.id.0);
                tracing::info!(peer, listed = member.listed, address, "a member was found at another address");
                found.insert(member.id, address);
            }
            None => drop(found.remove(&member.id)),
        }
    }
    let reached = sought.iter().filter(|member| met.iter().any(|met| met.id == member.id));
    (reached.count(), sought.len())
}

async fn questions(peers: &Peers, own: &str, ask: &BTreeSet<String>) -> Vec<Met> {
    let mut addresses = vec![own.to_owned()];
    addresses.extend(peers.places.all());
    let asked = ask.iter().map(|at| question(peers, at, addresses.clone()));
    join_all(asked).await.into_iter().flatten().collect()
}

async fn question(peers: &Peers, at: &str, addresses: Vec<String>) -> Option<Met> {
    let mut client = client_at(at, LIMIT).ok()?;
    let request = wire::MeetRequest { envelope: peers.envelope(RaftId(0)), addresses };
    let answer = match tokio::time::timeout(LIMIT, client.meet(request)).await {
        Ok(Ok(answer)) => answer.into_inner(),
        Ok(Err(status)) => {
            tracing::debug!(at, %status, "no member answers there");
            return None;
        }
        Err(_) => return None,
    };
    peers.places.hear(answer.addresses);
    Some(Met { at: at.to_owned(), id: RaftId(answer.raft_id), own: answer.address })
}

/// Where the member that answers at `at` says that it is.
pub(crate) async fn own_address(peers: &Peers, at: &str) -> Option<String> {
    question(peers, at, Vec::new()).await.map(|met| met.own)
}

/// Answers a node that looks for others.
#[allow(clippy::result_large_err)] // a Status is what gRPC answers with
pub(crate) fn answer(core: &Core, request: wire::MeetRequest) -> Result<wire::MeetResponse, Status> {
    let peers = &core.peers;
    // It is for nobody by name, so it has to be of this cluster, and of another node.
    let envelope = request.envelope.map(|envelope| wire::Envelope { to: peers.this().0, ..envelope });
    convert::check_envelope(envelope.as_ref(), peers.cluster(), peers.this())?;
    peers.places.hear(request.addresses);
    let mut addresses = peers.places.all();
    addresses.extend(peers.members().into_iter().map(|(_, node)| node.address));
    Ok(wire::MeetResponse {
        raft_id: peers.this().0,
        address: core.own_address.to_string(),
        addresses: addresses.into_iter().collect(),
    })
}

/// Looks for the other members whenever there is no leader for a while. Runs until the core stops.
pub(crate) async fn run(core: Core, lost: Lost) {
    let patience = core.config.election_timeout.end;
    let (mut pause, mut rounds) = (PAUSE, 0u32);
    // A member may come up late at an address that the operator named, and know of no other.
    let mut expects_more = core.peers.places.is_told();
    loop {
        tokio::select! {
            () = tokio::time::sleep(pause) => {}
            () = core.stopped() => return,
        }
        if core.leads_a_quorum() || lost.silent_for() < patience {
            core.peers.places.settled();
            if expects_more || core.peers.places.has_found() {
                // It may have gone back to where the membership says: then nothing new is ever committed of it.
                let (reached, others) = look(&core.peers, &core.own_address).await;
                expects_more &= reached < others;
                pause = PAUSE_MOST;
            } else {
                pause = PAUSE;
            }
            rounds = 0;
            continue;
        }
        // Who is no member yet is told all by the leader that adds it; who is none any more has nothing to look for.
        if core.is_committed_member() && !core.was_removed() {
            let (reached, others) = look(&core.peers, &core.own_address).await;
            rounds += 1;
            // With this node, half of all or fewer.
            if rounds % COMPLAIN_EVERY == COMPLAIN_FIRST && (reached + 1) * 2 <= others + 1 {
                tracing::warn!(
                    "there is no leader, and {reached} of the {others} other members answer; start those that do not run; if they \
                     have new addresses, start this node with --join HOST:PORT, the address of another one"
                );
            }
        }
        pause = (pause * 2).min(PAUSE_MOST);
    }
}

#[cfg(test)]
mod tests {

    use super::*;

    fn met(at: &str, id: u64, own: &str) -> Met {
        Met { at: at.to_owned(), id: RaftId(id), own: own.to_owned() }
    }

    #[test]
    fn a_member_is_where_it_says_and_answers_and_who_has_not_moved_stays() {
        let sought = Sought { id: RaftId(2), listed: "old:1".to_owned() };
        let place = |known: Option<&str>, met: &[Met]| place(&sought, known.map(str::to_owned).as_ref(), met);
        let at = |address: &str| Some(address.to_owned());
        assert_eq!(place(None, &[]), None);
        assert_eq!(place(None, &[met("new:1", 2, "new:1")]), at("new:1"));
        assert_eq!(place(None, &[met("new:1", 3, "new:1"), met("old:1", 3, "new:1")]), None, "another node");
        assert_eq!(place(None, &[met("all:1", 2, "new:1")]), None, "a name that leads to several, and it is not there");
        assert_eq!(place(None, &[met("all:1", 2, "new:1"), met("new:1", 2, "new:1")]), at("new:1"));
        // A copy of its directory runs elsewhere.
        assert_eq!(place(None, &[met("old:1", 2, "old:1"), met("copy:1", 2, "copy:1")]), None);
        assert_eq!(place(at("new:1").as_deref(), &[met("new:1", 2, "new:1"), met("copy:1", 2, "copy:1")]), at("new:1"));
        // It moved again, went back, or does not answer now.
        assert_eq!(place(at("new:1").as_deref(), &[met("newer:1", 2, "newer:1")]), at("newer:1"));
        assert_eq!(place(at("new:1").as_deref(), &[met("old:1", 2, "old:1")]), None);
        assert_eq!(place(at("new:1").as_deref(), &[]), at("new:1"));
    }

    #[test]
    fn what_others_name_is_bounded_and_forgotten_when_there_is_a_leader() {
        let places = Places::new(vec!["told:1".to_owned()]);
        places.hear(vec!["http://x".to_owned(), "heard:1".to_owned()]);
        assert_eq!(places.all(), BTreeSet::from(["told:1".to_owned(), "heard:1".to_owned()]));
        places.hear((1..1000).map(|port| format!("many:{port}")).collect());
        assert_eq!(places.all().len(), HEARD_MOST + 1);
        places.settled();
        assert_eq!(places.all(), BTreeSet::from(["told:1".to_owned()]));
    }
}
