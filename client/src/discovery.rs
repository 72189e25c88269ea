//! Discovers the members and the leader by probing nodes.
//!
//! A node's response overrides the topology file, and a higher term overrides a lower one. The
//! exception is the cluster id, for which the file is authoritative. Calls that lose the leader at
//! the same time share one round of probes.

use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use calamus_proto::ROUTING_METADATA;
use calamus_proto::v1::{NodeStatus, StatusRequest, StatusResponse};
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use rand::SeedableRng;
use tokio::sync::Semaphore;
use tokio::time::{Instant, sleep, timeout, timeout_at};
use tonic::metadata::MetadataValue;

use crate::client::{Options, ReadFrom};
use crate::connections::Pool;
use crate::credentials::Credentials;
use crate::dns;
use crate::endpoint::{Endpoint, EndpointError};
use crate::frozen::Elections;
use crate::retry::{AttemptError, REFUSED};
use crate::routing::{Avoided, Purpose, Routing};
use crate::topology::{KnownNode, Topology, TopologyError};
use crate::waiting::Diagnostics;
use crate::watch::StartingWatches;

/// The time limit for a node to report its own status.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);
/// The time limit for a node to collect the status of all members.
const MEMBERS_TIMEOUT: Duration = Duration::from_secs(3);
/// How long a new client waits for the member list, which a hung member delays. After that the list
/// loads in the background.
const MEMBERS_GRACE: Duration = Duration::from_millis(300);
/// How long a new client waits for the other given addresses once one has answered.
const SEEDS_GRACE: Duration = Duration::from_millis(100);
/// How often a busy client checks who leads. A stale leader only costs latency, because it forwards
/// calls.
const FRESH_FOR: Duration = Duration::from_secs(5);
/// How long a new client searches for its topology file's cluster while another cluster responds.
const FOREIGN_GRACE: Duration = Duration::from_secs(2);
/// Limits concurrent hedged reads, so that a slow cluster does not receive every read twice.
const MAX_HEDGED_READS: usize = 8;

/// Why a client could not start.
#[derive(Debug, thiserror::Error)]
pub enum ConnectError {
    /// No address was given, and no topology file lists one.
    #[error("no address of a node was given, and there is no topology file that names one")]
    NoEndpoints,
    /// An address is malformed.
    #[error("`{endpoint}` is not HOST:PORT: {what}; an example: 127.0.0.1:7001")]
    BadEndpoint {
        /// The address as given.
        endpoint: String,
        /// What is wrong with it.
        what: &'static str,
    },
    /// The topology file belongs to another cluster, or it is damaged and no address was given.
    #[error(transparent)]
    Topology(#[from] TopologyError),
    /// None of the nodes answered in time, or the credentials do not fit: see
    /// [`ConnectError::is_refusal`].
    #[error("{}", describe_failures(*waited, tried))]
    Unreachable {
        /// How long the client tried.
        waited: Duration,
        /// For each address, why it did not answer.
        tried: Vec<String>,
    },
}

impl ConnectError {
    /// Whether a node rejected the client's credentials, or the client rejected a node's
    /// certificate.
    #[must_use]
    pub fn is_refusal(&self) -> bool {
        matches!(self, ConnectError::Unreachable { tried, .. } if refusal(tried).is_some())
    }
}

/// The address and the cause of the first refusal among failed probes.
fn refusal(tried: &[String]) -> Option<(&str, &str)> {
    tried.iter().find_map(|one| {
        one.split_once(": ")
            .and_then(|(address, why)| Some((address, why.strip_prefix(REFUSED)?)))
    })
}

fn describe_failures(waited: Duration, tried: &[String]) -> String {
    match refusal(tried) {
        Some((address, why)) => format!("{address}: {why}"),
        None => format!(
            "no node answered within {} ms: {}",
            waited.as_millis(),
            tried.join("; ")
        ),
    }
}

impl From<EndpointError> for ConnectError {
    fn from(EndpointError { endpoint, what }: EndpointError) -> ConnectError {
        ConnectError::BadEndpoint { endpoint, what }
    }
}

#[derive(Debug)]
pub(crate) struct Discovery {
    pub pool: Pool,
    pub diagnostics: Diagnostics,
    pub starting_watches: Arc<StartingWatches>,
    pub hedged_reads: Semaphore,
    pub elections: Elections,
    file: Option<PathBuf>,
    routing: Mutex<Routing>,
    refreshing: tokio::sync::Mutex<()>,
    saving: tokio::sync::Mutex<()>,
}

impl Discovery {
    /// Finds the cluster. One reachable address is enough.
    pub async fn start(
        seeds: Vec<String>,
        options: &Options,
        credentials: Credentials,
        diagnostics: Diagnostics,
    ) -> Result<Arc<Discovery>, ConnectError> {
        let lists = seeds
            .iter()
            .map(|seed| Endpoint::list(seed))
            .collect::<Result<Vec<_>, _>>()?;
        let seeds: Vec<String> = lists.into_iter().flatten().map(String::from).collect();
        let topology = match options.topology_file.as_deref().map(Topology::load) {
            None | Some(Ok(None)) => Topology::default(),
            Some(Ok(Some(topology))) => topology,
            Some(Err(error)) if seeds.is_empty() => return Err(error.into()),
            Some(Err(error)) => {
                tracing::warn!(%error, "continuing without the topology file");
                Topology::default()
            }
        };
        if seeds.is_empty() && topology.nodes.is_empty() {
            return Err(ConnectError::NoEndpoints);
        }
        let discovery = Arc::new(Discovery {
            pool: Pool::new(
                options.connect_timeout,
                options.connections_per_node,
                credentials,
            ),
            diagnostics,
            starting_watches: Arc::default(),
            hedged_reads: Semaphore::new(MAX_HEDGED_READS),
            elections: Elections::default(),
            file: options.topology_file.clone(),
            routing: Mutex::new(Routing::new(seeds, topology)),
            refreshing: tokio::sync::Mutex::new(()),
            saving: tokio::sync::Mutex::new(()),
        });
        discovery.with_diagnosis(discovery.find(options)).await?;
        discovery.refresh_while_idle();
        Ok(discovery)
    }

    async fn find(self: &Arc<Self>, options: &Options) -> Result<(), ConnectError> {
        let begun = Instant::now();
        let mut rng = rand::rngs::SmallRng::from_os_rng();
        for failures in 1.. {
            let tried = match self.survey().await {
                Some(silent) => silent,
                None => self.refresh().await,
            };
            if self.routing().confirmed {
                return Ok(());
            }
            if let Some(error) = self.check_file_cluster(begun) {
                return Err(error.into());
            }
            let wait = options.backoff.wait(failures, &mut rng);
            if begun.elapsed() + wait >= options.deadline || refusal(&tried).is_some() {
                return Err(ConnectError::Unreachable {
                    waited: begun.elapsed(),
                    tried,
                });
            }
            sleep(wait).await;
        }
        unreachable!("the loop only ends by returning")
    }

    /// Probes all given addresses, if there are several, and avoids the unhealthy nodes. Returns
    /// the errors if no node responds.
    ///
    /// Without a topology file this also chooses the cluster: the one that most addresses belong
    /// to, with the earliest address breaking a tie. The choice must not depend on which node
    /// responds first.
    async fn survey(self: &Arc<Self>) -> Option<Vec<String>> {
        let addresses = self.routing().addresses(true);
        if self.routing().seeds.len() < 2 {
            return None;
        }
        let mut probes: FuturesUnordered<_> = addresses
            .iter()
            .map(|address| self.probe(address.clone()))
            .collect();
        let mut answers = Vec::new();
        let mut silent = Vec::new();
        let mut end = Instant::now() + 2 * PROBE_TIMEOUT;
        while let Ok(Some((address, answer))) = timeout_at(end, probes.next()).await {
            match answer {
                Ok(status) => {
                    end = end.min(Instant::now() + SEEDS_GRACE);
                    answers.push((address, status));
                }
                Err(why) => silent.push(format!("{address}: {why}")),
            }
        }
        if answers.is_empty() {
            self.look_up_names().await;
            return Some(silent);
        }
        let ids: Vec<String> = answers
            .iter()
            .map(|(_, status)| status.cluster_id.clone())
            .collect();
        answers.sort_by_key(|(address, status)| {
            let others = ids.iter().filter(|id| **id != status.cluster_id).count();
            (others, addresses.iter().position(|given| given == address))
        });
        for (address, status) in answers {
            let works = status.working != Some(false) && !status.leader_address.is_empty();
            match self.learn(&address, status) {
                Ok(_) if works => {}
                Ok(_) => self.avoid(&address, Avoided::ByReads),
                Err(why) => tracing::warn!(address, why, "ignoring an address"),
            }
        }
        None
    }

    async fn look_up_names(&self) {
        let seeds = self.routing().seeds.clone();
        let found = dns::expand(&seeds).await;
        self.routing().resolved = found;
    }

    fn check_file_cluster(&self, begun: Instant) -> Option<TopologyError> {
        let routing = self.routing();
        let foreign = routing.foreign()?;
        if !routing.only_foreign() && begun.elapsed() < FOREIGN_GRACE {
            return None;
        }
        let what = format!(
            "it belongs to cluster {}, which does not answer, and {foreign}; nothing was sent \
             there; remove the file if you mean that cluster",
            routing.topology.cluster_id
        );
        Some(TopologyError::Malformed {
            path: self.file.clone().unwrap_or_default(),
            what,
        })
    }

    pub fn routing(&self) -> MutexGuard<'_, Routing> {
        self.routing.lock().expect("no panic while held")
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
        routing
            .pick(from, failed, purpose)
            .ok_or_else(|| AttemptError::only_foreign(only_foreign_message(&routing)))
    }

    /// Records a failure. Reads avoid the node until it recovers; if it is unreachable, writes do
    /// too.
    pub fn failed(self: &Arc<Self>, address: &str, unreachable: bool) {
        self.routing().failed(address);
        self.avoid(
            address,
            if unreachable {
                Avoided::ByAll
            } else {
                Avoided::ByReads
            },
        );
    }

    /// Records the leader that a node named in an error.
    pub fn hint(&self, leader: &str) {
        match leader.parse::<Endpoint>() {
            Ok(leader) => self.routing().topology.leader = Some(leader.into()),
            Err(error) => tracing::warn!(%error, "a node sent a malformed leader address"),
        }
    }

    /// Starts a background refresh if the last one is old.
    pub fn keep_fresh(self: &Arc<Self>) {
        let mut routing = self.routing();
        if routing.refreshed_at.elapsed() >= FRESH_FOR {
            routing.refreshed_at = Instant::now();
            drop(routing);
            let discovery = self.clone();
            tokio::spawn(async move { discovery.refresh().await });
        }
    }

    /// Probes all known nodes until one names the leader, and returns the errors of the failed
    /// probes. A caller that arrives during a round waits for it instead of starting another.
    pub async fn refresh(self: &Arc<Self>) -> Vec<String> {
        let before = self.routing().rounds;
        let _one_at_a_time = self.refreshing.lock().await;
        let addresses = {
            let mut routing = self.routing();
            if routing.rounds != before {
                return Vec::new();
            }
            routing.refreshed_at = Instant::now();
            routing.addresses(false)
        };
        let mut probes: FuturesUnordered<_> = addresses
            .into_iter()
            .map(|address| self.probe(address))
            .collect();
        let mut tried = Vec::new();
        let mut answered = None;
        let mut leader_found = false;
        while let Some((address, result)) = probes.next().await {
            match result.and_then(|status| self.learn(&address, status)) {
                Ok(names_leader) => {
                    answered.get_or_insert(address);
                    leader_found = names_leader;
                }
                Err(why) => {
                    tracing::debug!(address, why, "a probe failed");
                    tried.push(format!("{address}: {why}"));
                }
            }
            if leader_found {
                break;
            }
        }
        drop(probes);
        let members_known = {
            let mut routing = self.routing();
            routing.rounds += 1;
            routing.members_known
        };
        if answered.is_none() {
            self.look_up_names().await;
        }
        if let Some(address) = answered {
            let discovery = self.clone();
            let learning = tokio::spawn(async move { discovery.learn_members(&address).await });
            // Wait for the member list only if the client has none. Wait longer if the topology
            // file needs it.
            if !members_known {
                let limit = if self.file.is_some() {
                    MEMBERS_TIMEOUT
                } else {
                    MEMBERS_GRACE
                };
                let _ = timeout(limit, learning).await;
            }
        }
        tried
    }

    /// Returns a node's status, or a short explanation of the failure.
    pub async fn probe(&self, address: String) -> (String, Result<NodeStatus, String>) {
        let result = match self.status(&address, false, PROBE_TIMEOUT).await {
            Ok(StatusResponse {
                node: Some(status), ..
            }) => Ok(status),
            Ok(_) => Err("its status is empty".to_owned()),
            Err(error) => Err(error.cause),
        };
        (address, result)
    }

    /// Requests a node's status. The request names no cluster, because this is how the client
    /// learns the cluster id.
    pub async fn status(
        &self,
        address: &str,
        all_nodes: bool,
        limit: Duration,
    ) -> Result<StatusResponse, AttemptError> {
        let end = Instant::now() + limit;
        let node = match timeout_at(end, self.pool.connect(address)).await {
            Ok(node) => node?,
            Err(elapsed) => return Err(AttemptError::unreachable(address, &elapsed)),
        };
        let mut request = node.request_to_any_cluster(StatusRequest { all_nodes });
        request
            .metadata_mut()
            .insert(ROUTING_METADATA, MetadataValue::from_static("1"));
        let error = match timeout_at(end, node.cluster().status(request)).await {
            Ok(Ok(answer)) => {
                node.pulse().note_answer();
                return Ok(answer.into_inner());
            }
            Ok(Err(status)) => AttemptError::of(&status, address),
            // A new connection may reach another node, through a load balancer or a name with
            // several addresses.
            Err(_) => AttemptError::silent(address, limit),
        };
        Err(self.pool.evict_if_broken(&node, error))
    }

    /// Records a node's status. Returns whether it named a credible leader.
    pub fn learn(&self, address: &str, status: NodeStatus) -> Result<bool, String> {
        let mut routing = self.routing();
        let term = status.term;
        let learnt = routing.learn(address, status);
        if learnt == Ok(true) {
            self.elections.note_term(term);
        }
        if routing.confirmed {
            self.pool.bind_to(&routing.topology.cluster_id);
        }
        learnt
    }

    /// Fetches the member list from a node, and saves it.
    async fn learn_members(&self, address: &str) {
        let ours = self.routing().topology.cluster_id.clone();
        let members = match self.status(address, true, MEMBERS_TIMEOUT).await {
            Ok(StatusResponse {
                node: Some(node),
                members,
                ..
            }) if node.cluster_id == ours => members,
            _ => return,
        };
        let mut nodes: Vec<KnownNode> = members
            .into_iter()
            .filter(|member| {
                !member.address.is_empty()
                    && (member.cluster_id.is_empty() || member.cluster_id == ours)
            })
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
            (routing.topology.nodes, routing.members_known) = (nodes, true);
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

/// The error message for a client whose addresses all belong to other clusters.
pub(crate) fn only_foreign_message(routing: &Routing) -> String {
    format!(
        "this client belongs to cluster {}, but {}: nothing was sent there; restart that \
         cluster's nodes, or restart this program if you mean the other cluster",
        routing.topology.cluster_id,
        routing.foreign().unwrap_or_default()
    )
}
