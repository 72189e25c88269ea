//! How a new leader finds the end of each follower's log.

use calamus_disk::ids::{LogId, LogIndex};
use calamus_kernel::simulated;
use tokio::runtime::Runtime;

use super::cluster::{TestNode, retry};
use super::rounds::leader_of_scripted;
use super::scripted::{Arrived, ScriptedPeer};
use crate::options::NodeConfig;

/// Enough that a bisection would take several steps.
const ENTRIES: u64 = 200;

/// Restarts and re-elects a leader with a long log. Its two peers report `said` entries but have
/// `entries`. Returns the appends to the peer that received less, because one vote decides the
/// election and the other may arrive too late to serve as a hint.
fn elected_again(said: u64, entries: u64) -> (Vec<Arrived>, LogId) {
    let root = tempfile::tempdir().expect("a temporary directory");
    let config = NodeConfig::default();
    let runtime = Runtime::new().expect("threads");
    let (mut node, peers) = leader_of_scripted(root.path(), config, &runtime);
    while last(&node).index.0 + 1 < ENTRIES {
        node.put("k", b"v").expect("it leads");
    }
    let arrived = |peer: &ScriptedPeer| peer.appends().len();
    retry("the peers were sent all", || {
        let has = |peer: &ScriptedPeer| {
            peer.arrived(Arrived {
                last: Some(last(&node)),
                frames: 0,
            })
        };
        peers.iter().all(has).then_some(())
    });
    // The peers are a quorum without the leader, whose kill would lose what it has not synced yet.
    retry("the leader has synced all", || {
        let log = node.engine().log_state();
        (log.durable == log.last).then_some(())
    });
    let before = [arrived(&peers[0]), arrived(&peers[1])];
    let term = node.leading().expect("no other node is elected");
    for peer in &peers {
        peer.set_log(
            said.checked_sub(1)
                .map(|index| node.engine().log_id(LogIndex(index)).expect("it is there")),
            entries,
        );
    }
    node.kill();
    node.restart();
    node.on(node.node().core().raft.trigger().elect(false))
        .expect("the node is running");
    let now = retry("it leads again", || node.leading());
    let end = last(&node);
    assert!(now > term && end.term == now);
    retry("both have all", || {
        peers
            .iter()
            .all(|peer| peer.entries() > end.index.0)
            .then_some(())
    });
    let sent = peers
        .iter()
        .zip(before)
        .map(|(peer, before)| peer.appends().split_off(before));
    (
        sent.min_by_key(|sent| sent.iter().map(|append| append.frames).sum::<usize>())
            .expect("two peers"),
        end,
    )
}

fn last(node: &TestNode) -> LogId {
    node.engine()
        .log_state()
        .last
        .expect("it has its own first entry")
}

#[simulated]
fn an_up_to_date_peer_receives_the_first_entry_at_once() {
    let (appends, end) = elected_again(ENTRIES, ENTRIES);
    // An empty append may be a late one from before the restart.
    let sent: Vec<_> = appends
        .into_iter()
        .filter(|append| append.frames > 0)
        .collect();
    assert_eq!(
        sent.first(),
        Some(&Arrived {
            last: Some(end),
            frames: 1
        }),
        "{sent:?}"
    );
    assert_eq!(sent.len(), 1, "{sent:?}");
}

#[simulated]
fn a_peer_is_sent_what_it_lacks_and_nothing_of_what_it_has() {
    let (appends, _) = elected_again(ENTRIES - 3, ENTRIES - 3);
    let frames: usize = appends.iter().map(|append| append.frames).sum();
    // The first entry of the term is sent twice, because it conflicts at first.
    assert_eq!(frames, 3 + 2, "{appends:?}");
}

/// The log end in a vote is only a hint, which the probe verifies.
#[simulated]
#[ignore = "long"]
fn an_overstated_log_end_is_not_trusted() {
    for entries in [0, 10, ENTRIES - 1] {
        elected_again(ENTRIES, entries);
    }
}

#[simulated]
fn an_empty_peer_receives_the_whole_log() {
    let (appends, end) = elected_again(0, 0);
    let frames: usize = appends.iter().map(|append| append.frames).sum();
    assert!(frames as u64 > end.index.0, "{appends:?}");
}
