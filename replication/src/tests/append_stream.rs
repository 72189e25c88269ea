//! Which responses of the append stream reach openraft.

use std::sync::Arc;

use calamus_disk::ids::LogIndex;
use calamus_kernel::simulated;
use futures::StreamExt;
use openraft::network::{RPCOption, RaftNetworkFactory, RaftNetworkV2};
use openraft::raft::AppendEntriesRequest;
use tokio::runtime::Runtime;

use super::cluster::{TIMEOUT, retry};
use super::restarts::without_timers;
use super::rounds::leader_of_scripted;
use crate::raft::client::Network;
use crate::types::{Entry, NodeInfo, RaftVote};

#[simulated]
fn the_response_to_a_commit_note_is_reported_only_if_it_is_a_refusal() {
    let root = tempfile::tempdir().expect("a temporary directory");
    let runtime = Runtime::new().expect("threads");
    let (node, [follower, _other]) = leader_of_scripted(root.path(), without_timers(), &runtime);
    let core = node.node().core();
    let mut network = Network::new(
        node.engine().clone(),
        Arc::clone(&core.peers),
        without_timers(),
        core.seed_holds.clone(),
        core.commit_notes.clone(),
    );
    let entry = |index: LogIndex| {
        let read = || node.engine().read_frames(index, index.next(), 1);
        let frame = retry("the entry is in the log", || read().ok()?.pop());
        Entry::from_frame(frame).expect("a valid frame")
    };
    let first = entry(LogIndex(0)).log_id;
    let second = entry(LogIndex(1)).log_id;
    let request = |previous, entries| AppendEntriesRequest {
        vote: RaftVote::new_committed(1, 101),
        prev_log_id: Some(previous),
        entries,
        leader_commit: Some(previous),
    };

    for loses_its_log in [false, true] {
        let probe = request(first, Vec::new());
        let append = request(first, vec![entry(LogIndex(1))]);
        let note = request(second, Vec::new());
        node.on(async {
            let (sender, requests) = futures::channel::mpsc::unbounded();
            let mut peer = network.new_client(102, &NodeInfo::default()).await;
            let opening = peer.stream_append(requests, RPCOption::new(TIMEOUT));
            let mut responses = opening.await.expect("it listens");
            for (request, last) in [(probe, first), (append, second)] {
                sender.unbounded_send(request).expect("open");
                let response = responses.next().await.expect("open").expect("reachable");
                assert_eq!(response.expect("accepted"), Some(last));
            }

            if loses_its_log {
                follower.set_log(None, 0);
            }
            sender.unbounded_send(note).expect("open");
            drop(sender);
            let response = responses.next().await;
            assert_eq!(response.is_some(), loses_its_log, "{response:?}");
        });
    }
}
