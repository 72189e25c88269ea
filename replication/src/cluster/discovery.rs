//! Finds members whose addresses in the membership are out of date.
//!
//! Normally the leader records a node's new address. If all nodes move at once, there is no quorum
//! and so no leader to do that. A node without a leader therefore probes every address that it
//! knows:
//! - the addresses in the membership, including its own old one, because two nodes may have
//!   swapped;
//! - the addresses from `calamus serve --join`;
//! - the addresses that other nodes mention in their probes and responses.
//!
//! A discovered address overrides the membership until that member's entry changes. Once a leader
//! is elected, each node reports its new address in the usual way.
//!
//! A cluster may also have no leader because it is short of processor time. A handshake for each
//! probe would keep it so. A probe of a member's current address therefore takes the connection that
//! is open. That connection may be stuck, so a new one is tried before the address is given up.
//!
//! # Safety
//!
//! - Every message names its cluster and recipient, and any other node rejects it
//!   (`check_envelope`). A wrong address costs a retry, but never a vote or an entry.
//! - An address is adopted only if the member both advertises it and responds there. Addresses from
//!   other nodes are only hints, so their age and order do not matter. A name that resolves to
//!   several nodes is probed but not adopted.
//! - A member that responds at its listed address keeps it. A copy of its directory elsewhere
//!   receives nothing.
//! - A discovered member is probed until the membership is updated, because it may move again.
//!
//! Nodes of another cluster or an older version reject the probe, which has no further effect.

use std::collections::BTreeSet;
use std::time::Duration;

use calamus_disk::ids::RaftId;
use calamus_proto::raft::v1 as wire;
use futures::future::join_all;
use tonic::{Response, Status};

use super::membership::removal;
use crate::election::leader_contact::LeaderContact;
use crate::groups::ConsensusGroup;
use crate::raft::addresses::{is_address, resolve_all};
use crate::raft::core::Core;
use crate::raft::peers::Peers;
use crate::transport::Lane;
use crate::types;

/// The timeout of a probe.
const LIMIT: Duration = Duration::from_millis(700);
/// The initial delay between rounds. It doubles up to `PAUSE_MOST`.
const PAUSE: Duration = Duration::from_millis(200);
const PAUSE_MOST: Duration = Duration::from_secs(2);
/// The first round that warns about missing members, and the number of rounds between warnings.
const COMPLAIN_FIRST: u32 = 5;
const COMPLAIN_EVERY: u32 = 30;

/// A member to locate.
#[derive(Debug, Clone)]
struct Sought {
    id: RaftId,
    /// Its address according to the membership.
    listed: String,
}

/// The response to a probe.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Met {
    at: String,
    id: RaftId,
    /// The address that the node advertises.
    own: String,
}

/// The connection that a probe takes.
#[derive(Clone, Copy)]
enum Connection {
    /// The one that carries the votes.
    Open,
    New,
}

/// Chooses the address that overrides a member's listed one, if any. `known` is the previous
/// choice.
fn current_address(sought: &Sought, known: Option<&String>, met: &[Met]) -> Option<String> {
    let answers_at = |address: &String| {
        met.iter()
            .any(|met| met.id == sought.id && met.at == *address)
    };
    if answers_at(&sought.listed) {
        return None;
    }
    let named = met
        .iter()
        .filter(|met| met.id == sought.id && met.at == met.own)
        .map(|met| &met.own);
    // If two processes claim one raft id, keep the one that was found first.
    known
        .filter(|known| answers_at(known))
        .or(named.min())
        .or(known)
        .cloned()
}

/// Runs one round of probes. Returns the number of other members reached, and their total.
pub(crate) async fn discover(peers: &Peers, own: &str) -> (usize, usize) {
    let mut sought = Vec::new();
    let mut ask = BTreeSet::new();
    for (id, node) in peers.members() {
        let listed = peers.address_of(&node).to_owned();
        ask.insert(listed.clone());
        if id != peers.this() {
            sought.push(Sought { id, listed });
        }
    }
    if sought.is_empty() {
        return (0, 0);
    }

    ask.extend(peers.address_book.all());
    if let Some(group) = &peers.route.group {
        ask.extend(group.node_addresses().into_values());
    }
    let configured = peers
        .address_book
        .configured
        .iter()
        .map(|configured| resolve_all(configured, LIMIT));
    ask.extend(join_all(configured).await.into_iter().flatten());
    ask.remove(own);

    let in_use: BTreeSet<String> = sought
        .iter()
        .filter_map(|member| peers.way_to(member.id))
        .filter(|address| ask.contains(address))
        .collect();
    let others = &ask - &in_use;
    let (mut met, met_at_others) = tokio::join!(
        probe_all(peers, own, &in_use, Connection::Open),
        probe_all(peers, own, &others, Connection::New),
    );
    met.extend(met_at_others);

    let named: BTreeSet<String> = met
        .iter()
        .map(|met| met.own.clone())
        .filter(|own| is_address(own))
        .collect();
    let not_asked: BTreeSet<String> = named.difference(&ask).cloned().collect();
    met.extend(probe_all(peers, own, &not_asked, Connection::New).await);
    let to_confirm = silent_addresses_to_leave(peers, &sought, &met);
    met.extend(probe_all(peers, own, &to_confirm, Connection::New).await);

    record_addresses(peers, &sought, &met);
    let reached = sought
        .iter()
        .filter(|member| met.iter().any(|met| met.id == member.id));
    (reached.count(), sought.len())
}

/// Takes the addresses of the nodes that have moved while `group` was closed from the default
/// database. Later rounds probe them like any discovered address.
pub(crate) fn adopt_moves(peers: &Peers, group: &ConsensusGroup) {
    let current = group.node_addresses();
    for (id, node) in peers.members() {
        if let Some(address) = current.get(&node.name)
            && address != peers.address_of(&node)
            && id != peers.this()
            && !peers.has_address_override(id)
        {
            peers.address_book.found.lock().insert(id, address.clone());
        }
    }
}

/// Returns the current address of each member that seems to have moved, if no node has responded
/// at that address. The caller probes it again before it switches to the new one.
fn silent_addresses_to_leave(peers: &Peers, sought: &[Sought], met: &[Met]) -> BTreeSet<String> {
    let would_move = |member: &&Sought| {
        let known = peers.address_book.of(member.id);
        current_address(member, known.as_ref(), met) != known
    };
    sought
        .iter()
        .filter(would_move)
        .filter_map(|member| peers.way_to(member.id))
        .filter(|address| met.iter().all(|met| met.at != *address))
        .collect()
}

/// Updates the discovered addresses from the responses of one round.
fn record_addresses(peers: &Peers, sought: &[Sought], met: &[Met]) {
    let mut found = peers.address_book.found.lock();
    for member in sought {
        if peers.has_address_override(member.id) {
            continue;
        }
        let known = found.get(&member.id);
        let now = current_address(member, known, met);
        if known == now.as_ref() {
            continue;
        }
        match now {
            Some(address) => {
                let peer = format!("{:016x}", member.id.0);
                tracing::info!(
                    peer,
                    listed = member.listed,
                    address,
                    "a member was found at another address"
                );
                found.insert(member.id, address);
            }
            None => {
                found.remove(&member.id);
            }
        }
    }
}

async fn probe_all(
    peers: &Peers,
    own: &str,
    ask: &BTreeSet<String>,
    connection: Connection,
) -> Vec<Met> {
    let mut addresses = vec![own.to_owned()];
    addresses.extend(peers.address_book.all());
    let asked = ask
        .iter()
        .map(|at| probe(peers, at, addresses.clone(), connection));
    join_all(asked).await.into_iter().flatten().collect()
}

async fn probe(
    peers: &Peers,
    at: &str,
    addresses: Vec<String>,
    connection: Connection,
) -> Option<Met> {
    let client = match connection {
        Connection::Open => peers.route.client(at, Lane::Control),
        Connection::New => peers.route.probing_client(at, LIMIT),
    };
    let mut client = client.ok()?;
    let request = wire::MeetRequest {
        envelope: peers.envelope(RaftId(0)),
        addresses,
    };
    let answer = tokio::time::timeout(LIMIT, client.meet(request))
        .await
        .ok()?;
    peers.note_answer(&answer);
    let answer = match answer {
        Ok(answer) => answer.into_inner(),
        Err(status) => {
            tracing::debug!(at, %status, "no member answers there");
            return None;
        }
    };
    peers.address_book.add_hints(answer.addresses);
    Some(Met {
        at: at.to_owned(),
        id: RaftId(answer.raft_id),
        own: answer.address,
    })
}

/// The advertised address of the member that responds at `at`.
pub(crate) async fn own_address(peers: &Peers, at: &str) -> Option<String> {
    let met = probe(peers, at, Vec::new(), Connection::New).await?;
    Some(met.own)
}

/// Responds to a probe.
pub(crate) fn answer(
    core: &Core,
    request: wire::MeetRequest,
) -> Result<Response<wire::MeetResponse>, Status> {
    let peers = &core.peers;
    // A probe has no specific recipient, so check only the cluster and the sender.
    let envelope = request.envelope.clone().map(|envelope| wire::Envelope {
        to: peers.this().0,
        ..envelope
    });
    let checked = types::check_envelope(envelope.as_ref(), peers.cluster(), peers.this());
    let sender = checked.map_err(|refusal| {
        removal::of_former_peer(peers, request.envelope.as_ref()).unwrap_or(refusal)
    })?;
    peers.address_book.add_hints(request.addresses);
    let mut addresses = peers.address_book.all();
    addresses.extend(peers.members().into_iter().map(|(_, node)| node.address));
    let answer = wire::MeetResponse {
        raft_id: peers.this().0,
        address: core.own_address.to_string(),
        addresses: addresses.into_iter().collect(),
    };
    Ok(removal::with_notice(core, sender, answer))
}

/// Looks for the other members whenever there is no leader for a while. Runs until the core stops.
pub(crate) async fn run(core: Core, leader_contact: LeaderContact) {
    let timeout = core.config.election_timeout.end;
    let mut pause = PAUSE;
    let mut rounds = 0u32;
    // A member may start late at a configured address, without knowing any other address.
    // The catalog's database finds it for all others.
    let mut expects_more = core.policy().holds_catalog && core.peers.address_book.has_configured();
    while core.runs_after(core.next_tick(core.coarse(pause))).await {
        if core.leads_a_quorum() || leader_contact.silent_for() < timeout {
            core.peers.address_book.settled();
            if expects_more || core.peers.address_book.has_found() {
                // Keep probing: a member that returns to its listed address causes no membership
                // change.
                let (reached, others) = discover(&core.peers, &core.own_address).await;
                expects_more &= reached < others;
                pause = PAUSE_MOST;
            } else {
                pause = PAUSE;
            }
            rounds = 0;
            continue;
        }
        // A joining node learns the addresses from the leader, and a removed node does not need
        // them.
        if core.is_committed_member() && !core.was_removed() {
            let (reached, others) = discover(&core.peers, &core.own_address).await;
            rounds += 1;
            // This node counts as reachable too.
            let lacks_majority = (reached + 1) * 2 <= others + 1;
            if rounds % COMPLAIN_EVERY == COMPLAIN_FIRST && lacks_majority {
                tracing::warn!(
                    "there is no leader, and {reached} of the {others} other members answer; \
                     start those that do not run; if they have new addresses, start this node \
                     with --join HOST:PORT, the address of another one"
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
        Met {
            at: at.to_owned(),
            id: RaftId(id),
            own: own.to_owned(),
        }
    }

    #[test]
    fn an_address_is_adopted_only_if_the_member_advertises_it_and_has_moved() {
        let sought = Sought {
            id: RaftId(2),
            listed: "old:1".to_owned(),
        };
        let current_address = |known: Option<&str>, met: &[Met]| {
            current_address(&sought, known.map(str::to_owned).as_ref(), met)
        };
        let at = |address: &str| Some(address.to_owned());
        assert_eq!(current_address(None, &[]), None);
        assert_eq!(
            current_address(None, &[met("new:1", 2, "new:1")]),
            at("new:1")
        );
        assert_eq!(
            current_address(None, &[met("new:1", 3, "new:1"), met("old:1", 3, "new:1")]),
            None,
            "another node"
        );
        assert_eq!(
            current_address(None, &[met("all:1", 2, "new:1")]),
            None,
            "a shared name is not adopted"
        );
        assert_eq!(
            current_address(None, &[met("all:1", 2, "new:1"), met("new:1", 2, "new:1")]),
            at("new:1")
        );
        // A copy of its directory runs elsewhere.
        assert_eq!(
            current_address(
                None,
                &[met("old:1", 2, "old:1"), met("copy:1", 2, "copy:1")]
            ),
            None
        );
        assert_eq!(
            current_address(
                at("new:1").as_deref(),
                &[met("new:1", 2, "new:1"), met("copy:1", 2, "copy:1")]
            ),
            at("new:1")
        );
        // It moved again, went back, or does not answer now.
        assert_eq!(
            current_address(at("new:1").as_deref(), &[met("newer:1", 2, "newer:1")]),
            at("newer:1")
        );
        assert_eq!(
            current_address(at("new:1").as_deref(), &[met("old:1", 2, "old:1")]),
            None
        );
        assert_eq!(current_address(at("new:1").as_deref(), &[]), at("new:1"));
    }
}
