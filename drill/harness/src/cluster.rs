//! A cluster of real processes on loopback, in a temporary directory.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use calamus_client::{Client, Options};
use calamus_proto::v1::cluster_client::ClusterClient;
use calamus_proto::v1::{Consistency, Entry, FreezeRequest, NodeStatus, Role};
use calamus_tls::Dialer;
use futures::future::join_all;
use rustix::process::Signal;
use tempfile::TempDir;

use crate::node::reports_serving;
use crate::process::{clean_command, tail};
use crate::proxy::{AtHeal, ProxyMesh};
use crate::{Context, Error, LIMIT, Node, Result, Wait, compare, in_time, serve};

/// The lag, in log entries, that still counts as caught up. Under load the lag is rarely zero.
const CAUGHT_UP_ENTRIES: u64 = 64;

/// Describes how to start a cluster.
#[derive(Clone, Debug)]
pub struct Plan {
    /// The binary that the nodes run.
    pub program: PathBuf,
    /// The subcommand that runs a node: `serve` or `drill-node`.
    pub command: Vec<String>,
    /// Extra `serve` flags for every node.
    pub flags: Vec<String>,
    /// Extra environment variables for every node.
    pub environment: Vec<(String, String)>,
    /// The number of nodes.
    pub nodes: usize,
    /// Whether all traffic between nodes passes through proxies.
    pub proxied: bool,
    /// The parent of the cluster's directory. The default is the system's temporary directory.
    pub within: Option<PathBuf>,
}

impl Plan {
    /// Plans three nodes that connect directly.
    pub fn new(program: impl Into<PathBuf>, command: &[&str]) -> Plan {
        Plan {
            program: program.into(),
            command: command.iter().map(|&word| word.to_owned()).collect(),
            flags: Vec::new(),
            // Keep the reserve small: a disk that loses unsynced writes has to write all of it.
            environment: vec![("CALAMUS_RESERVE_MIB".to_owned(), "8".to_owned())],
            nodes: 3,
            proxied: false,
            within: None,
        }
    }
}

/// A cluster. Nodes are numbered from 0, and node k is named n(k+1). Dropping it kills the nodes
/// and removes their files.
///
/// Every method that waits fails if a node exits by itself, or after [`LIMIT`].
pub struct Cluster {
    plan: Plan,
    nodes: Vec<Node>,
    links: Option<ProxyMesh>,
    controlled_disks: bool,
    pub(crate) dialer: Dialer,
    /// The id of the named database in use.
    pub(crate) database_id: Option<String>,
    /// Declared after `nodes`, so that the processes are gone before their files.
    home: TempDir,
}

impl Cluster {
    /// Starts a cluster on [controlled disks](Cluster::control_disks) and waits until all nodes
    /// vote and serve.
    ///
    /// # Errors
    /// If a node does not start or the cluster does not form.
    pub async fn start(plan: Plan) -> Result<Cluster> {
        let mut cluster = Cluster::new(plan)?;
        cluster.control_disks()?;
        cluster.form().await?;
        Ok(cluster)
    }

    /// Creates a cluster of stopped nodes on real disks. The caller can adjust them before it calls
    /// [`Cluster::form`].
    ///
    /// # Errors
    /// If the directory cannot be created or there is no free port.
    pub fn new(plan: Plan) -> Result<Cluster> {
        let home = temporary_home(plan.within.as_deref())?;
        let mut cluster = Cluster {
            plan,
            nodes: Vec::new(),
            links: None,
            controlled_disks: false,
            dialer: Dialer::default(),
            database_id: None,
            home,
        };
        for _ in 0..cluster.plan.nodes {
            cluster.add_node()?;
        }
        Ok(cluster)
    }

    /// Puts all current and future nodes on disks that accept faults and lose unsynced writes in a
    /// kill. On a real disk `kill -9` proves nothing about syncs, because the kernel keeps the
    /// writes of a killed process.
    ///
    /// # Errors
    /// If a control file cannot be written.
    pub fn control_disks(&mut self) -> Result<()> {
        self.controlled_disks = true;
        for node in &mut self.nodes {
            node.control_disk()?;
        }
        Ok(())
    }

    /// Bootstraps the first node, joins the others to it, and waits until all vote and serve.
    ///
    /// # Errors
    /// If a node does not start or the wait fails.
    #[calamus_proto::compiled_once]
    pub async fn form(&mut self) -> Result<()> {
        if self.plan.proxied {
            let nodes: Vec<_> = self
                .nodes
                .iter()
                .map(|node| (node.name(), node.address()))
                .collect();
            // Bytes in flight at a cut arrive when it heals, however late. That is the harder case
            // for the nodes.
            self.links = Some(ProxyMesh::start(&nodes, AtHeal::Deliver).await?);
        }
        self.first_start(0, None, &[])?;
        self.ready(0).await?;
        for node in 1..self.nodes.len() {
            self.rejoin(node, 0)?;
        }
        self.redundant().await?;
        if self.dialer.is_secure() {
            self.enable_access_control().await
        } else {
            Ok(())
        }
    }

    /// All nodes, running or not.
    pub fn nodes(&self) -> &[Node] {
        &self.nodes
    }

    /// One node, to change its flags or environment.
    pub fn node_mut(&mut self, node: usize) -> &mut Node {
        &mut self.nodes[node]
    }

    /// The nodes that were not removed, without replicas and stand-by nodes.
    pub fn members(&self) -> Vec<&Node> {
        let mut members = self.copies();
        members.retain(|node| !node.is_replica);
        members
    }

    /// The members, the replicas and the stand-by nodes.
    pub fn copies(&self) -> Vec<&Node> {
        self.nodes.iter().filter(|node| node.belongs()).collect()
    }

    /// A node's name.
    pub fn name(&self, node: usize) -> &str {
        self.nodes[node].name()
    }

    /// The HOST:PORT of every node.
    pub fn addresses(&self) -> Vec<String> {
        self.nodes
            .iter()
            .map(|node| node.address().to_owned())
            .collect()
    }

    /// The directory of every member and replica.
    pub fn directories(&self) -> Vec<PathBuf> {
        self.copies()
            .iter()
            .map(|node| node.directory().to_owned())
            .collect()
    }

    /// All nodes except `node`.
    pub fn others(&self, node: usize) -> Vec<usize> {
        (0..self.nodes.len())
            .filter(|other| *other != node)
            .collect()
    }

    /// The directory that holds the nodes' directories and logs.
    pub fn home(&self) -> &Path {
        self.home.path()
    }

    /// The proxies between the nodes.
    ///
    /// # Panics
    /// Unless [`Plan::proxied`] is set.
    pub fn links(&self) -> &ProxyMesh {
        self.links.as_ref().expect("the plan enables proxies")
    }

    /// Removes all network faults.
    ///
    /// # Errors
    /// If a proxy cannot listen again.
    pub async fn heal(&self) -> Result<()> {
        let Some(links) = &self.links else {
            return Ok(());
        };
        Ok(links.heal().await?)
    }

    /// Connects a client that knows all addresses.
    ///
    /// # Errors
    /// If no node responds.
    pub async fn client(&self, options: Options) -> Result<Client> {
        Client::connect_as(self.addresses(), options, self.credentials())
            .await
            .context("cannot connect to the cluster")
    }
}

/// Starting and stopping nodes.
///
/// # Errors
/// These methods fail if the operating system rejects a step: starting or signalling a process,
/// reserving a port, or changing a file.
impl Cluster {
    pub(crate) fn command(&self, node: usize) -> std::process::Command {
        let Plan {
            program,
            command,
            flags,
            environment,
            ..
        } = &self.plan;
        let mut command = serve::command(
            clean_command(program),
            command,
            self.nodes[node].directory(),
        );
        command.args(flags).envs(environment.clone());
        if let Some(links) = &self.links {
            for other in self.others(node).into_iter().map(|other| self.name(other)) {
                let proxy = links.address(self.name(node), other);
                command.args(["--reach", &format!("{other}={proxy}")]);
            }
        }
        command
    }

    /// Adds a stopped node and returns its number.
    pub fn add_node(&mut self) -> Result<usize> {
        let name = format!("n{}", self.nodes.len() + 1);
        let node = Node::new(self.home(), &name)?;
        self.adopt(node)
    }

    /// Adds a stopped node that the caller has created, and returns its number.
    pub fn adopt(&mut self, mut node: Node) -> Result<usize> {
        if self.controlled_disks {
            node.control_disk()?;
        }
        node.call_with(&self.dialer)?;
        self.nodes.push(node);
        if self.dialer.is_secure() {
            self.certify_node(self.nodes.len() - 1)?;
        }
        Ok(self.nodes.len() - 1)
    }

    /// Starts a node without a database. It joins through `host`, or else bootstraps. `flags` apply
    /// to this start only.
    pub fn first_start(&mut self, node: usize, host: Option<usize>, flags: &[&str]) -> Result<()> {
        let address = |node: usize| self.nodes[node].address();
        let mut command = self.command(node);
        let identity = serve::first_start(self.name(node), address(node), host.map(address));
        command.args(identity).args(flags);
        self.nodes[node].start(command)
    }

    /// Starts a new node that joins through `host`, and returns its number.
    pub fn grow(&mut self, host: usize) -> Result<usize> {
        let node = self.add_node()?;
        self.first_start(node, Some(host), &[])?;
        Ok(node)
    }

    /// Like [`Cluster::grow`], but the node remains a learner until it is promoted.
    pub fn grow_learner(&mut self, host: usize) -> Result<usize> {
        let node = self.add_node()?;
        self.first_start(node, Some(host), &["--as", "learner"])?;
        Ok(node)
    }

    /// Starts a stopped node on its existing directory.
    pub fn restart(&mut self, node: usize) -> Result<()> {
        let command = self.command(node);
        self.nodes[node].start(command)
    }

    /// Starts a wiped node under its old name. It joins through `host`.
    pub fn rejoin(&mut self, node: usize, host: usize) -> Result<()> {
        self.first_start(node, Some(host), &[])
    }

    /// Kills a node with SIGKILL.
    pub fn kill(&mut self, node: usize) {
        self.nodes[node].kill();
    }

    /// Kills all nodes at once, by first freezing them within microseconds of each other. Killing
    /// them in turn would give the last ones time to sync the writes that they have acknowledged.
    pub async fn kill_all(&mut self) -> Result<()> {
        for node in &self.nodes {
            node.signal(Signal::STOP)?;
        }
        for process in self.nodes.iter().filter_map(Node::process) {
            process.is_frozen().await?;
        }
        for node in &mut self.nodes {
            node.kill();
        }
        Ok(())
    }

    /// Kills a node and removes its directory.
    pub fn wipe(&mut self, node: usize) -> Result<()> {
        self.nodes[node].wipe()
    }

    /// Shuts a node down with `signal`. Fails unless it exits with code 0.
    pub async fn terminate(&mut self, node: usize, signal: Signal) -> Result<()> {
        self.nodes[node].terminate(signal, LIMIT).await
    }

    /// Wipes a node that was removed from the cluster, and excludes it from all later waits and
    /// comparisons.
    pub fn forget(&mut self, node: usize) -> Result<()> {
        self.wipe(node)?;
        self.nodes[node].retired = true;
        Ok(())
    }
}

/// Observing and waiting.
///
/// # Errors
/// These methods fail if a node has exited by itself, or after waiting for [`LIMIT`].
impl Cluster {
    async fn until<T>(
        &mut self,
        what: &str,
        mut poll: impl AsyncFnMut(&mut Cluster) -> Option<T>,
    ) -> Result<T> {
        let wait = Wait::until(what);
        loop {
            self.check_running()?;
            if let Some(found) = poll(self).await {
                return Ok(found);
            }
            wait.pause().await?;
        }
    }

    /// Checks that no node has exited by itself.
    pub fn check_running(&mut self) -> Result<()> {
        for node in &mut self.nodes {
            node.check_running()?;
        }
        Ok(())
    }

    /// Each node's own status, or `None` if it does not respond.
    pub async fn statuses(&self) -> Vec<Option<NodeStatus>> {
        join_all(self.nodes.iter().map(Node::status)).await
    }

    /// The leader with the highest term. A partitioned node may still consider itself the leader of
    /// an older term.
    pub async fn leader_now(&self) -> Option<usize> {
        let statuses = self.statuses().await;
        let mut leaders = Vec::new();
        for (node, status) in statuses.into_iter().enumerate() {
            if let Some(status) = status
                && status.role() == Role::Leader
            {
                leaders.push((status.term, node));
            }
        }
        leaders.into_iter().max().map(|(_, node)| node)
    }

    /// Waits for a leader and returns it.
    pub async fn leader(&mut self) -> Result<usize> {
        self.until("a node leads", async |cluster| cluster.leader_now().await)
            .await
    }

    /// Waits until a node serves.
    pub async fn ready(&mut self, node: usize) -> Result<()> {
        let what = format!("{} is ready", self.name(node));
        self.until(&what, async move |cluster| {
            let channel = cluster.nodes[node].channel_of_default();
            reports_serving(channel).await.then_some(())
        })
        .await
    }

    /// Waits until a node knows that it is a member, voting or not. Returns its status.
    pub async fn admitted(&mut self, node: usize) -> Result<NodeStatus> {
        let what = format!("{} is a member", self.name(node));
        let inside =
            |status: &NodeStatus| !matches!(status.role(), Role::Outside | Role::Unspecified);
        self.until(&what, async move |cluster| {
            cluster.nodes[node].status_of_default().await.filter(inside)
        })
        .await
    }

    /// Waits until a node votes and serves.
    pub async fn joined(&mut self, node: usize) -> Result<()> {
        let what = format!("{} votes", self.name(node));
        self.until(&what, async move |cluster| {
            let status = cluster.nodes[node].status_of_default().await?;
            status.voter.then_some(())
        })
        .await?;
        self.ready(node).await
    }

    /// Waits until every member votes, serves, has no damage and has caught up. Returns the time
    /// waited.
    pub async fn redundant(&mut self) -> Result<Duration> {
        let began = Instant::now();
        self.until(
            "every node votes, serves and has caught up",
            async move |cluster| {
                let statuses = statuses_of(cluster.members()).await?;
                if !are_healthy(&statuses) {
                    return None;
                }
                // The next fault must not take the quorum of the catalog either.
                if cluster.database().is_some() && !is_default_healthy(cluster.members()).await {
                    return None;
                }
                let serving = join_all(cluster.members().into_iter().map(Node::is_serving)).await;
                if serving.contains(&false) {
                    return None;
                }
                Some(began.elapsed())
            },
        )
        .await
    }
}

/// The status of each node, if all respond.
async fn statuses_of(nodes: Vec<&Node>) -> Option<Vec<NodeStatus>> {
    let statuses = join_all(nodes.into_iter().map(Node::status)).await;
    statuses.into_iter().collect()
}

async fn is_default_healthy(members: Vec<&Node>) -> bool {
    let statuses = join_all(members.into_iter().map(Node::status_of_default)).await;
    let statuses: Option<Vec<_>> = statuses.into_iter().collect();
    statuses.is_some_and(|statuses| are_healthy(&statuses))
}

/// Verifying the cluster at the end of a run.
impl Cluster {
    /// Waits until all members and replicas have applied their whole log, up to the same index.
    /// Returns that index and the digest.
    ///
    /// # Errors
    /// If the wait fails or the digests differ.
    pub async fn equal_states(&mut self) -> Result<(u64, String)> {
        let converged = self.until("all nodes have applied the same entries", async |cluster| {
            let copies = cluster.copies().into_iter();
            let (standbys, serving): (Vec<_>, Vec<_>) =
                copies.partition(|node| cluster.has_standby_copy(node));
            let statuses = statuses_of(serving).await?;
            let index = statuses.first()?.applied?.index;
            for node in standbys {
                if cluster.progress_of(node).await?.last_log?.index != index {
                    return None;
                }
            }
            let mut positions = statuses
                .iter()
                .flat_map(|node| [node.applied, node.last_log]);
            let is_equal = positions.all(|position| position.is_some_and(|at| at.index == index));
            if !is_equal {
                return None;
            }
            Some((index, statuses))
        });
        let (index, statuses) = converged.await?;
        let digests: Vec<_> = statuses
            .iter()
            .map(|node| (&node.name, &node.digest))
            .collect();
        if digests.iter().any(|(_, digest)| *digest != digests[0].1) {
            return Err(Error::new(format!(
                "the digests at index {index} differ: {digests:?}"
            )));
        }
        Ok((index, digests[0].1.clone()))
    }

    /// Stops writes on all members, then calls [`Cluster::equal_states`].
    ///
    /// # Errors
    /// If a member does not respond, or the members do not reach the same state.
    pub async fn settle(&mut self) -> Result<(u64, String)> {
        for node in self.members() {
            let mut client = ClusterClient::new(node.channel());
            let frozen = in_time(client.freeze(FreezeRequest { frozen: true })).await;
            frozen.context(format!("cannot stop writes on {}", node.name()))?;
        }
        self.equal_states().await
    }

    /// Reads all entries of a tree locally on one node.
    ///
    /// # Errors
    /// If the node rejects the scan or does not respond.
    pub async fn scan(&self, node: usize, tree: &str) -> Result<Vec<Entry>> {
        self.nodes[node]
            .scan(tree, Consistency::Local)
            .await
            .context(format!("cannot scan {}", self.name(node)))
    }

    /// Shuts all running nodes down. The leader stops last, so that there is no election.
    ///
    /// # Errors
    /// If there is no leader, or a node does not exit with code 0.
    pub async fn shut_down(&mut self) -> Result<()> {
        let leader = self.leader().await?;
        for node in self.others(leader).into_iter().chain([leader]) {
            if self.nodes[node].process().is_some() {
                self.terminate(node, Signal::USR1).await?;
            }
        }
        Ok(())
    }

    /// Shuts the cluster down, checks each member's directory and compares the data files. Returns
    /// their number.
    ///
    /// # Errors
    /// The first failed step or difference.
    pub async fn end(&mut self) -> Result<usize> {
        self.shut_down().await?;
        let program = self.plan.program.clone();
        let copies = self.copies().into_iter();
        let directories: Vec<_> = copies.map(|node| self.directory_of_copy(node)).collect();
        let compare =
            move || compare::clean_and_equal(&program, &directories).map(|()| directories.len());
        tokio::task::spawn_blocking(compare)
            .await
            .context("cannot compare the nodes' files")?
    }

    /// The name of each node and the end of its log.
    pub fn log_tails(&self) -> Vec<(String, String)> {
        self.nodes
            .iter()
            .map(|node| (node.name().to_owned(), tail(node.log())))
            .collect()
    }

    /// Keeps the files when the cluster is dropped. Returns their directory.
    pub fn keep_files(&mut self) -> &Path {
        self.home.disable_cleanup(true);
        self.home()
    }

    /// Kills the nodes and keeps their files. Returns their directory.
    pub fn keep(self) -> PathBuf {
        self.home.keep()
    }
}

/// Whether nodes with these applied indexes count as caught up with each other while writes
/// continue.
pub fn caught_up(mut applied: impl Iterator<Item = u64> + Clone) -> bool {
    let newest = applied.clone().max().unwrap_or(0);
    applied.all(|index| index + CAUGHT_UP_ENTRIES >= newest)
}

/// Whether all these nodes vote, know a leader, have no damage and have caught up.
fn are_healthy(statuses: &[NodeStatus]) -> bool {
    let is_sound = |node: &NodeStatus| node.voter && !node.leader.is_empty() && node.damaged == 0;
    let applied = statuses
        .iter()
        .map(|node| node.applied.map_or(0, |applied| applied.index));
    statuses.iter().all(is_sound) && caught_up(applied)
}

pub(crate) fn temporary_home(within: Option<&Path>) -> Result<TempDir> {
    let within = within.map_or_else(std::env::temp_dir, Path::to_owned);
    TempDir::with_prefix_in("calamus-cluster-", within)
        .context("cannot create a directory for the cluster")
}
