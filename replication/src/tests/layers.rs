//! A layer's requests in a session, on a cluster: repeats, refusals, limits, owners and timeouts.

use std::time::Duration;

use calamus_kernel::simulated;
use calamus_proto::v1::{OpenSessionRequest, ResolveRequest, TxnSession};

use super::cluster::{TestCluster, TestNode, retry};
use crate::error::{Outcome, TxnError, reason};
use crate::layer::{CallOptions, Layer, LayerError, LayerTxn, Layers};

const OWNER: u64 = 7;

/// The layers of every test node.
pub(super) fn all() -> Layers {
    Layers::default().with(Tickets::default())
}

/// Hands out numbers. Its answers include the number of its runs, so that a second run shows.
#[derive(Default)]
struct Tickets {
    runs: u64,
}

#[derive(Clone, PartialEq, prost::Message)]
struct Ticket {
    #[prost(uint64, tag = "1")]
    number: u64,
    #[prost(uint64, tag = "2")]
    runs: u64,
    #[prost(string, tag = "3")]
    padding: String,
}

impl Layer for Tickets {
    const NAME: &str = "tickets";
    type Request = String;
    type Response = Ticket;

    fn run(&mut self, txn: &mut LayerTxn<'_>, request: String) -> Result<Ticket, LayerError> {
        self.runs += 1;
        let mut number = match txn.get("$tickets", b"last")? {
            Some(entry) => u64::from_le_bytes(entry.value.to_vec()?.try_into().expect("8 bytes")),
            None => 0,
        };
        if request.starts_with("take") {
            number += 1;
            txn.put("$tickets", b"last", &number.to_le_bytes())?;
        }
        if request.ends_with("refuse") {
            return Err(LayerError::refused(format!("refused in run {}", self.runs)));
        }
        let padding_bytes = if request.ends_with("much") {
            65 << 10
        } else {
            0
        };
        Ok(Ticket {
            number,
            runs: self.runs,
            padding: "x".repeat(padding_bytes),
        })
    }
}

fn open(cluster: &TestCluster) -> u64 {
    let opened = retry("a session is opened", || {
        let leader = cluster.leader();
        let request = OpenSessionRequest::default();
        leader
            .on(leader.node().open_session_for(request, OWNER))
            .ok()
    });
    opened.session_id
}

fn tag(id: u64, sequence: u64) -> TxnSession {
    TxnSession {
        id,
        sequence,
        lowest_unanswered: 1,
    }
}

fn tagged(id: u64, sequence: u64) -> CallOptions {
    CallOptions::default().session(tag(id, sequence))
}

/// The response and the txn id. Repeats the request while an election may be the cause of an error.
fn ask(node: &TestNode, request: &str, options: &CallOptions) -> Result<(Ticket, u64), TxnError> {
    let request = request.to_owned();
    retry("an answer", || {
        match node.on(node.node().call_with::<Tickets>(&request, options.clone())) {
            Ok(called) => Some(Ok((called.response, called.txn_id))),
            Err(error) if error.retryable || error.reason == reason::LEADER_LOST => None,
            Err(error) => Some(Err(error)),
        }
    })
}

fn tickets_taken(cluster: &TestCluster) -> u64 {
    let (ticket, _) = ask(cluster.leader(), "look", &CallOptions::default()).expect("an answer");
    ticket.number
}

fn kill_the_leader(cluster: &mut TestCluster) -> usize {
    let old = cluster.leader_index();
    cluster.nodes[old].kill();
    cluster.led_by(|leader| leader != old)
}

#[simulated]
fn a_repeat_gets_the_first_answer_from_any_node_and_any_leader() {
    let mut cluster = TestCluster::start(3);
    let options = tagged(open(&cluster), 1);
    let first = ask(&cluster.nodes[1], "take", &options).expect("a ticket");
    assert_eq!(first.0.number, 1);
    assert_ne!(first.1, 0);

    for node in &cluster.nodes {
        assert_eq!(ask(node, "take", &options).as_ref(), Ok(&first));
    }

    kill_the_leader(&mut cluster);
    for node in cluster.nodes.iter().filter(|node| node.node.is_some()) {
        assert_eq!(ask(node, "take", &options).as_ref(), Ok(&first));
    }
    assert_eq!(tickets_taken(&cluster), 1);
    cluster.close();
}

#[simulated]
fn only_the_same_request_with_the_same_tag_is_a_repeat() {
    let cluster = TestCluster::start(1);
    let node = cluster.leader();
    let session = open(&cluster);
    let first = ask(node, "take", &tagged(session, 1)).expect("a ticket");

    let patient = tagged(session, 1).timeout(Duration::from_secs(50));
    assert_eq!(ask(node, "take", &patient), Ok(first));
    let other = ask(node, "take another", &tagged(session, 1)).expect_err("the tag is used");
    assert_eq!(other.reason, reason::SEQUENCE_REUSED);

    ask(node, "take", &tagged(session, 2)).expect("a ticket");
    for _ in 0..2 {
        let request = "take".to_owned();
        node.on(node.node().call::<Tickets>(&request))
            .expect("a ticket");
    }
    assert_eq!(tickets_taken(&cluster), 4);
    cluster.close();
}

#[simulated]
fn the_leader_repeats_a_refusal_and_an_answer_that_changed_nothing() {
    let cluster = TestCluster::start(1);
    let node = cluster.leader();
    let session = open(&cluster);

    let refusal = ask(node, "take and refuse", &tagged(session, 1)).expect_err("refused");
    assert_eq!(refusal.outcome, Outcome::NotCommitted);
    assert_eq!(refusal.reason, reason::LAYER_REFUSED);
    assert_eq!(
        ask(node, "take and refuse", &tagged(session, 1)),
        Err(refusal)
    );

    let seen = ask(node, "look", &tagged(session, 2)).expect("an answer");
    assert_eq!((seen.0.number, seen.1), (0, 0));
    assert_eq!(ask(node, "look", &tagged(session, 2)), Ok(seen));
    cluster.close();
}

#[simulated]
fn a_resolve_makes_a_refusal_final_for_later_leaders() {
    let mut cluster = TestCluster::start(3);
    let session = open(&cluster);
    let options = tagged(session, 1);
    ask(cluster.leader(), "take and refuse", &options).expect_err("refused");
    let resolved = retry("a resolve is answered", || {
        let leader = cluster.leader();
        let transaction = Some(tag(session, 1));
        leader
            .on(leader.node().resolve(ResolveRequest { transaction }))
            .ok()
    });
    assert_eq!(resolved.committed, None);

    let new = kill_the_leader(&mut cluster);
    let error = ask(&cluster.nodes[new], "take and refuse", &options).expect_err("it never runs");
    assert_eq!(error.reason, reason::RESOLVED);
    cluster.close();
}

#[simulated]
fn a_repeat_does_not_run_if_the_response_was_too_large_to_keep() {
    let cluster = TestCluster::start(1);
    let node = cluster.leader();
    let session = open(&cluster);

    let (_, txn_id) = ask(node, "take much", &tagged(session, 1)).expect("a ticket");
    let error = ask(node, "take much", &tagged(session, 1)).expect_err("no response is stored");
    assert_eq!(error.outcome, Outcome::Unknown);
    assert_eq!(error.reason, reason::RESULT_TOO_LARGE);
    assert!(error.message.contains(&format!("txn {txn_id}")), "{error}");

    ask(node, "look at much", &tagged(session, 2)).expect("an answer");
    let error = ask(node, "look at much", &tagged(session, 2)).expect_err("no response is kept");
    assert_eq!(error.outcome, Outcome::NotCommitted);
    assert_eq!(error.reason, reason::RESULT_TOO_LARGE);

    assert_eq!(tickets_taken(&cluster), 1);
    cluster.close();
}

#[simulated]
fn only_the_owner_uses_a_session() {
    let cluster = TestCluster::start(3);
    let session = open(&cluster);
    let own = tagged(session, 1).owner(OWNER);
    let first = ask(&cluster.nodes[1], "take", &own).expect("a ticket");

    for node in &cluster.nodes {
        for (sequence, owner) in [(1, OWNER + 1), (2, OWNER + 1), (1, 0)] {
            let foreign = tagged(session, sequence).owner(owner);
            let error = ask(node, "take", &foreign).expect_err("another owner");
            assert_eq!(error.reason, reason::PERMISSION_DENIED);
        }
        assert_eq!(ask(node, "take", &own).as_ref(), Ok(&first));

        let missing = tagged(session + 1, 1).owner(OWNER);
        let error = ask(node, "take", &missing).expect_err("no such session");
        assert_eq!(error.reason, reason::NO_SUCH_SESSION);
    }
    assert_eq!(tickets_taken(&cluster), 1);
    cluster.close();
}

#[simulated]
fn the_check_of_an_owner_keeps_to_the_timeout_of_its_request() {
    let mut cluster = TestCluster::start(2);
    // Only a quorum can show that this session does not exist.
    let unknown = tagged(open(&cluster) + 1, 1).owner(OWNER);
    let leader = cluster.leader_index();
    cluster.nodes[1 - leader].kill();

    let node = &cluster.nodes[leader];
    let hasty = unknown.timeout(Duration::from_millis(30));
    let answer = node.on(node.node().call_with::<Tickets>(&"take".to_owned(), hasty));
    let error = answer.expect_err("there is no quorum");
    assert_eq!(error.outcome, Outcome::NotCommitted);
    assert_eq!((error.reason, error.retryable), (reason::TIMEOUT, true));
    assert!(error.message.contains("the session's owner"), "{error}");
    cluster.close();
}

#[simulated]
fn a_request_that_timed_out_is_repeated_safely() {
    let cluster = TestCluster::start(1);
    let node = cluster.leader();
    let options = tagged(open(&cluster), 1);

    node.disk.hang_syncs(true);
    let hasty = options.clone().timeout(Duration::from_millis(30));
    let answer = ask(node, "take", &hasty);
    node.disk.hang_syncs(false);
    let error = answer.expect_err("nothing commits without a sync");
    assert_eq!(error.outcome, Outcome::Unknown);
    assert_eq!(error.reason, reason::TIMEOUT);
    assert!(error.message.contains("30 ms"), "{error}");

    let (ticket, _) = ask(node, "take", &options).expect("a ticket");
    assert_eq!(ticket.number, 1);
    assert_eq!(tickets_taken(&cluster), 1);
    cluster.close();
}

#[simulated]
fn a_timeout_never_turns_into_the_default() {
    let millis = |timeout| CallOptions::default().timeout(timeout).timeout_ms();
    assert_eq!(CallOptions::default().timeout_ms(), 0);
    assert_eq!(millis(Duration::ZERO), 1);
    assert_eq!(millis(Duration::from_micros(1_001)), 2);
    assert_eq!(millis(Duration::MAX), u32::MAX);
}
