//! Injects consensus bugs and detects them under network partitions. Each check must also pass
//! without the bug.

use std::time::Duration;

use calamus_client::{Options, Txn};
use calamus_drill::scenario::{self, Settings};
use calamus_drill::verdict::Verdict;
use calamus_harness::{Cluster, Plan};
use calamus_proto::v1::kv_client::KvClient;
use calamus_proto::v1::{Consistency, GetRequest};

/// The maximum number of attempts to detect a bug. The first nearly always succeeds.
const TRIES: u64 = 5;
/// Much longer than any operation in these tests.
const TIMEOUT: Duration = Duration::from_secs(60);

/// Three nodes with these faults.
fn plan(mutants: &str) -> Plan {
    let mut plan = Plan::new(env!("CARGO_BIN_EXE_calamus-fault"), &["drill-node"]);
    plan.environment
        .push(("CALAMUS_MUTANTS".to_owned(), mutants.to_owned()));
    plan
}

/// One round of a scenario on nodes with these faults.
async fn drill(name: &str, mutants: &str, seed: u64) -> Verdict {
    let scenario = scenario::find(name).expect("the scenario exists");
    let settings = Settings {
        plan: plan(mutants),
        rounds: 1,
        seed,
        rate: 600,
        keep: false,
    };
    scenario::run(&scenario, settings, &|_| ())
        .await
        .expect("the scenario runs")
        .verdict
}

async fn is_found(name: &str, mutants: &str, finds: impl Fn(&Verdict) -> Option<String>) {
    for seed in 1..=TRIES {
        let verdict = drill(name, mutants, seed).await;
        if let Some(what) = finds(&verdict) {
            eprintln!("{mutants} is found with seed {seed}: {what:.600}");
            return;
        }
        eprintln!("seed {seed} shows nothing: {:?}", verdict.complaints());
    }
    panic!("{name} does not find {mutants} in {TRIES} rounds: it proves nothing");
}

async fn is_good(name: &str) {
    let verdict = drill(name, "", 1).await;
    assert!(
        verdict.is_good(),
        "{name} with seed {} and no injected bug: {:#?}",
        verdict.seed,
        verdict.complaints()
    );
}

/// Isolates the leader from its peers, but not from clients, and commits a new value on the peers.
/// Returns the result of a linearizable read on the old leader, or `None` if it fails.
async fn read_of_a_leader_that_was_cut_off(mutants: &str) -> Option<Vec<u8>> {
    let tree = "planted";
    let key = "key";
    let mut cluster = Cluster::start(Plan {
        proxied: true,
        ..plan(mutants)
    })
    .await
    .expect("startup succeeds");
    let client = cluster
        .client(Options::default())
        .await
        .expect("the node responds");
    let put = |value: &'static str| {
        client.txn(
            Txn::new()
                .put(tree, key, value)
                .idempotent()
                .deadline(TIMEOUT),
        )
    };
    put("old").await.expect("all are there");
    let leader = cluster.leader().await.expect("a leader exists");
    cluster
        .links()
        .isolate(cluster.name(leader))
        .await
        .expect("the proxies listen");
    // Only another leader can commit it.
    put("new").await.expect("two of three reach each other");
    let address = format!("http://{}", cluster.nodes()[leader].address());
    let mut cut_off = KvClient::connect(address).await.expect("clients reach it");
    let request = GetRequest {
        tree: tree.to_owned(),
        key: key.into(),
        consistency: Consistency::Linearizable.into(),
        at_least: None,
    };
    let answer = tokio::time::timeout(TIMEOUT, cut_off.get(request))
        .await
        .expect("a read is answered or refused");
    Some(
        answer
            .ok()?
            .into_inner()
            .entry
            .expect("it was written")
            .value
            .into(),
    )
}

/// Returns the finding about an unnecessary election, if any.
fn unnecessary_election(verdict: &Verdict) -> Option<String> {
    verdict
        .findings
        .iter()
        .find(|finding| finding.contains("an unnecessary election"))
        .cloned()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_that_reads_without_a_quorum_is_found() {
    for _ in 0..TRIES {
        // Leadership may have moved just before the partition.
        if let Some(read) = read_of_a_leader_that_was_cut_off("read_index_without_quorum").await {
            assert_eq!(read, b"old");
            return;
        }
    }
    panic!("no stale read in {TRIES} rounds: the next test proves nothing");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn a_quorum_check_prevents_stale_reads() {
    assert_eq!(
        read_of_a_leader_that_was_cut_off("").await,
        None,
        "it cannot know what the others have committed"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn elections_without_a_pre_vote_are_found() {
    is_found("cut-follower", "no_pre_vote", unnecessary_election).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn pre_vote_prevents_unnecessary_elections() {
    is_good("cut-follower").await;
}
