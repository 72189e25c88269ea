//! Discovers the members and the leader by probing nodes.
//!
//! A node's response overrides the topology file, and a higher term overrides a lower one. The
//! exception is the cluster id, for which the file is authoritative. Calls that lose the leader at
//! the same time share one round of probes.
//!
//! A named database looks like a cluster whose members are its holders. Any other node forwards to
//! a holder, so the client finds the database after any move, and needs no probes while it is idle.

pub(crate) mod connect_error;
mod diagnosis;
mod dns;
pub(crate) mod elections;
mod failed_probes;
pub(crate) mod frozen;
pub(crate) mod health;
mod pace;
mod questions;
pub(crate) mod routing;
mod start;
pub(crate) mod topology;
pub(crate) mod waiting;

use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use calamus_proto::v1::{NodeStatus, StatusResponse};
use calamus_proto::{AFTER_TERM_METADATA, STANDBYS_METADATA};
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use tokio::time::{Instant, timeout, timeout_at};

use crate::discovery::elections::Elections;
use crate::discovery::failed_probes::FailedProbes;
use crate::discovery::frozen::Patience;
use crate::discovery::questions::Questions;
use crate::discovery::routing::{Avoided, Purpose, Routing};
use crate::discovery::topology::{KnownNode, Topology};
use crate::discovery::waiting::Diagnostics;
use crate::model::options::ReadFrom;
use crate::model::outcome::Failure;
use crate::transport::attempt_error::AttemptError;
use crate::transport::connections::Pool;
use crate::transport::endpoint::Endpoint;

/// The time limit for a node to report its own status.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);
/// The time limit for a node to collect the status of all members.
const MEMBERS_TIMEOUT: Duration = Duration::from_secs(3);
/// How long a new client waits for the member list, which a hung member delays. After that the list
/// loads in the background.
const MEMBERS_GRACE: Duration = Duration::from_millis(300);
/// How often a busy client checks who leads. A stale leader only costs latency, because it forwards
/// calls.
const FRESH_FOR: Duration = Duration::from_secs(5);
/// How long retries rely on the last probes and member list. A retry postpones the regular check,
/// so the list can become this much older than [`FRESH_FOR`].
const FRESH_IN_RETRIES_FOR: Duration = Duration::from_secs(1);
/// Only this text shows that a node has dropped a newer field of a transaction's read.
const UNKNOWN_READ: &str = "the read names nothing that this version knows";

/// Which status a node is asked for.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Wanted {
    Own,
    AllNodes,
    /// Its own, as soon as it knows the leader of a later term.
    AfterTerm(u64),
}

/// What a client and its clones know about their cluster, and their connections to it.
#[derive(Debug)]
pub(crate) struct Discovery {
    pub pool: Pool,
    pub diagnostics: Diagnostics,
    pub elections: Elections,
    pub patience: Patience,
    questions: Questions,
    file: Option<PathBuf>,
    routing: Mutex<Routing>,
    refreshing: tokio::sync::Mutex<()>,
    saving: tokio::sync::Mutex<()>,
}

impl Discovery {
    async fn look_up_names(&self) {
        let seeds = self.routing().seeds.clone();
        let found = dns::expand(&seeds).await;
        self.routing().resolved = found;
    }

    pub fn routing(&self) -> MutexGuard<'_, Routing> {
        self.routing.lock().expect("no panic while held")
    }

    /// Names the member at `address`, if it lacks a call or a kind of read.
    pub fn explain(&self, failure: &mut Failure, address: &str) {
        let is_too_old =
            failure.reason == "unimplemented" || failure.message.contains(UNKNOWN_READ);
        if is_too_old && let Some(name) = self.name_of(address) {
            failure.message = format!("the member {name} is too old for this call, so upgrade it");
        }
    }

    /// The name of the member at `address`.
    pub fn name_of(&self, address: &str) -> Option<String> {
        let nodes = self.topology().nodes;
        let node = nodes.into_iter().find(|node| node.address == address)?;
        Some(node.name)
    }

    pub fn is_of_named_database(&self) -> bool {
        self.pool.credentials().database().is_some()
    }

    pub fn topology(&self) -> Topology {
        self.routing().topology.clone()
    }

    /// Picks the address for the next attempt. `failed` is the address that just failed.
    ///
    /// # Errors
    /// If every known address now belongs to another cluster.
    pub fn pick(
        &self,
        from: ReadFrom,
        failed: Option<&str>,
        purpose: Purpose,
    ) -> Result<String, AttemptError> {
        let mut routing = self.routing();
        if let Some(address) = routing.pick(from, failed, purpose) {
            return Ok(address);
        }
        let mut error = AttemptError::only_foreign(routing.only_foreign_message());
        error.retryable = routing.reused_name().is_none();
        Err(error)
    }

    /// Records a failure. Reads avoid the node until it recovers; if it is unreachable, writes do
    /// too.
    pub fn failed(self: &Arc<Self>, address: &str, unreachable: bool) {
        self.routing().failed(address);
        let scope = if unreachable {
            Avoided::ByAll
        } else {
            Avoided::ByReads
        };
        self.avoid(address, scope);
    }

    /// Records the leader that a node named in an error.
    pub fn hint(&self, leader: &str) {
        match leader.parse::<Endpoint>() {
            Ok(leader) => self.routing().topology.leader = Some(leader.into()),
            Err(error) => tracing::warn!(%error, "a node sent a malformed leader address"),
        }
    }

    /// Counts a call, and starts a background refresh if the last one is old.
    pub fn keep_fresh(self: &Arc<Self>) {
        let mut routing = self.routing();
        routing.calls += 1;
        if routing.refreshed_at.elapsed() >= FRESH_FOR {
            routing.refreshed_at = Instant::now();
            drop(routing);
            let discovery = self.clone();
            tokio::spawn(async move { discovery.refresh().await });
        }
    }

    /// Probes all known nodes until one names the leader, and returns the errors of the failed
    /// probes. A caller that arrives during a round waits for it instead of starting another.
    pub async fn refresh(self: &Arc<Self>) -> FailedProbes {
        self.refresh_with(Duration::ZERO).await
    }

    /// As [`Self::refresh`], between two attempts of a call. It keeps a recent member list, because
    /// a node connects to all members to make one. It seldom probes nodes that would report an
    /// election by themselves.
    pub async fn look_for_leader(self: &Arc<Self>) {
        let is_recent = self.routing().refreshed_at.elapsed() < FRESH_IN_RETRIES_FOR;
        if is_recent && self.questions.is_any_held() {
            return;
        }
        self.refresh_with(FRESH_IN_RETRIES_FOR).await;
    }

    #[calamus_proto::compiled_once]
    async fn refresh_with(self: &Arc<Self>, members_fresh_for: Duration) -> FailedProbes {
        let before = self.routing().rounds;
        let _one_at_a_time = self.refreshing.lock().await;
        let addresses = {
            let mut routing = self.routing();
            if routing.rounds != before {
                return FailedProbes::default();
            }
            routing.refreshed_at = Instant::now();
            routing.addresses_to_ask()
        };

        let mut probes: FuturesUnordered<_> = addresses
            .into_iter()
            .map(|address| self.probe(address))
            .collect();
        let mut failed = FailedProbes::default();
        let mut answered = None;
        let mut leader_found = false;
        while let Some((address, result)) = probes.next().await {
            let status = match result {
                Ok(status) => status,
                Err(error) => {
                    // A node that does not run the database does not lead it, and may never name
                    // a successor. Without a leader, the next round asks the stand-by nodes too.
                    if error.failure.reason == "recovering" {
                        let mut routing = self.routing();
                        routing.topology.leader.take_if(|leader| *leader == address);
                    }
                    failed.add_error(&address, &error);
                    continue;
                }
            };
            match self.learn(&address, status) {
                Ok(names_leader) => {
                    if names_leader || answered.is_none() {
                        answered = Some(address);
                    }
                    leader_found = names_leader;
                }
                Err(why) => failed.add(&address, &why),
            }
            if leader_found {
                break;
            }
        }
        drop(probes);

        self.routing().rounds += 1;
        match answered {
            Some(address) => self.refresh_members(address, members_fresh_for).await,
            None => self.look_up_names().await,
        }
        failed
    }

    /// Fetches the member list in the background, unless it is fresh. Waits for it only if the client
    /// has none.
    async fn refresh_members(self: &Arc<Self>, address: String, fresh_for: Duration) {
        let members_known = {
            let mut routing = self.routing();
            if routing.has_fresh_members(fresh_for) {
                return;
            }
            routing.members_asked_at = Some(Instant::now());
            routing.members_known
        };
        let discovery = self.clone();
        let learning = tokio::spawn(async move { discovery.learn_members(&address).await });
        if members_known {
            return;
        }

        // Wait longer if the topology file needs the list.
        let limit = if self.file.is_some() {
            MEMBERS_TIMEOUT
        } else {
            MEMBERS_GRACE
        };
        let _ = timeout(limit, learning).await;
    }

    /// Returns a node's status, with its address.
    pub async fn probe(&self, address: String) -> (String, Result<NodeStatus, AttemptError>) {
        let result = match self
            .request_status(&address, Wanted::Own, PROBE_TIMEOUT)
            .await
        {
            Ok(StatusResponse {
                node: Some(status), ..
            }) => Ok(status),
            Ok(_) => Err(AttemptError::lost(&address, "its status is empty")),
            Err(error) => Err(error),
        };
        (address, result)
    }

    /// Requests a node's status. The request names no cluster, because this is how the client
    /// learns the cluster id.
    #[calamus_proto::compiled_once]
    async fn request_status(
        &self,
        address: &str,
        wanted: Wanted,
        limit: Duration,
    ) -> Result<StatusResponse, AttemptError> {
        let end = Instant::now() + limit;
        let node = match timeout_at(end, self.pool.connect(address)).await {
            Ok(node) => node?,
            Err(elapsed) => return Err(AttemptError::unreachable(address, &elapsed)),
        };

        let mut request = node.routing_request(wanted == Wanted::AllNodes);
        if let Wanted::AfterTerm(term) = wanted {
            let metadata = request.metadata_mut();
            metadata.insert(AFTER_TERM_METADATA, term.into());
        }
        let sent_at = Instant::now();
        let error = match timeout_at(end, node.cluster().status(request)).await {
            Ok(Ok(answer)) => {
                node.pulse().note_answer();
                if !matches!(wanted, Wanted::AfterTerm(_)) {
                    self.questions.note_round_trip(address, sent_at.elapsed());
                }
                if wanted == Wanted::AllNodes {
                    self.note_standbys(&answer);
                }
                return Ok(answer.into_inner());
            }
            Ok(Err(status)) => AttemptError::of(&status, address),
            // A new connection may reach another node, through a load balancer or a name with
            // several addresses.
            Err(_) => AttemptError::silent(address, limit),
        };
        Err(self.pool.evict_if_broken(&node, error))
    }

    /// A node without a leader may have an outdated list, or none.
    fn note_standbys(&self, answer: &tonic::Response<StatusResponse>) {
        let listed = answer
            .metadata()
            .get(STANDBYS_METADATA)
            .and_then(|list| list.to_str().ok());
        let standbys = Endpoint::list(listed.unwrap_or_default()).unwrap_or_default();
        let mut routing = self.routing();
        let Some(node) = &answer.get_ref().node else {
            return;
        };
        if node.cluster_id == routing.topology.cluster_id
            && (!node.leader.is_empty() || routing.standbys.is_empty())
        {
            routing.standbys = standbys.into_iter().map(String::from).collect();
        }
    }

    /// Records a node's status. Returns whether it named a credible leader.
    pub fn learn(&self, address: &str, status: NodeStatus) -> Result<bool, String> {
        let mut routing = self.routing();
        let term = status.term;
        let learnt = routing.learn(address, status);
        if learnt == Ok(true) && self.elections.note_term(term) {
            self.questions.note_election();
        }
        if routing.confirmed {
            self.pool.bind_to(&routing.topology.cluster_id);
            self.pool.note_era(routing.era());
        }
        learnt
    }

    /// Fetches the member list from a node, and saves it.
    async fn learn_members(&self, address: &str) {
        let ours = self.routing().topology.cluster_id.clone();
        let members = match self
            .request_status(address, Wanted::AllNodes, MEMBERS_TIMEOUT)
            .await
        {
            Ok(StatusResponse {
                node: Some(node),
                members,
                ..
            }) if node.cluster_id == ours => members,
            _ => return,
        };

        self.routing().learn_releases(&members);

        let is_ours =
            |member: &NodeStatus| member.cluster_id.is_empty() || member.cluster_id == ours;
        let mut nodes: Vec<KnownNode> = members
            .into_iter()
            .filter(|member| !member.address.is_empty() && is_ours(member))
            .map(|member| KnownNode {
                name: member.name,
                address: member.address,
                voter: member.voter,
            })
            .collect();
        if nodes.is_empty() {
            return;
        }
        nodes.sort();
        {
            let mut routing = self.routing();
            routing.topology.nodes = nodes;
            routing.members_known = true;
        }
        self.save().await;
    }

    /// Updates the topology file if it differs. A failure is only logged, because the file is just
    /// a hint.
    async fn save(&self) {
        let Some(path) = self.file.clone() else {
            return;
        };
        let _one_at_a_time = self.saving.lock().await;
        let topology = self.topology();
        let saved = tokio::task::spawn_blocking(move || match Topology::load(&path) {
            Ok(Some(old)) if old == topology => Ok(()),
            _ => topology.save(&path),
        });
        if let Ok(Err(error)) = saved.await {
            tracing::warn!(%error, "cannot save the topology file");
        }
    }
}
