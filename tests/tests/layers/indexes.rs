//! Secondary indexes on a cluster: builds through killed leaders, transactions, and the commands.

use std::process::{Command, Output};
use std::time::Duration;

use calamus_client::{Client, IndexDefinition, IndexQuery, IndexState, Op, Txn, TxnError};
use calamus_tests::acknowledged::Ledger;
use calamus_tests::cluster::{Cluster, Setup};
use calamus_tests::wait::until;
use rand::prelude::*;
use rusqlite::Connection;

const BINARY: &str = env!("CARGO_BIN_EXE_calamus-fault");
const LIMIT: Duration = Duration::from_secs(120);
/// More than one range delete may cover.
const DOCUMENTS: u32 = 12_000;
const GROUPS: u32 = 5;

/// Makes the same changes in the tree `t` and in SQLite.
struct Model {
    client: Client,
    sqlite: Connection,
    random: StdRng,
}

impl Model {
    async fn load(cluster: &Cluster, documents: u32) -> Model {
        let seed = std::env::var("CALAMUS_SEED").map_or(1, |seed| seed.parse().unwrap());
        println!("CALAMUS_SEED={seed}");
        let sqlite = Connection::open_in_memory().unwrap();
        sqlite
            .execute_batch("CREATE TABLE t (key TEXT PRIMARY KEY, document TEXT)")
            .unwrap();
        let mut model = Model {
            client: cluster.client().await,
            sqlite,
            random: StdRng::seed_from_u64(seed),
        };
        let puts = (0..documents).map(|number| model.put(number)).collect();
        model.commit(puts).await;
        model
    }

    fn put(&mut self, number: u32) -> Op {
        let key = format!("{number:05}");
        let group = self.random.random_range(0..GROUPS);
        let size = self.random.random_range(-500..500);
        let document = format!(r#"{{"group": {group}, "size": {size}}}"#);
        self.sqlite
            .execute("REPLACE INTO t VALUES (?, ?)", [&key, &document])
            .unwrap();
        Op::put("t", key, document)
    }

    fn delete_three(&self, first: u32) -> Op {
        let start = format!("{first:05}");
        let end = format!("{:05}", first + 3);
        self.sqlite
            .execute("DELETE FROM t WHERE key >= ? AND key < ?", [&start, &end])
            .unwrap();
        Op::delete_range("t", start..end)
    }

    async fn commit(&self, operations: Vec<Op>) {
        let txn = operations.into_iter().fold(Txn::new(), Txn::then);
        self.client.txn(txn.idempotent()).await.unwrap();
    }

    async fn change(&mut self) {
        let mut operations = Vec::new();
        for _ in 0..20 {
            let number = self.random.random_range(0..DOCUMENTS);
            operations.extend([self.delete_three(number), self.put(number)]);
        }
        self.commit(operations).await;
    }

    async fn agrees(&self) -> bool {
        let select = "SELECT key FROM t WHERE document ->> 'group' = ? AND document ->> 'size' >= -450 \
                      ORDER BY document ->> 'size' DESC, key";
        for group in 0..GROUPS {
            let query = IndexQuery::new().equal(group).range(-450..).keys_only();
            let found = self.client.tree("t").index("i").query(query).await.unwrap();
            let mut statement = self.sqlite.prepare(select).unwrap();
            let rows = statement
                .query_map([group], |row| row.get::<_, String>(0))
                .unwrap();
            if !found
                .into_iter()
                .map(|entry| entry.key)
                .eq(rows.map(Result::unwrap))
            {
                return false;
            }
        }
        true
    }
}

fn by_size() -> IndexDefinition {
    IndexDefinition::new().field("group").descending("size")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn a_build_continues_through_killed_leaders_and_agrees_with_sqlite() {
    let mut cluster = Cluster::start(Setup::new(BINARY).losing()).await;
    let mut model = Model::load(&cluster, DOCUMENTS).await;
    let tree = model.client.tree("t");
    let index = tree.index("i");
    let mut leader = cluster.leader().await;
    let created = index.create_with_upgrade(by_size()).await.unwrap();
    assert_eq!(created.status.state, IndexState::Building);
    for _ in 0..3 {
        cluster.kill(leader);
        model.change().await;
        cluster.restart(leader);
        model.change().await;
        leader = cluster.leader().await;
    }
    index.wait_until_ready(LIMIT).await.unwrap();
    assert!(model.agrees().await);

    let document = r#"{"group": 0, "size": 0}"#;
    let lease = model.client.lease(LIMIT).await.unwrap();
    model
        .commit(vec![
            Op::put_leased("t", "leased", document, lease.id()),
            Op::put_expiring("t", "expiring", document, Duration::from_millis(1)),
        ])
        .await;
    assert!(!model.agrees().await);
    lease.revoke().await.unwrap();
    until("the expiry", LIMIT, async || {
        tree.get("expiring").await.unwrap().is_none().then_some(())
    })
    .await;
    assert!(model.agrees().await);

    let at_once = model
        .client
        .txn(Txn::new().then(Op::delete_range("t", ..)))
        .await;
    assert_eq!(at_once.unwrap_err().failure().reason, "txn_too_large");
    assert!(calamus(&cluster, "del t --from 00100").status.success());
    model
        .sqlite
        .execute_batch("DELETE FROM t WHERE key >= '00100'")
        .unwrap();
    assert!(model.agrees().await);
    cluster.close(&Ledger::default()).await;
}

#[tokio::test]
async fn the_model_catches_a_skipped_hook() {
    let setup = Setup::new(BINARY)
        .steady()
        .environment("CALAMUS_MUTANTS", "index_hook_skipped");
    let cluster = Cluster::start(setup).await;
    let model = Model::load(&cluster, 100).await;
    model
        .client
        .tree("t")
        .index("i")
        .create_with_upgrade(by_size())
        .await
        .unwrap();
    assert!(model.agrees().await);
    model
        .commit(vec![model.delete_three(10), model.delete_three(20)])
        .await;
    assert!(!model.agrees().await);
    cluster.abandon();
}

#[tokio::test]
#[ignore = "long"]
async fn a_query_sees_its_transaction_and_guards_a_run_against_phantoms() {
    const DOCUMENT: &str = r#"{"group": 1}"#;
    let cluster = Cluster::start(Setup::new(BINARY).steady()).await;
    let client = cluster.client().await;
    client
        .tree("t")
        .index("i")
        .create_with_upgrade(by_size())
        .await
        .unwrap();
    let group = || IndexQuery::new().equal(1);
    let txn = Txn::new()
        .put("t", "first", DOCUMENT)
        .then(Op::query_index("t", "i", group()));
    let page = client.txn(txn).await.unwrap().index_page(1).unwrap();
    assert_eq!(page.entries[0].key, "first");

    let joins = (0..12).map(|number| {
        client.run(move |txn| async move {
            if txn.query("t", "i", group()).await?.len() < 5 {
                txn.put("t", number.to_string(), DOCUMENT);
            }
            Ok::<_, TxnError>(())
        })
    });
    futures::future::try_join_all(joins).await.unwrap();
    assert_eq!(client.tree("t").count(..).await.unwrap(), 5);
    cluster.close(&Ledger::default()).await;
}

fn calamus(cluster: &Cluster, line: &str) -> Output {
    let mut command = Command::new(BINARY);
    command
        .args(line.split(' '))
        .env("CALAMUS_ENDPOINTS", cluster.addresses().join(","));
    command.output().unwrap()
}

#[tokio::test]
#[ignore = "long"]
async fn the_commands_create_query_export_and_import() {
    let too_old_for_indexes = Setup::new(BINARY)
        .steady()
        .environment("CALAMUS_MUTANTS", "release_0_1_2");
    let cluster = Cluster::start(too_old_for_indexes).await;
    let prints = |line: &str| {
        let output = calamus(&cluster, line);
        assert!(output.status.success(), "{line}: {output:?}");
        String::from_utf8(output.stdout).unwrap()
    };
    let fails = |line: &str, words: &str| {
        let output = calamus(&cluster, line);
        let says_why = String::from_utf8_lossy(&output.stderr).contains(words);
        assert!(!output.status.success() && says_why, "{line}: {output:?}");
    };
    for (key, size) in [("a", -7), ("b", 10), ("c", 9)] {
        prints(&format!(r#"put t {key} {{"land":"NO","size":{size}}}"#));
    }
    fails("index create t i land size:desc", "no way back");
    prints("index create t i land size:desc --upgrade-format");
    assert_eq!(prints("index query t i NO --keys --above -7"), "b\nc\n");
    assert_eq!(
        prints("index query t i NO --keys --reverse --limit 2"),
        "a\nc\n"
    );
    for (line, words) in [
        ("index query t i 7", "holds strings"),
        ("index create t m Land", r#"mean "land""#),
        ("index list --local", r#"mean "land""#),
    ] {
        let output = calamus(&cluster, line);
        let warns = String::from_utf8_lossy(&output.stderr).contains(words);
        assert!(output.status.success() && warns, "{line}: {output:?}");
    }
    prints("index drop t m");
    fails("index create t u land --unique", r#"the same "land""#);
    assert!(prints("index list").contains("failed"));
    prints("index drop t u");
    fails("index drop t u", "there is no index");

    let export = prints("index export");
    prints("index drop t i");
    let file = tempfile::NamedTempFile::new().unwrap();
    let import = format!("index import {}", file.path().display());
    std::fs::write(&file, format!("{export}{}", export.replace("land", "a..b"))).unwrap();
    fails(&import, "line 2");
    assert_eq!(prints("index export"), "");
    std::fs::write(&file, format!("\u{feff}{export}\r\n")).unwrap();
    prints(&import);
    assert_eq!(prints("index export"), export);
    cluster.close(&Ledger::default()).await;
}
