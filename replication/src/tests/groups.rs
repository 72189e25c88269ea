//! Several groups on three hosts. The default databases never get a leader, and openraft's timers
//! outlast each test, so every election here is one of `election::failover`.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use calamus_disk::ids::{ClusterId, RaftId};
use calamus_disk::{Disk, LosingDisk, RealDisk};
use calamus_engine::replica::{Engine, NodeIdentity};
use calamus_harness::ports::free_address;
use calamus_harness::proxy::{AtHeal, ProxyMesh};
use calamus_kernel::simulated;
use calamus_proto::DATABASE_PATH_PREFIX;
use calamus_proto::raft::v1 as wire;
use calamus_proto::v1::AddRequest;
use futures::StreamExt;
use parking_lot::Mutex;
use tokio::net::TcpListener;
use tokio::runtime::Runtime;
use tokio_stream::wrappers::TcpListenerStream;
use tonic::body::Body;
use tonic::codegen::{BoxFuture, Service, http};
use tonic::transport::Server;

use super::cluster::{TIMEOUT, TREE, clean_data, retry};
use super::support;
use crate::groups::{ConsensusGroup, ConsensusGroups};
use crate::options::Reach;
use crate::raft::peers::Lane;
use crate::test_requests::{put, txn};
use crate::{Node, NodeConfig, types};

const GROUPS: usize = 4;
const NAMES: [&str; 3] = ["n1", "n2", "n3"];

/// Routes by the prefix of the path, as the server's port does.
#[derive(Clone)]
struct Port {
    default: Node,
    groups: Vec<ConsensusGroup>,
    open: Arc<Mutex<BTreeMap<usize, Node>>>,
}

impl Service<http::Request<Body>> for Port {
    type Response = http::Response<Body>;
    type Error = !;
    type Future = BoxFuture<Self::Response, !>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), !>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, mut request: http::Request<Body>) -> Self::Future {
        let Some(rest) = request.uri().path().strip_prefix(DATABASE_PATH_PREFIX) else {
            return self.default.raft_server().call(request);
        };
        let (id, path) = rest.split_at(rest.find('/').unwrap());
        let number: usize = id.parse().unwrap();
        *request.uri_mut() = path.parse().unwrap();
        if let Some(node) = self.open.lock().get(&number) {
            return node.raft_server().call(request);
        }
        let group = self.groups[number].clone();
        Box::pin(async move { Ok(group.answer_closed(request).await) })
    }
}

struct Host {
    identity: NodeIdentity,
    reach: Reach,
    port: Port,
    accepted: Arc<AtomicUsize>,
    disks: Vec<LosingDisk>,
    runtime: Runtime,
    root: tempfile::TempDir,
}

impl Host {
    fn start(raft_id: u64, address: &str, reach: Reach) -> Self {
        let root = tempfile::tempdir().unwrap();
        let identity = support::identity(raft_id, &format!("n{raft_id}"), address);
        let mut runtime = tokio::runtime::Builder::new_multi_thread();
        let runtime = runtime.worker_threads(1).enable_all().build().unwrap();
        let directory = root.path().join("default");
        let engine = support::create(Arc::new(RealDisk::new()), &directory, &identity);
        let starting = Node::start(engine, NodeConfig::default());
        let default = runtime.block_on(starting).unwrap();
        let groups = ConsensusGroups::of(&default);
        let port = Port {
            default,
            groups: (0..GROUPS)
                .map(|id| groups.group(&id.to_string()))
                .collect(),
            open: Arc::default(),
        };

        let accepted = Arc::new(AtomicUsize::new(0));
        let count = Arc::clone(&accepted);
        let listener = runtime.block_on(TcpListener::bind(address)).unwrap();
        let incoming = TcpListenerStream::new(listener).map(move |socket| {
            count.fetch_add(1, Ordering::Relaxed);
            socket.and_then(|socket| socket.set_nodelay(true).map(|()| socket))
        });
        runtime.spawn(Server::builder().serve_with_incoming(port.clone(), incoming));
        Self {
            identity,
            reach,
            port,
            accepted,
            disks: (0..GROUPS).map(|_| LosingDisk::new()).collect(),
            runtime,
            root,
        }
    }

    fn directory(&self, group: usize) -> PathBuf {
        self.root.path().join(group.to_string())
    }

    /// Opens the copy, which is created if it is missing, and lets it campaign.
    fn open(&self, group: usize, rank: usize) {
        let disk = Arc::new(self.disks[group].clone());
        let directory = self.directory(group);
        let identity = NodeIdentity {
            cluster_id: ClusterId(group as u128 + 1),
            ..self.identity.clone()
        };
        let engine = if directory.exists() {
            Engine::open(disk, &directory, support::options())
                .unwrap()
                .0
        } else {
            support::create(disk, &directory, &identity)
        };
        let config = NodeConfig {
            election_timeout: TIMEOUT..TIMEOUT * 2,
            answer_limit: TIMEOUT * 2,
            reach: self.reach.clone().in_group(self.port.groups[group].clone()),
            ..NodeConfig::default()
        };
        let node = self.runtime.block_on(Node::start(engine, config)).unwrap();
        self.port.open.lock().insert(group, node.clone());
        self.runtime.spawn(async move { node.campaign(rank).await });
    }

    /// Closes the copy, and checks that no task and no stream keeps a part of it.
    fn close(&self, group: usize) {
        let node = self.port.open.lock().remove(&group).unwrap();
        self.runtime.block_on(node.shutdown(false)).unwrap();
        let part = Arc::downgrade(&node.core().peers);
        drop(node);
        until("the copy is released", || part.strong_count() == 0);
        let lock = self.directory(group).join("lock");
        until("its engine is released", || {
            RealDisk::new().lock(&lock).unwrap().is_some()
        });
    }

    fn node(&self, group: usize) -> Node {
        self.port.open.lock()[&group].clone()
    }

    fn write(&self, group: usize, key: &str) {
        let node = self.node(group);
        until("a leader is known", || node.core().leader().is_some());
        let request = txn(vec![put(TREE, key, "value")]);
        let writing = async || tokio::time::timeout(TIMEOUT, node.txn(request.clone())).await;
        retry("a write commits", || {
            self.runtime.block_on(writing()).unwrap().ok()
        });
    }
}

#[track_caller]
fn until(what: &str, holds: impl Fn() -> bool) {
    retry(what, || holds().then_some(()));
}

/// Three hosts, of which the first leads `groups` groups.
fn start(groups: usize) -> Vec<Host> {
    let start = |raft_id| Host::start(raft_id, &free_address().unwrap(), Reach::default());
    form_groups((1..=3).map(start).collect(), groups)
}

/// Like [`start`], with proxies between the hosts. Every follower has had pulses.
fn start_proxied(runtime: &Runtime) -> (Vec<Host>, ProxyMesh) {
    let addresses = NAMES.map(|_| free_address().unwrap());
    let targets = [0, 1, 2].map(|index| (NAMES[index], addresses[index].as_str()));
    let mesh = runtime.block_on(ProxyMesh::start(&targets, AtHeal::Deliver));
    let mesh = mesh.unwrap();
    let hosts = (1..).zip(targets).map(|(raft_id, (name, address))| {
        let others = NAMES.into_iter().filter(|other| *other != name);
        let routes = others.map(|to| (to.to_owned(), mesh.address(name, to).to_string()));
        Host::start(raft_id, address, Reach::new(routes.collect()))
    });
    let hosts = form_groups(hosts.collect(), GROUPS);
    for host in &hosts[1..] {
        for node in (0..GROUPS).map(|group| host.node(group)) {
            let pulses = &node.parts().election.pulses;
            until("it has pulses", || pulses.trusts(&node.core().vote()));
        }
    }
    (hosts, mesh)
}

/// Expects each group to write without the first host, long before a question to it times out.
fn expect_failover(hosts: &[Host]) {
    for group in 0..GROUPS {
        until("another host leads", || {
            hosts[1..].iter().any(|host| host.node(group).leads())
        });
        hosts[1].write(group, "after the cut");
    }
}

fn form_groups(hosts: Vec<Host>, groups: usize) -> Vec<Host> {
    let runtime = &hosts[0].runtime;
    for group in 0..groups {
        for (rank, host) in hosts.iter().enumerate() {
            host.open(group, rank);
        }
        let leader = hosts[0].node(group);
        runtime.block_on(leader.bootstrap()).unwrap();
        for host in &hosts[1..] {
            let request = AddRequest {
                name: host.identity.name.clone(),
                raft_id: host.identity.raft_id.0,
                address: host.identity.advertise.clone(),
                ..AddRequest::default()
            };
            retry("it joins", || {
                runtime.block_on(leader.add(request.clone())).ok()
            });
        }
        let voters = || leader.members().iter().filter(|one| one.voter).count();
        until("all vote", || voters() == 3);
        hosts[1].write(group, "first");
        settle(&hosts, group);
    }
    hosts
}

fn settle(hosts: &[Host], group: usize) {
    until("all have applied the same", || {
        let nodes: Vec<Node> = hosts.iter().map(|host| host.node(group)).collect();
        let last = nodes
            .iter()
            .filter_map(|node| node.engine().log_state().last)
            .max();
        nodes
            .iter()
            .all(|node| node.engine().applied().log_id == last)
    });
}

fn close_and_compare(hosts: &[Host], group: usize) {
    settle(hosts, group);
    let mut leader_last: Vec<&Host> = hosts.iter().collect();
    leader_last.sort_by_cached_key(|host| host.node(group).leads());
    let disk: Arc<dyn Disk> = Arc::new(RealDisk::new());
    let mut files = Vec::new();
    for host in leader_last {
        host.close(group);
        files.push(clean_data(&disk, &host.directory(group)));
    }
    assert!(files.iter().all(|file| *file == files[0]), "group {group}");
}

#[simulated]
fn groups_share_connections_and_outlive_a_hung_copy_and_a_killed_node() {
    let mut hosts = start(GROUPS);
    let accepted = hosts[2].accepted.load(Ordering::Relaxed);
    assert!(accepted <= 4, "{accepted} connections");

    let follower = &hosts[2];
    let stopping = follower.port.default.shutdown(false);
    follower.runtime.block_on(stopping).unwrap();
    follower.disks[0].hang_syncs(true);
    hosts[0].write(0, "hung");
    until("the hung copy lags", || {
        hosts[0].node(0).lagging_members() == ["n3"]
    });
    let hung_at = Instant::now();
    until("the heartbeats of another group are answered", || {
        let node = hosts[0].node(1);
        let interval = node.core().config.heartbeat_interval;
        let age = node.core().progress(3).last_answer;
        age.is_some_and(|age| age + interval < hung_at.elapsed())
    });
    follower.disks[0].hang_syncs(false);

    drop(hosts.remove(0));
    for group in 0..GROUPS {
        hosts[group % 2].write(group, "after the kill");
        close_and_compare(&hosts, group);
    }
}

#[simulated]
fn a_node_that_is_cut_off_is_replaced_in_all_groups() {
    let runtime = Runtime::new().unwrap();
    let (hosts, mesh) = start_proxied(&runtime);
    runtime.block_on(mesh.isolate("n1")).unwrap();
    expect_failover(&hosts);
}

#[simulated]
fn a_deaf_node_is_replaced_in_all_groups() {
    let runtime = Runtime::new().unwrap();
    let (hosts, mesh) = start_proxied(&runtime);
    for from in ["n2", "n3"] {
        runtime.block_on(mesh.cut_one_way(from, "n1")).unwrap();
    }
    expect_failover(&hosts);
}

#[simulated]
fn one_bad_link_costs_no_group_its_leader() {
    let runtime = Runtime::new().unwrap();
    let (hosts, mesh) = start_proxied(&runtime);
    let vote = hosts[0].node(0).core().vote();
    runtime.block_on(mesh.cut("n1", "n2")).unwrap();
    std::thread::sleep(Duration::from_secs(3));
    for node in (0..GROUPS).map(|group| hosts[1].node(group)) {
        assert!(node.leader_suspicions() > 0);
        assert_eq!(node.core().vote(), vote);
        assert!(node.core().leader().is_some(), "it has given its leader up");
    }
}

#[simulated]
fn the_pulses_end_after_the_last_copy_has_closed_and_resume_with_the_next() {
    let hosts = start(1);
    let verdicts = hosts[2].port.groups[0].pulses().verdicts();
    until("pulses arrive", || !verdicts.borrow().is_empty());
    close_and_compare(&hosts, 0);
    until("they have ended", || verdicts.borrow().is_empty());
    hosts[0].open(0, 0);
    hosts[1].open(0, 1);
    until("they arrive again", || !verdicts.borrow().is_empty());
}

#[simulated]
fn copies_close_and_open_alone_and_together() {
    let hosts = start(1);
    let term = hosts[0].node(0).core().term();
    hosts[1].close(0);
    hosts[1].open(0, 0);
    hosts[1].write(0, "a follower has reopened");
    assert_eq!(hosts[1].node(0).core().term(), term);

    hosts[0].close(0);
    hosts[1].write(0, "the leader is closed");
    hosts[0].open(0, 0);
    close_and_compare(&hosts, 0);

    hosts[0].open(0, 0);
    let leader = hosts[0].node(0).core().leader();
    assert!(leader.is_none(), "a stored vote names no leader");
    hosts[1].open(0, 1);
    hosts[0].write(0, "two have reopened");
    hosts[2].open(0, 2);
    close_and_compare(&hosts, 0);
}

#[simulated]
fn a_stream_of_forwarded_writes_keeps_no_copy_from_closing() {
    let hosts = start(2);
    for (group, closing) in [(0, &hosts[0]), (1, &hosts[1])] {
        until("the follower uses its stream", || {
            hosts[1].write(group, "forwarded");
            hosts[1].node(group).forwarding_stats().on_streams > 0
        });
        closing.close(group);
    }
}

#[simulated]
fn a_closed_copy_remembers_what_a_peer_has_promised() {
    let hosts = start(1);
    until("the leader has all promises", || {
        hosts[0].node(0).lagging_members().is_empty()
    });
    let peers = Arc::clone(&hosts[2].node(0).core().peers);
    let engine = hosts[2].node(0).engine().clone();
    let honest = wire::IntroduceRequest {
        envelope: peers.envelope(RaftId(1)),
        vote: engine
            .vote()
            .map(|vote| types::vote_to_wire(&types::to_raft_vote(vote))),
        last_log: engine.log_state().last.map(types::plain_log_id_to_wire),
    };
    let runtime = &hosts[2].runtime;
    let connecting = async { peers.client(RaftId(1), Lane::Control) };
    let mut client = runtime.block_on(connecting).unwrap();
    drop((peers, engine));
    close_and_compare(&hosts, 0);

    let rolled_back = wire::IntroduceRequest {
        last_log: None,
        ..honest.clone()
    };
    let mut contradiction = |request: wire::IntroduceRequest| {
        let answer = runtime.block_on(client.introduce(request)).unwrap();
        answer.into_inner().contradiction
    };
    assert_eq!(contradiction(honest), "");
    assert!(contradiction(rolled_back).contains("it acknowledged the log"));
}
