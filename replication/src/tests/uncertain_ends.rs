//! The votes of a node that may have lost the end of its log, and what lowers its ceiling.

use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use calamus_disk::ids::{LogId, RaftId, Term};
use calamus_disk::{Disk, RealDisk};
use calamus_engine::journal::survey;
use calamus_engine::replica::Vote;
use calamus_kernel::simulated;
use calamus_proto::raft::v1 as wire;
use calamus_proto::raft::v1::raft_client::RaftClient;
use tokio::runtime::Runtime;

use super::cluster::{TestNode, retry};
use super::rounds::leader_of_scripted;
use super::scripted::ScriptedPeer;
use super::support::CLUSTER;
use crate::options::NodeConfig;
use crate::types;

/// The term of the node's vote, and so of its ceiling. Its log ends in an earlier one.
const TERM: u64 = 9;
/// This covers many rounds of questions, and the last chance of a node that is given up.
const MANY_ROUNDS: Duration = Duration::from_secs(3);

/// Zeroes what follows the last frame, as if a further write had been there.
fn zero_the_end(directory: &Path) {
    let mut entries = std::fs::read_dir(directory).unwrap();
    let journal = entries.find_map(|entry| {
        let journal = entry.unwrap().path().join("journal");
        journal.exists().then_some(journal)
    });
    let disk: Arc<dyn Disk> = Arc::new(RealDisk::new());
    let found = survey(&disk, &journal.unwrap(), &mut |_, _, _| {}).unwrap();
    let segment = found.segments.last().unwrap();
    let file = std::fs::File::options().write(true).open(&segment.file);
    let offset = found.end.0 % segment.bytes;
    file.unwrap().write_all_at(&[0; 512], offset).unwrap();
}

/// The voter 101 with an uncertain end, and the scripted voters 102 and 103.
struct Scene {
    node: TestNode,
    peers: [ScriptedPeer; 2],
    _runtime: Runtime,
    _root: tempfile::TempDir,
}

type Answers = Vec<Option<wire::VoteResponse>>;

impl Scene {
    fn new() -> Self {
        let root = tempfile::tempdir().unwrap();
        let runtime = Runtime::new().unwrap();
        let (mut node, peers) = leader_of_scripted(root.path(), NodeConfig::default(), &runtime);
        node.put("k", b"v").unwrap();
        retry("the log is durable", || {
            let log = node.engine().log_state();
            (log.durable == log.last).then_some(())
        });
        let vote = Vote {
            term: Term(TERM),
            node: Some(RaftId(102)),
            committed: false,
        };
        let (done, saved) = std::sync::mpsc::channel();
        let done = Box::new(move |result| drop(done.send(result)));
        node.engine().save_vote(vote, done).unwrap();
        saved.recv().unwrap().unwrap();
        node.kill();
        zero_the_end(&node.directory);
        Self {
            node,
            peers,
            _runtime: runtime,
            _root: root,
        }
    }

    /// Restarts the node, and returns its ceiling after the peers have given these answers.
    fn ceiling_after(&mut self, answers: [Answers; 2]) -> Option<LogId> {
        self.node.kill();
        for (peer, answers) in self.peers.iter().zip(answers) {
            peer.answer_surveys(answers);
        }
        self.node.restart();
        std::thread::sleep(MANY_ROUNDS);
        self.ceiling()
    }

    fn ceiling(&self) -> Option<LogId> {
        self.node.node().core().peers.ceiling.get()
    }
}

fn answer(term: u64, node_id: u64, committed: bool, end: LogId) -> Option<wire::VoteResponse> {
    Some(wire::VoteResponse {
        vote: Some(wire::Vote {
            term,
            node_id,
            committed,
        }),
        granted: false,
        last_log: Some(types::plain_log_id_to_wire(end)),
    })
}

fn follower(end: LogId) -> Option<wire::VoteResponse> {
    answer(TERM, 101, false, end)
}

fn silent() -> Answers {
    vec![None]
}

#[simulated]
fn one_peer_lowers_the_ceiling_only_if_it_leads_its_term_or_a_later_one() {
    let mut scene = Scene::new();
    let stored = scene.ceiling_after([silent(), silent()]);
    assert_eq!(stored.map(|ceiling| ceiling.term), Some(Term(TERM)));

    // This log is shorter than the node's own, but more recent.
    let end = LogId::new(TERM - 1, 0);
    for (what, answer, expected) in [
        ("a leader", answer(TERM, 102, true, end), Some(end)),
        ("a follower", answer(TERM, 103, true, end), stored),
        ("a candidate", answer(TERM, 102, false, end), stored),
        (
            "a later leader",
            answer(TERM + 1, 102, true, end),
            Some(end),
        ),
        (
            "an earlier leader",
            answer(TERM - 1, 102, true, end),
            stored,
        ),
    ] {
        let ceiling = scene.ceiling_after([vec![answer], silent()]);
        assert_eq!(ceiling, expected, "{what}");
        assert_eq!(scene.node.engine().log_ceiling(), stored, "{what}");
    }
}

#[simulated]
fn all_voters_lower_the_ceiling_only_in_two_rounds_and_to_their_most_recent_log() {
    let mut scene = Scene::new();
    let stored = scene.ceiling_after([silent(), silent()]);
    let low = LogId::new(TERM - 2, 100);
    let high = LogId::new(TERM - 1, 0);
    for (ends, expected) in [
        (vec![low], stored),
        (vec![low, low], Some(low)),
        (vec![low, high], Some(high)),
        (vec![high, low], Some(high)),
    ] {
        let mut answers: Answers = ends.iter().copied().map(follower).collect();
        answers.push(None);
        let ceiling = scene.ceiling_after([vec![follower(low)], answers]);
        assert_eq!(ceiling, expected, "{ends:?}");
    }
}

#[simulated]
fn a_silent_voter_is_waited_for_until_the_operator_gives_up_exactly_that_one() {
    let mut scene = Scene::new();
    let short = vec![follower(LogId::new(0, 0))];
    let stored = scene.ceiling_after([short, silent()]);
    assert!(stored.is_some());

    scene.node.node().accept_loss(&["n2".to_owned()]).unwrap();
    std::thread::sleep(MANY_ROUNDS);
    assert_eq!(scene.ceiling(), stored);

    scene.node.node().accept_loss(&["n3".to_owned()]).unwrap();
    retry("the ceiling is removed", || {
        let is_erased = scene.node.engine().log_ceiling().is_none();
        (is_erased && scene.ceiling().is_none()).then_some(())
    });
}

#[simulated]
fn no_kind_of_vote_is_granted_to_a_log_below_the_ceiling() {
    let mut scene = Scene::new();
    let end = LogId::new(TERM - 1, 50);
    let answers = || vec![follower(end)];
    assert_eq!(scene.ceiling_after([answers(), answers()]), Some(end));

    let node = &scene.node;
    let mut term = TERM;
    for (last, is_granted) in [
        (LogId::new(TERM - 2, 51), false),
        (LogId::new(TERM - 1, 49), false),
        (end, true),
        (LogId::new(TERM, 49), true),
    ] {
        for kind in ["pre-vote", "vote", "transfer"] {
            term += 1;
            let request = wire::VoteRequest {
                envelope: Some(types::envelope(CLUSTER, RaftId(103), RaftId(101))),
                vote: Some(types::vote_to_wire(&types::RaftVote::new(term, 103))),
                last_log: Some(types::plain_log_id_to_wire(last)),
                leader_transfer: kind == "transfer",
            };
            let response = node.on(async {
                let address = format!("http://{}", node.identity.listen);
                let mut client = RaftClient::connect(address).await.unwrap();
                if kind == "pre-vote" {
                    client.pre_vote(request).await
                } else {
                    client.vote(request).await
                }
            });
            let granted = response.unwrap().into_inner().granted;
            assert_eq!(granted, is_granted, "{kind} for {last}");
        }
    }
}
