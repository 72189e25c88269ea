//! Asks the nodes which there are and who leads, and keeps what they say.
//!
//! What nodes say is believed over what the topology file says, a higher term over a lower one; but the file says which cluster
//! this is. Many callers that lost the leader at once share one round of questions.

use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use calamus_proto::v1::{NodeStatus, StatusRequest, StatusResponse};
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use rand::SeedableRng;
use tokio::sync::Semaphore;
use tokio::time::{Instant, sleep, timeout, timeout_at};

use crate::client::{Options, ReadFrom};
use crate::endpoint::{Endpoint, EndpointError};
use crate::routing::{Known, Left, Purpose};
use crate::dns;
use crate::connections::Nodes;
use crate::retry::Refusal;
use crate::topology::{KnownNode, Topology, TopologyError};
use crate::waiting::Waits;
use crate::watch::Beginnings;

/// How long a node may take to say who leads.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a node may take to ask all others.
const MEMBERS_TIMEOUT: Duration = Duration::from_secs(3);
/// How long a new client waits for the list of members: one that stands still holds it up. The list comes later then.
const MEMBERS_PATIENCE: Duration = Duration::from_millis(300);
/// How long a new client waits for the other given addresses once one has answered.
const SEEDS_PATIENCE: Duration = Duration::from_millis(100);
/// How old the knowledge of who leads may get while nothing fails (after a transfer the old leader forwards: slower, not wrong).
const FRESH_FOR: Duration = Duration::from_secs(5);
/// How long a new client looks for the cluster of its topology file while another one answers.
const STRANGERS_PATIENCE: Duration = Duration::from_secs(2);
/// So many reads of a client may be asked of a second node at a time: a slow cluster must not get all reads twice.
const SECOND_READS: usize = 8;

/// Why a client could not start.
#[derive(Debug, thiserror::Error)]
pub enum ConnectError {
    /// No address was given, and the topology file knows none.
    #[error("no address of a node was given, and there is no topology file that names one")]
    NoEndpoints,
    /// An address is malformed.
    #[error("`{endpoint}` is not HOST:PORT: {what}; an example: 127.0.0.1:7001")]
    BadEndpoint {
        /// What was given.
        endpoint: String,
        /// What is wrong with it.
        what: &'static str,
    },
    /// The topology file is damaged, and no address was given; or it is of another cluster than the nodes that answer.
    #[error(transparent)]
    Topology(#[from] TopologyError),
    /// None of the nodes answered in time.
    #[error("no node answered within {} ms: {}", waited.as_millis(), tried.join("; "))]
    Unreachable {
        /// How long was waited.
        waited: Duration,
        /// For each address, why it did not answer.
        tried: Vec<String>,
    },
}

impl From<EndpointError> for ConnectError {
    fn from(EndpointError { endpoint, what }: EndpointError) -> ConnectError {
        ConnectError::BadEndpoint { endpoint, what }
    }
}

#[derive(Debug)]
pub(crate) struct Discovery {
    pub nodes: Nodes,
    pub waits: Waits,
    pub beginnings: Arc<Beginnings>,
    pub second_reads: Semaphore,
    file: Option<PathBuf>,
    known: Mutex<Known>,
    refreshing: tokio::sync::Mutex<()>,
    saving: tokio::sync::Mutex<()>,
}

impl Discovery {
    /// Finds the cluster from any one address that answers.
    pub async fn start(seeds: Vec<String>, options: &Options, waits: Waits) -> Result<Arc<Discovery>, ConnectError> {
        let lists = seeds.iter().map(|seed| Endpoint::list(seed)).collect::<Result<Vec<_>, _>>()?;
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
            nodes: Nodes::new(options.connect_timeout, options.connections_per_node),
            waits,
            beginnings: Arc::default(),
            second_reads: Semaphore::new(SECOND_READS),
            file: options.topology_file.clone(),
            known: Mutex::new(Known::new(seeds, topology)),
            refreshing: tokio::sync::Mutex::new(()),
            saving: tokio::sync::Mutex::new(()),
        });
        discovery.told(discovery.find(options)).await?;
        discovery.keep_known();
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
            if self.known().confirmed {
                return Ok(());
            }
            if let Some(error) = self.file_of_another_cluster(begun) {
                return Err(error.into());
            }
            let wait = options.backoff.wait(failures, &mut rng);
            if begun.elapsed() + wait >= options.deadline {
                return Err(ConnectError::Unreachable { waited: begun.elapsed(), tried });
            }
            sleep(wait).await;
        }
        unreachable!("the loop only ends by returning")
    }

    /// Decides which cluster this is where several addresses are given and no file says it: that of most of them, or else of
    /// the first. It must not depend on which node is fastest. Calls leave the nodes that do not work. If none answers, returns why.
    async fn survey(self: &Arc<Self>) -> Option<Vec<String>> {
        let addresses = self.known().addresses(true);
        if self.known().seeds().len() < 2 {
            return None;
        }
        let mut probes: FuturesUnordered<_> = addresses.iter().map(|address| self.probe(address.clone())).collect();
        let (mut answers, mut silent, mut end) = (Vec::new(), Vec::new(), Instant::now() + 2 * PROBE_TIMEOUT);
        while let Ok(Some((address, answer))) = timeout_at(end, probes.next()).await {
            match answer {
                Ok(status) => {
                    end = end.min(Instant::now() + SEEDS_PATIENCE);
                    answers.push((address, status));
                }
                Err(why) => silent.push(format!("{address}: {why}")),
            }
        }
        if answers.is_empty() {
            self.look_up_names().await;
            return Some(silent);
        }
        let ids: Vec<String> = answers.iter().map(|(_, status)| status.cluster_id.clone()).collect();
        answers.sort_by_key(|(address, status)| {
            let others = ids.iter().filter(|id| **id != status.cluster_id).count();
            (others, addresses.iter().position(|given| given == address))
        });
        for (address, status) in answers {
            let works = status.working != Some(false) && !status.leader_address.is_empty();
            match self.learn(&address, status) {
                Ok(_) if works => {}
                Ok(_) => self.leave(&address, Left::ByReads),
                Err(why) => tracing::warn!(address, why, "an address is left aside"),
            }
        }
        None
    }

    async fn look_up_names(&self) {
        let seeds = self.known().seeds().to_vec();
        let found = dns::behind(&seeds).await;
        self.known().take_behind_names(found);
    }

    fn file_of_another_cluster(&self, begun: Instant) -> Option<TopologyError> {
        let known = self.known();
        let strangers = known.strangers()?;
        if !known.only_strangers() && begun.elapsed() < STRANGERS_PATIENCE {
            return None;
        }
        let what = format!(
            "it is of cluster {}, of which no node answers, and {strangers}; nothing was sent there; remove the file if you mean \
             that cluster",
            known.topology.cluster_id
        );
        Some(TopologyError::Malformed { path: self.file.clone().unwrap_or_default(), what })
    }

    pub fn known(&self) -> MutexGuard<'_, Known> {
        self.known.lock().expect("no panic while held")
    }

    /// What is known now.
    pub fn topology(&self) -> Topology {
        self.known().topology.clone()
    }

    /// The address to ask next; `failed` is the one that just failed.
    ///
    /// # Errors
    /// If every address that is known belongs to another cluster by now.
    pub fn pick(&self, from: ReadFrom, failed: Option<&str>, purpose: Purpose) -> Result<String, Refusal> {
        let mut known = self.known();
        known.pick(from, failed, purpose).ok_or_else(|| Refusal::only_strangers(strange(&known)))
    }

    /// Takes note that a node failed. One that could not even be connected to is left until it answers again.
    pub fn failed(self: &Arc<Self>, address: &str, unreachable: bool) {
        self.known().failed(address);
        self.leave(address, if unreachable { Left::ByAll } else { Left::ByReads });
    }

    /// Takes note of whom a node named as the leader while it refused something.
    pub fn hint(&self, leader: &str) {
        match leader.parse::<Endpoint>() {
            Ok(leader) => self.known().topology.leader = Some(leader.into()),
            Err(error) => tracing::warn!(%error, "a node named a leader that is no address"),
        }
    }

    /// Begins a round of questions in the background if the last one is long ago.
    pub fn keep_fresh(self: &Arc<Self>) {
        let stale = {
            let mut known = self.known();
            let stale = known.asked.elapsed() >= FRESH_FOR;
            if stale {
                known.asked = Instant::now();
            }
            stale
        };
        if stale {
            let discovery = self.clone();
            tokio::spawn(async move { discovery.refresh().await });
        }
    }

    /// Asks all known nodes who leads, until one says it. Returns why those did not answer that did not. A caller that waited
    /// while another one's round ran takes that round's result.
    pub async fn refresh(self: &Arc<Self>) -> Vec<String> {
        let before = self.known().rounds;
        let _one_at_a_time = self.refreshing.lock().await;
        let addresses = {
            let mut known = self.known();
            if known.rounds != before {
                return Vec::new();
            }
            known.asked = Instant::now();
            known.addresses(false)
        };
        let mut probes: FuturesUnordered<_> = addresses.into_iter().map(|address| self.probe(address)).collect();
        let mut tried = Vec::new();
        let (mut answered, mut leader_found) = (None, false);
        while let Some((address, result)) = probes.next().await {
            match result.and_then(|status| self.learn(&address, status)) {
                Ok(names_leader) => {
                    answered.get_or_insert(address);
                    leader_found = names_leader;
                }
                Err(why) => {
                    tracing::debug!(address, why, "a node did not say who leads");
                    tried.push(format!("{address}: {why}"));
                }
            }
            if leader_found {
                break;
            }
        }
        drop(probes);
        let members_known = {
            let mut known = self.known();
            known.rounds += 1;
            known.members_known
        };
        if answered.is_none() {
            self.look_up_names().await;
        }
        if let Some(address) = answered {
            let discovery = self.clone();
            let learning = tokio::spawn(async move { discovery.learn_members(&address).await });
            // They are needed before anything is returned only if none are known; and a file is to be made that has them.
            if !members_known {
                let patience = if self.file.is_some() { MEMBERS_TIMEOUT } else { MEMBERS_PATIENCE };
                let _ = timeout(patience, learning).await;
            }
        }
        tried
    }

    /// Asks a node for its status; or why it did not say it, in a few words.
    pub async fn probe(&self, address: String) -> (String, Result<NodeStatus, String>) {
        let result = match self.status(&address, false, PROBE_TIMEOUT).await {
            Ok(StatusResponse { node: Some(status), .. }) => Ok(status),
            Ok(_) => Err("its status is empty".to_owned()),
            Err(refusal) => Err(refusal.cause),
        };
        (address, result)
    }

    /// The status that a node gives. Asked of whatever cluster it is: this is how its id is learnt.
    pub async fn status(&self, address: &str, all_nodes: bool, limit: Duration) -> Result<StatusResponse, Refusal> {
        let end = Instant::now() + limit;
        let node = match timeout_at(end, self.nodes.connect(address)).await {
            Ok(node) => node?,
            Err(elapsed) => return Err(Refusal::unreachable(address, &elapsed)),
        };
        let refusal = match timeout_at(end, node.cluster().status(StatusRequest { all_nodes })).await {
            Ok(Ok(answer)) => return Ok(answer.into_inner()),
            Ok(Err(status)) => Refusal::of(&status, address),
            // Another connection may lead to another node: behind a balancer, or a name with several addresses.
            Err(_) => Refusal::silent(address, limit),
        };
        if refusal.broken {
            self.nodes.forget(&node);
        }
        Err(refusal)
    }

    /// Takes what a node said of itself; whether it named a leader that is to be believed.
    pub fn learn(&self, address: &str, status: NodeStatus) -> Result<bool, String> {
        let mut known = self.known();
        let learnt = known.learn(address, status);
        if known.confirmed {
            self.nodes.belong_to(&known.topology.cluster_id);
        }
        learnt
    }

    /// Asks a node for all members, and keeps them (in the file too).
    async fn learn_members(&self, address: &str) {
        let ours = self.known().topology.cluster_id.clone();
        let members = match self.status(address, true, MEMBERS_TIMEOUT).await {
            Ok(StatusResponse { node: Some(node), members, .. }) if node.cluster_id == ours => members,
            _ => return,
        };
        let mut nodes: Vec<KnownNode> = members
            .into_iter()
            .filter(|member| !member.address.is_empty() && (member.cluster_id.is_empty() || member.cluster_id == ours))
            .map(|member| KnownNode { name: member.name, address: member.address, voter: member.voter })
            .collect();
        if nodes.is_empty() {
            return;
        }
        nodes.sort();
        {
            let mut known = self.known();
            (known.topology.nodes, known.members_known) = (nodes, true);
        }
        self.save().await;
    }

    /// Replaces the topology file if it says something else. A failure is told, and changes nothing else: it is a hint.
    async fn save(&self) {
        let Some(path) = self.file.clone() else { return };
        let _one_at_a_time = self.saving.lock().await;
        let topology = self.topology();
        let saved = tokio::task::spawn_blocking(move || match Topology::load(&path) {
            Ok(Some(old)) if old == topology => Ok(()),
            _ => topology.save(&path),
        });
        if let Ok(Err(error)) = saved.await {
            tracing::warn!(%error, "the topology is not kept");
        }
    }
}

/// Why nothing can be sent, and what to do.
pub(crate) fn strange(known: &Known) -> String {
    format!(
        "this client is of cluster {}, and {}: nothing was sent there; start that cluster's nodes again, or start this program again if you \
         mean the other cluster",
        known.topology.cluster_id,
        known.strangers().unwrap_or_default()
    )
}
