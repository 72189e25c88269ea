//! How a new client finds its cluster.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use calamus_proto::check_database_name;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use tokio::time::{Instant, sleep, sleep_until, timeout, timeout_at};

use crate::discovery::connect_error::ConnectError;
use crate::discovery::elections::Elections;
use crate::discovery::failed_probes::FailedProbes;
use crate::discovery::frozen::{LOOK_AFTER, Patience};
use crate::discovery::questions::Questions;
use crate::discovery::routing::{Avoided, Routing};
use crate::discovery::topology::{Topology, TopologyError};
use crate::discovery::waiting::Diagnostics;
use crate::discovery::{Discovery, MEMBERS_GRACE, PROBE_TIMEOUT};
use crate::model::options::Options;
use crate::model::process::fresh_rng;
use crate::transport::connections::Pool;
use crate::transport::credentials::Credentials;
use crate::transport::endpoint::Endpoint;

/// How long a new client waits for the other given addresses once one has answered.
const SEEDS_GRACE: Duration = Duration::from_millis(100);
/// How long a new client searches for its topology file's cluster while another cluster responds.
const FOREIGN_GRACE: Duration = Duration::from_secs(2);

impl Discovery {
    /// Finds the cluster. One reachable address is enough.
    #[calamus_proto::compiled_once]
    pub async fn start(
        seeds: Vec<String>,
        options: &Options,
        credentials: Credentials,
        diagnostics: Diagnostics,
    ) -> Result<Arc<Discovery>, ConnectError> {
        if let Some(name) = credentials.database() {
            check_database_name(name).map_err(|why| ConnectError::bad_database_name(&why))?;
        }
        let lists = seeds
            .iter()
            .map(|seed| Endpoint::list(seed))
            .collect::<Result<Vec<_>, _>>()?;
        let seeds: Vec<String> = lists.into_iter().flatten().map(String::from).collect();
        let topology = saved_topology(options, &seeds)?;
        if seeds.is_empty() && topology.nodes.is_empty() {
            return Err(ConnectError::NoEndpoints);
        }

        let mut routing = Routing::new(seeds, topology);
        routing.database = credentials.database().map(str::to_owned);
        let discovery = Arc::new(Discovery {
            pool: Pool::new(
                options.connect_timeout,
                options.connections_per_node,
                credentials,
            ),
            diagnostics,
            elections: Elections::default(),
            patience: Patience::default(),
            questions: Questions::default(),
            file: options.topology_file.clone(),
            routing: Mutex::new(routing),
            refreshing: tokio::sync::Mutex::new(()),
            saving: tokio::sync::Mutex::new(()),
        });
        discovery.with_diagnosis(discovery.find(options)).await?;
        if !discovery.is_of_named_database() {
            discovery.refresh_while_idle();
        }
        Ok(discovery)
    }

    #[calamus_proto::compiled_once]
    async fn find(self: &Arc<Self>, options: &Options) -> Result<(), ConnectError> {
        let begun = Instant::now();
        let mut rng = fresh_rng();
        for failures in 1.. {
            let asked_at = Instant::now();
            let failed = match self.survey().await {
                Some(silent) => silent,
                None => self.first_refresh(asked_at).await,
            };
            if self.routing().confirmed {
                let _ = timeout(SEEDS_GRACE, self.look_for_upgraded_member()).await;
                return Ok(());
            }
            if let Some(error) = self.check_file_cluster(begun) {
                return Err(error.into());
            }

            let wait = options.backoff.wait(failures, &mut rng);
            let is_out_of_time = begun.elapsed() + wait >= options.deadline;
            if is_out_of_time || failed.has_refusal {
                return Err(ConnectError::Unreachable {
                    waited: begun.elapsed(),
                    tried: failed.reasons,
                });
            }
            sleep(wait).await;
        }
        unreachable!("the loop only ends by returning")
    }

    /// As [`Self::refresh`], but stops waiting if the cluster works without a silent node, which
    /// delays the member list. The client has been asking since `asked_at`.
    async fn first_refresh(self: &Arc<Self>, asked_at: Instant) -> FailedProbes {
        // A topology file needs the member list.
        if self.file.is_some() {
            return self.refresh().await;
        }
        tokio::select! {
            biased;
            failed = self.refresh() => return failed,
            () = self.elected_meanwhile(asked_at) => {}
            () = self.only_others_are_silent(asked_at) => {}
        }
        if self.routing().members_asked_at.is_none() {
            let discovery = self.clone();
            tokio::spawn(async move { discovery.refresh().await });
        }
        FailedProbes::default()
    }

    /// Resolves if the leader has answered within the time for the member list, and one of the given
    /// addresses has not.
    async fn only_others_are_silent(&self, asked_at: Instant) {
        sleep_until(asked_at + MEMBERS_GRACE).await;
        let has_answered = |address: &String| {
            self.questions
                .with_node(address, |node| node.round_trip.is_some())
        };
        let seeds = self.routing().seeds.clone();
        let has_leader = self.topology().leader.as_ref().is_some_and(has_answered);
        if !has_leader || seeds.iter().all(has_answered) {
            std::future::pending().await
        }
    }

    /// Resolves if a leader is elected during a slow start. The first call would otherwise go to the
    /// leader that was replaced.
    async fn elected_meanwhile(self: &Arc<Self>, asked_at: Instant) {
        sleep_until(asked_at + LOOK_AFTER).await;
        let has_answer = self.routing().confirmed;
        if !has_answer {
            // The first leader that a node names is no news.
            self.elections.later_than(0).await;
        }
        // If the election comes later, the first call need not ask again.
        if let Some(leader) = self.topology().leader {
            self.ask_unless_asked_within(&leader, LOOK_AFTER);
        }
        self.later_leader(self.elections.term(), Instant::now())
            .await;
    }

    /// Probes all given addresses, if there are several, and avoids the unhealthy nodes. Returns
    /// the errors if no node responds.
    ///
    /// Without a topology file this also chooses the cluster: the one that most addresses belong
    /// to, with the earliest address breaking a tie. The choice must not depend on which node
    /// responds first.
    async fn survey(self: &Arc<Self>) -> Option<FailedProbes> {
        let addresses = self.routing().addresses(true);
        if !self.has_several_seeds() {
            return None;
        }

        let mut probes: FuturesUnordered<_> = addresses
            .iter()
            .map(|address| self.probe(address.clone()))
            .collect();
        let mut answers = Vec::new();
        let mut silent = FailedProbes::default();
        let mut end = Instant::now() + 2 * PROBE_TIMEOUT;
        while let Ok(Some((address, answer))) = timeout_at(end, probes.next()).await {
            match answer {
                Ok(status) => {
                    end = end.min(Instant::now() + SEEDS_GRACE);
                    answers.push((address, status));
                }
                Err(error) => silent.add_error(&address, &error),
            }
        }
        if answers.is_empty() {
            self.look_up_names().await;
            return Some(silent);
        }

        // The first answer that is recorded chooses the cluster.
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
            let may_be_opening = status.leader_address.is_empty() && self.is_of_named_database();
            match self.learn(&address, status) {
                Ok(_) if works || may_be_opening => {}
                Ok(_) => self.avoid(&address, Avoided::ByReads),
                Err(why) => tracing::warn!(address, why, "ignoring an address"),
            }
        }
        None
    }

    fn has_several_seeds(&self) -> bool {
        self.routing().seeds.len() > 1
    }

    /// Probes the members of the topology file until an upgraded one answers. Unlike the member
    /// list, that answer does not wait for a node that is down.
    async fn look_for_upgraded_member(&self) {
        if self.has_several_seeds() {
            // The survey has asked them all.
            return;
        }
        let addresses = self.routing().addresses(false).into_iter();
        let mut probes: FuturesUnordered<_> =
            addresses.map(|address| self.probe(address)).collect();
        while self.routing().may_miss_upgraded_member() {
            let Some((address, answer)) = probes.next().await else {
                return;
            };
            if let Ok(status) = answer {
                let _ = self.learn(&address, status);
            }
        }
    }

    fn check_file_cluster(&self, begun: Instant) -> Option<TopologyError> {
        let routing = self.routing();
        let foreign = routing.foreign()?;
        if !routing.only_foreign() && begun.elapsed() < FOREIGN_GRACE {
            return None;
        }
        let what = format!(
            "it belongs to cluster {}, which does not answer, and {foreign}; nothing was sent \
             there; remove the file if you mean that cluster; each database counts as a cluster, \
             and needs its own file",
            routing.topology.cluster_id
        );
        Some(TopologyError::Malformed {
            path: self.file.clone().unwrap_or_default(),
            what,
        })
    }
}

/// Reads the topology file, if there is one. A damaged file is an error only without `seeds`.
fn saved_topology(options: &Options, seeds: &[String]) -> Result<Topology, TopologyError> {
    let Some(path) = &options.topology_file else {
        return Ok(Topology::default());
    };
    match Topology::load(path) {
        Ok(topology) => Ok(topology.unwrap_or_default()),
        Err(error) if seeds.is_empty() => Err(error),
        Err(error) => {
            tracing::warn!(%error, "continuing without the topology file");
            Ok(Topology::default())
        }
    }
}
