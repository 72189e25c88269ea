//! Pulses replace a silent leader. openraft's election timers are off, so nothing else can.

use std::time::Duration;

use calamus_disk::ids::{ClusterId, RaftId};
use calamus_harness::ports::free_address;
use calamus_harness::proxy::{AtHeal, Connections, Directions, Fault, ProxyMesh};
use calamus_kernel::simulated;
use calamus_proto::raft::v1 as wire;
use calamus_proto::raft::v1::raft_client::RaftClient;
use calamus_proto::v1::Consistency;
use futures::FutureExt;
use tokio::runtime::Runtime;
use tonic::Code;

use super::cluster::{TIMEOUT, TestCluster, TestNode, retry};
use super::support::CLUSTER;
use crate::cluster::discovery::discover;
use crate::groups::ConsensusGroups;
use crate::options::{NodeConfig, Reach};
use crate::transport::CertifiedName;
use crate::types;

const NAMES: [&str; 3] = ["n1", "n2", "n3"];

/// Three nodes with proxies between them. The first one leads.
struct Proxied {
    cluster: TestCluster,
    mesh: ProxyMesh,
    runtime: Runtime,
}

impl Proxied {
    fn start() -> Self {
        Self::with_answer_limit(TIMEOUT * 2)
    }

    fn with_answer_limit(answer_limit: Duration) -> Self {
        let runtime = Runtime::new().expect("threads");
        let root = tempfile::tempdir().expect("a temporary directory");
        let addresses = NAMES.map(|_| free_address().expect("a free port"));
        let targets = [0, 1, 2].map(|index| (NAMES[index], addresses[index].as_str()));
        let mesh = runtime.block_on(ProxyMesh::start(&targets, AtHeal::Deliver));
        let mesh = mesh.expect("free ports");
        let [first, second, third] = [0, 1, 2].map(|index| {
            let name = NAMES[index];
            let others = NAMES.into_iter().filter(|other| *other != name);
            let routes = others.map(|to| (to.to_owned(), mesh.address(name, to).to_string()));
            // No lease ends, and no leader gives up by itself, while the test waits.
            let config = NodeConfig {
                election_timeout: Duration::from_secs(1)..TIMEOUT * 2,
                answer_limit,
                read_patience: TIMEOUT,
                reach: Reach::new(routes.collect()),
                ..NodeConfig::default()
            };
            let raft_id = 101 + index as u64;
            TestNode::create_at(root.path(), name, raft_id, &config, &addresses[index])
        });
        first.on(first.node().bootstrap()).expect("an empty log");
        let mut cluster = TestCluster::around(root, first);
        for node in [second, third] {
            cluster.nodes.push(node);
            cluster.join(cluster.nodes.len() - 1, false);
        }
        cluster.wait_until_all_know();
        for node in &cluster.nodes {
            node.node().core().raft.runtime_config().elect(false);
        }
        Self {
            cluster,
            mesh,
            runtime,
        }
    }

    fn delay_links(&self, one_way: Duration) {
        for from in NAMES {
            for to in NAMES.into_iter().filter(|to| *to != from) {
                let delay = Fault::delay(one_way, Duration::ZERO);
                let slowed = self.mesh.proxy(from, to).set(delay);
                self.runtime.block_on(slowed).expect("it listens");
            }
        }
    }

    /// Breaks the connections that node `from` has opened to node `to`, and refuses new ones.
    fn refuse(&self, from: usize, to: usize) {
        let fault = Fault::cut(Connections::Refuse);
        let refused = self.mesh.proxy(NAMES[from], NAMES[to]).set(fault);
        self.runtime.block_on(refused).expect("the proxy runs");
    }

    /// Waits until both followers have a pulse that reports a round trip above `least`. Returns the
    /// leader.
    fn wait_for_pulses(&self, least: Duration) -> usize {
        retry("the followers have pulses", || {
            let leader = self.cluster.leader_index();
            let has_pulses = |index: usize| {
                let pulses = &self.cluster.nodes[index % 3].node().parts().election.pulses;
                pulses.round_trip() > least
            };
            (has_pulses(leader + 1) && has_pulses(leader + 2)).then_some(leader)
        })
    }

    /// Expects a follower to write without node `lost`, and then heals the network.
    fn close_after_failover(self, lost: usize) {
        let others = [1, 2].map(|step| &self.cluster.nodes[(lost + step) % 3]);
        let leader = retry("another node leads", || {
            others.into_iter().find(|node| node.leading().is_some())
        });
        retry("it commits", || leader.put("after", b"value").ok());
        let healed = self.runtime.block_on(self.mesh.heal());
        healed.expect("the proxies listen");
        self.cluster.close();
    }
}

#[simulated]
fn a_leader_that_is_cut_off_is_replaced_and_a_waiting_read_moves_on() {
    let proxied = Proxied::start();
    let leader = proxied.wait_for_pulses(Duration::ZERO);
    let cut = proxied.mesh.isolate(NAMES[leader]);
    proxied.runtime.block_on(cut).expect("the proxies listen");
    let follower = &proxied.cluster.nodes[(leader + 1) % 3];
    let read = follower.on(follower.node().read(Consistency::Linearizable));
    // A read that begins during the election is refused at once.
    if let Some(error) = read.err() {
        assert_ne!(error.reason, crate::error::reason::TIMEOUT, "{error}");
    }
    let followers = [1, 2].map(|step| &proxied.cluster.nodes[(leader + step) % 3]);
    retry("a follower counts its suspicion", || {
        let mut counts = followers.iter().map(|node| node.node().leader_suspicions());
        counts.find(|count| *count > 0)
    });
    proxied.close_after_failover(leader);
}

/// Handshakes would keep a cluster that is short of processor time without a leader.
#[simulated]
fn a_node_looks_for_the_members_on_the_connections_that_are_open() {
    let proxied = Proxied::start();
    let leader = proxied.wait_for_pulses(Duration::ZERO);
    let [seeker, other] = [1, 2].map(|step| (leader + step) % 3);
    let node = &proxied.cluster.nodes[seeker];
    let core = node.node().core();
    let look = || node.on(discover(&core.peers, &core.own_address));
    let link = proxied.mesh.proxy(NAMES[seeker], NAMES[other]);

    assert_eq!(look(), (2, 2));
    let opened = link.counters().connections;
    for _ in 0..10 {
        assert_eq!(look(), (2, 2));
    }
    assert_eq!(link.counters().connections, opened);
    proxied.cluster.close();
}

/// A pre-vote takes longer than the time between two heartbeats, each of which would abort it.
#[simulated]
fn a_deaf_leader_is_replaced_over_long_links() {
    let proxied = Proxied::start();
    let one_way = Duration::from_millis(80);
    proxied.delay_links(one_way);
    let leader = proxied.wait_for_pulses(one_way * 3 / 2);
    for step in [1, 2] {
        let from = NAMES[(leader + step) % 3];
        let cut = proxied.mesh.cut_one_way(from, NAMES[leader]);
        proxied.runtime.block_on(cut).expect("it listens");
    }
    proxied.close_after_failover(leader);
}

/// The pulses measure only the leader's links, so they do not show this delay.
#[simulated]
fn a_deaf_leader_is_replaced_by_voters_that_answer_each_other_slowly() {
    let proxied = Proxied::start();
    let leader = proxied.wait_for_pulses(Duration::ZERO);
    let [one, other] = [1, 2].map(|step| NAMES[(leader + step) % 3]);
    for (from, to) in [(one, other), (other, one)] {
        let delay = Fault::delay(Duration::from_millis(120), Duration::ZERO);
        let slowed = proxied.mesh.proxy(from, to).set(delay);
        proxied.runtime.block_on(slowed).expect("it listens");
        let cut = proxied.mesh.cut_one_way(from, NAMES[leader]);
        proxied.runtime.block_on(cut).expect("it listens");
    }
    proxied.close_after_failover(leader);
}

/// The leader tells its followers that it leads, but none of its own calls arrives.
#[simulated]
fn a_leader_that_answers_but_cannot_call_is_replaced() {
    let proxied = Proxied::start();
    let leader = proxied.wait_for_pulses(Duration::ZERO);
    for step in [1, 2] {
        proxied.refuse(leader, (leader + step) % 3);
    }
    proxied.close_after_failover(leader);
}

#[simulated]
fn followers_that_lose_the_leader_in_turn_change_no_term() {
    let proxied = Proxied::start();
    let leader = proxied.wait_for_pulses(Duration::ZERO);
    let nodes = &proxied.cluster.nodes;
    let vote = nodes[leader].node().core().vote();
    for follower in [1, 2].map(|step| (leader + step) % 3) {
        let member = nodes[follower].node().parts();
        let doubts = || member.election.doubts().doubts(&vote);
        proxied.refuse(follower, leader);
        proxied.refuse(leader, follower);
        retry("it doubts the leader", || doubts().then_some(()));
        // Simulated time for its campaign.
        std::thread::sleep(Duration::from_secs(2));
        assert!(member.core.leader().is_some(), "clients get no hint");
        let healed = proxied.runtime.block_on(proxied.mesh.heal());
        healed.expect("the proxies listen");
        assert_eq!(member.core.vote(), vote);
        retry("it follows again", || {
            (!doubts() && member.election.pulses.trusts(&vote)).then_some(())
        });
    }
    proxied.cluster.close();
}

/// Each outage is long enough for the leader to give a stream up, and too short for HTTP/2's pings
/// to end its connection.
#[simulated]
fn streams_that_the_leader_has_given_up_send_nothing_after_the_outage() {
    let answer_limit = NodeConfig::default().answer_limit;
    let proxied = Proxied::with_answer_limit(answer_limit);
    let leader = proxied.wait_for_pulses(Duration::ZERO);
    let link = proxied.mesh.proxy(NAMES[leader], NAMES[(leader + 1) % 3]);
    let set = |fault| {
        proxied
            .runtime
            .block_on(link.set(fault))
            .expect("it listens")
    };
    // All pauses are in simulated time.
    let idle_bytes = || {
        std::thread::sleep(Duration::from_secs(5));
        let before = link.counters().bytes_to_target;
        std::thread::sleep(Duration::from_secs(5));
        link.counters().bytes_to_target - before
    };

    let at_first = idle_bytes();
    for _ in 0..3 {
        set(Fault::blackhole(Directions::Both, AtHeal::Deliver));
        std::thread::sleep(answer_limit + Duration::from_secs(1));
        set(Fault::pass());
        let now = idle_bytes();
        assert!(now < at_first * 5 / 4, "{at_first} bytes, and then {now}");
    }
    assert_eq!(proxied.cluster.leader_index(), leader);
    proxied.cluster.close();
}

#[simulated]
fn a_leader_that_returns_in_time_is_protected_again() {
    let proxied = Proxied::start();
    let leader = proxied.wait_for_pulses(Duration::ZERO);
    let [voter, rival] = [1, 2].map(|step| &proxied.cluster.nodes[(leader + step) % 3]);
    let core = voter.node().core();
    let vote = core.metrics().vote;
    let grants_pre_vote = || {
        let mut request = wire::VoteRequest::default();
        let (from, to) = (rival.identity.raft_id, voter.identity.raft_id);
        request.envelope = Some(types::envelope(CLUSTER, from, to));
        request.vote = Some(wire::Vote {
            term: vote.leader_id.term + 1,
            node_id: from.0,
            committed: false,
        });
        let metrics = core.metrics();
        let mut longer_log = metrics.last_applied.as_ref().map(types::log_id_to_wire);
        longer_log.as_mut().expect("it has joined").index += 100;
        request.last_log = longer_log;
        voter.on(async {
            let address = format!("http://{}", voter.identity.listen);
            let mut client = RaftClient::connect(address).await.expect("it listens");
            let response = client.pre_vote(request).await.expect("it is a member");
            response.into_inner().granted
        })
    };

    assert!(voter.on(voter.node().parts().election.lease.release(vote)));
    assert!(grants_pre_vote());
    voter.node().parts().election.doubts().begin(vote);
    retry("the voter protects its leader", || {
        (!grants_pre_vote()).then_some(())
    });
    proxied.cluster.close();
}

#[simulated]
fn only_a_leader_of_this_cluster_may_send_pulses() {
    let root = tempfile::tempdir().expect("a temporary directory");
    let node = TestNode::create(root.path(), "n1", 101, &NodeConfig::default());
    let send = |to, node_id, committed| {
        let mut pulse = wire::PulseRequest::default();
        pulse.envelope = Some(types::envelope(CLUSTER, RaftId(77), RaftId(to)));
        pulse.vote = Some(wire::Vote {
            term: 1,
            node_id,
            committed,
        });
        pulse.sent_micros = 5;
        node.on(async {
            let address = format!("http://{}", node.identity.listen);
            let mut client = RaftClient::connect(address).await.expect("it listens");
            let answers = client.pulse(tokio_stream::once(pulse)).await;
            let mut answers = answers.expect("the stream opens").into_inner();
            let answer = answers.message().await.map_err(|status| status.code())?;
            Ok(answer.map(|answer| answer.sent_micros))
        })
    };
    assert_eq!(send(101, 77, true), Ok(Some(5)));
    for (to, node_id, committed) in [(102, 77, true), (101, 78, true), (101, 77, false)] {
        assert_eq!(send(to, node_id, committed), Err(Code::FailedPrecondition));
    }
}

#[simulated]
fn a_pulse_without_a_vote_must_name_its_own_node_and_this_cluster() {
    let root = tempfile::tempdir().expect("a temporary directory");
    let node = TestNode::create(root.path(), "n1", 101, &NodeConfig::default());
    let send = |cluster, name: &str| {
        let mut pulse = wire::PulseRequest::default();
        pulse.envelope = Some(types::envelope(cluster, RaftId(77), RaftId(0)));
        pulse.node = name.to_owned();
        let mut request = tonic::Request::new(tokio_stream::once(pulse));
        request.extensions_mut().insert(CertifiedName("n2".into()));
        node.on(async {
            let mut client = RaftClient::new(node.node().raft_server());
            let answers = client.pulse(request).await;
            let mut answers = answers.expect("the stream opens").into_inner();
            answers.message().await.err().map(|status| status.code())
        })
    };
    assert_eq!(
        send(ClusterId(CLUSTER.0 ^ 1), "n2"),
        Some(Code::FailedPrecondition)
    );
    assert_eq!(send(CLUSTER, ""), Some(Code::FailedPrecondition));
    assert_eq!(send(CLUSTER, "n3"), Some(Code::PermissionDenied));
    let verdicts = ConsensusGroups::of(node.node()).pulses().verdicts();
    assert!(verdicts.borrow().is_empty());
    assert_eq!(send(CLUSTER, "n2"), None);
    assert!(verdicts.borrow().contains_key("n2"));
}

/// A follower gets one heartbeat in each round trip.
#[simulated]
fn long_links_make_neither_the_leader_nor_its_successors_look_silent() {
    let proxied = Proxied::start();
    let one_way = Duration::from_millis(200);
    proxied.delay_links(one_way);
    let leader = proxied.wait_for_pulses(one_way * 3 / 2);
    let core = proxied.cluster.nodes[leader].node().core();
    let follower = &proxied.cluster.nodes[(leader + 1) % 3];
    retry("a heartbeat has taken the long way", || {
        let round_trip = core.last_round_trip(follower.identity.raft_id.0);
        round_trip.filter(|time| *time > one_way * 3 / 2)
    });
    for _ in 0..50 {
        assert!(core.successor_with_space().is_some());
        let member = follower.node().parts();
        let at_once = follower.on(async { member.wait_for_live_leader().now_or_never() });
        assert!(at_once.is_some(), "a write would wait for a read index");
        std::thread::sleep(one_way / 10);
    }
    proxied.delay_links(Duration::ZERO);
    proxied.cluster.close();
}
