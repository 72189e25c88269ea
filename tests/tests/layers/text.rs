//! Text indexes on a cluster: builds and folds through killed leaders, the commands, and the rights.

use std::collections::BTreeMap;
use std::process::{Command, Output};
use std::sync::atomic::{AtomicBool, Ordering};

use calamus_client::{Client, IndexState, Op, Options, TextDefinition, TextQuery, Txn, TxnError};
use calamus_proto::v1::change_access_request::Change;
use calamus_proto::v1::{AccessRole, Grant, Range, UserChange};
use calamus_tests::acknowledged::Ledger;
use calamus_tests::cluster::{Cluster, Setup};
use calamus_tests::wait::{LIMIT, until};
use rand::prelude::*;
use rusqlite::Connection;

const BINARY: &str = env!("CARGO_BIN_EXE_calamus-fault");
const DOCUMENTS: u32 = 8000;
/// FTS5 reads them as we do.
const QUERIES: [&str; 6] = [
    "w200",
    "w0 w1",
    "w150 OR w151",
    "w120 NOT w0",
    "w28*",
    "\"w0 w1\"*",
];

/// Makes the same changes in the tree `t` and in SQLite.
struct Model {
    client: Client,
    sqlite: Connection,
    random: StdRng,
}

impl Model {
    async fn new(cluster: &Cluster) -> Model {
        let seed = std::env::var("CALAMUS_SEED").map_or(1, |seed| seed.parse().unwrap());
        println!("CALAMUS_SEED={seed}");
        let sqlite = Connection::open_in_memory().unwrap();
        sqlite
            .execute_batch("CREATE VIRTUAL TABLE t USING fts5(text)")
            .unwrap();
        Model {
            client: cluster.client().await,
            sqlite,
            random: StdRng::seed_from_u64(seed),
        }
    }

    fn put(&mut self, number: u32) -> Op {
        let mut text = String::new();
        for _ in 0..self.random.random_range(1..16) {
            let choices = self.random.random_range(1..300);
            text += &format!("W{} ", self.random.random_range(0..choices));
        }
        let replace = "REPLACE INTO t (rowid, text) VALUES (?, ?)";
        self.sqlite.execute(replace, (number, &text)).unwrap();
        Op::put("t", format!("{number:05}"), text)
    }

    /// Puts every `step`th document, and deletes a range.
    async fn change(&mut self, step: usize) {
        self.sqlite.execute_batch("BEGIN").unwrap();
        let puts = (0..DOCUMENTS).step_by(step).map(|number| self.put(number));
        let txn = puts.fold(Txn::new(), Txn::then);
        let start = self.random.random_range(0..DOCUMENTS - 200);
        let end = start + 200;
        let delete = format!("DELETE FROM t WHERE rowid >= {start} AND rowid < {end}; COMMIT");
        self.sqlite.execute_batch(&delete).unwrap();
        let txn = txn.then(Op::delete_range(
            "t",
            format!("{start:05}")..format!("{end:05}"),
        ));
        self.client
            .txn(txn.idempotent().deadline(LIMIT))
            .await
            .unwrap();
    }

    /// The first query whose matches or scores differ.
    async fn difference(&self) -> Option<&'static str> {
        let index = self.client.tree("t").text_index("i");
        for query in QUERIES {
            let found = index
                .search(TextQuery::new(query).limit(1000).keys_only())
                .await
                .unwrap();
            let select = "SELECT format('%05d', rowid), -bm25(t) FROM t WHERE t MATCH ?";
            let mut select = self.sqlite.prepare(select).unwrap();
            let rows = select.query_map([query], |row| <(String, f64)>::try_from(row));
            let mut expected: BTreeMap<_, _> = rows.unwrap().map(Result::unwrap).collect();
            let all_agree = found.matches.iter().all(|found| {
                let score = expected.remove(str::from_utf8(&found.entry.key).unwrap());
                score.is_some_and(|score| (found.score / score - 1.0).abs() < 1e-9)
            });
            if !all_agree || !expected.is_empty() {
                return Some(query);
            }
        }
        None
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn builds_and_folds_continue_through_killed_leaders_and_agree_with_fts5() {
    let mut cluster = Cluster::start(Setup::new(BINARY).losing()).await;
    let mut model = Model::new(&cluster).await;
    model.change(1).await;
    let index = model.client.tree("t").text_index("i");
    let leader = cluster.leader().await;
    let created = index
        .create_with_upgrade(TextDefinition::new())
        .await
        .unwrap();
    cluster.kill(leader);
    assert_eq!(created.status.state, IndexState::Building);
    model.change(50).await;
    cluster.restart(leader);
    index.wait_until_ready(LIMIT).await.unwrap();
    assert_eq!(model.difference().await, None);

    // Each change makes a fold due, and leaves enough dead documents for merges.
    for step in [2, 3] {
        let leader = cluster.leader().await;
        model.change(step).await;
        model.change(500).await;
        cluster.kill(leader);
        assert_eq!(model.difference().await, None);
        cluster.restart(leader);
    }
    until("the last fold", LIMIT, async || {
        let indexes = model.client.list_text_indexes().await.unwrap();
        (indexes[0].unfolded == 0).then_some(())
    })
    .await;
    assert_eq!(model.difference().await, None);
    cluster.close(&Ledger::default()).await;
}

#[tokio::test]
async fn the_model_catches_a_skipped_hook() {
    let setup = Setup::new(BINARY)
        .steady()
        .environment("CALAMUS_MUTANTS", "index_hook_skipped");
    let cluster = Cluster::start(setup).await;
    let mut model = Model::new(&cluster).await;
    model.change(20).await;
    let index = model.client.tree("t").text_index("i");
    index
        .create_with_upgrade(TextDefinition::new())
        .await
        .unwrap();
    assert_eq!(model.difference().await, None);
    model.change(20).await;
    assert_ne!(model.difference().await, None);
    cluster.abandon();
}

#[tokio::test]
#[ignore = "long"]
async fn a_run_begins_again_if_a_write_changes_what_its_search_has_found() {
    let cluster = Cluster::start(Setup::new(BINARY).steady()).await;
    let client = &cluster.client().await;
    let index = client.tree("t").text_index("i");
    index.create(TextDefinition::new()).await.unwrap();
    let best = || TextQuery::new("wren").limit(1);
    // A first match, one beyond the limit, and a change of the best one.
    for (key, text) in [("a", "wren"), ("b", "a small wren"), ("a", "Wren")] {
        let is_first = &AtomicBool::new(true);
        let run = client.run(|txn| async move {
            let found = txn.search("t", "i", best()).await?;
            if is_first.swap(false, Ordering::Relaxed) {
                client.put("t", key, text).await?;
            }
            // This moves the scores in each attempt, and must not conflict.
            client
                .txn(Txn::new().then(Op::put_next("t", "other", "owl")))
                .await?;
            txn.put("t", "seen", "yes");
            Ok::<_, TxnError>(found)
        });
        let found = run.await.unwrap();
        let now = index.search(best()).await.unwrap();
        assert_eq!(found.total, now.total);
        assert_eq!(found.matches[0].entry, now.matches[0].entry);
    }

    let late = client.run(|txn| async move {
        txn.put("t", "c", "wren");
        txn.search("t", "i", "wren").await
    });
    assert_eq!(
        late.await.unwrap_err().failure().reason,
        "query_after_write"
    );
    cluster.close(&Ledger::default()).await;
}

/// Runs commands in the cluster's folder.
struct Shell<'a>(&'a Cluster);

impl Shell<'_> {
    fn run(&self, line: &str) -> Output {
        let mut command = Command::new(BINARY);
        command.args(line.split(' '));
        command.env("CALAMUS_ENDPOINTS", self.0.addresses().join(","));
        command.current_dir(self.0.home()).output().unwrap()
    }

    fn prints(&self, line: &str) -> String {
        let output = self.run(line);
        assert!(output.status.success(), "{line}: {output:?}");
        String::from_utf8(output.stdout).unwrap()
    }

    fn fails(&self, line: &str, words: &str) {
        let output = self.run(line);
        let says_why = String::from_utf8_lossy(&output.stderr).contains(words);
        assert!(!output.status.success() && says_why, "{line}: {output:?}");
    }
}

#[tokio::test]
#[ignore = "long"]
async fn the_commands_create_search_export_and_import() {
    let cluster = Cluster::start(Setup::new(BINARY).steady()).await;
    let shell = Shell(&cluster);
    let tree = cluster.client().await.tree("t");
    tree.put("a\x1b", r#"{"name": "São Paulo Falls"}"#)
        .await
        .unwrap();
    tree.put("b", r#"{"name": "Sao Paulo"}"#).await.unwrap();
    shell.fails("text create t i name --language elvish", "english");
    shell.prints("text create t i name --language English --skip-other-values");
    assert!(shell.prints("text list").contains("name (english)"));

    assert_eq!(
        shell.prints("text search t i sao paulo --keys"),
        "b\na\\x1b\n"
    );
    assert_eq!(
        shell.prints("text search t i sao NOT fall"),
        "0.00\tb\t{\"name\": \"Sao Paulo\"}\n"
    );
    let second = shell.prints("text search t i pau* --offset 1 --json");
    let second: serde_json::Value = serde_json::from_str(&second).unwrap();
    assert!(second["key"] == "a\x1b" && second["total"] == 2 && second["score"].is_f64());
    let said = shell.run("text search t i title:sao").stderr;
    assert!(String::from_utf8_lossy(&said).contains("\"title\""));
    assert!(shell.prints("text rebuild t i").contains("is ready"));
    assert_eq!(
        shell.prints("text search t i --plain --keys -- sao -falls"),
        "a\\x1b\n"
    );

    let export = shell.prints("text export");
    shell.prints("text drop t i");
    shell.fails("text search t i sao", "has no text index");
    std::fs::write(cluster.home().join("export"), &export).unwrap();
    shell.prints("text import export");
    assert_eq!(shell.prints("text export"), export);
    cluster.close(&Ledger::default()).await;
}

/// Adds a user who may read a range of the tree `t`.
async fn reader(cluster: &Cluster, name: &str, range: Option<Range>) -> Client {
    let grant = Grant {
        read: true,
        tree: "t".to_owned(),
        range,
        ..Grant::default()
    };
    let role = AccessRole {
        name: name.to_owned(),
        grants: vec![grant],
        privileges: Vec::new(),
    };
    let user = UserChange {
        name: name.to_owned(),
        add_roles: vec![name.to_owned()],
        ..UserChange::default()
    };
    let admin = cluster.client().await.cluster();
    admin.change_access(Change::Grant(role)).await.unwrap();
    admin.change_access(Change::AddUser(user)).await.unwrap();
    let credentials = cluster.certify_user(name).unwrap();
    Client::connect_as(cluster.addresses(), Options::default(), credentials)
        .await
        .unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn a_search_needs_to_read_the_whole_tree_and_a_definition_to_write_it() {
    let too_old_for_indexes = Setup::new(BINARY)
        .steady()
        .environment("CALAMUS_MUTANTS", "release_0_1_2");
    let cluster =
        Cluster::start_with(too_old_for_indexes, |cluster| cluster.secure().unwrap()).await;
    let admin = cluster.client().await;
    let index = |client: &Client| client.tree("t").text_index("i");
    let search = || Op::search_text("t", "i", "wren");
    let ann = reader(&cluster, "ann", None).await;
    let upgrade = index(&ann).create_with_upgrade(TextDefinition::new()).await;
    assert!(
        upgrade
            .unwrap_err()
            .to_string()
            .contains("raise the format")
    );
    index(&admin)
        .create_with_upgrade(TextDefinition::new())
        .await
        .unwrap();
    let written = admin
        .txn(Txn::new().put("t", "k", "wren").then(search()))
        .await
        .unwrap();
    assert_eq!(written.text_matches(1).unwrap().total, 1);

    let part = Range {
        prefix: "k".into(),
        ..Range::default()
    };
    let ben = reader(&cluster, "ben", Some(part)).await;
    assert_eq!(index(&ann).search("wren").await.unwrap().total, 1);
    assert_eq!(ann.list_text_indexes().await.unwrap().len(), 1);
    assert_eq!(ben.list_text_indexes().await.unwrap(), []);
    let in_run = ben.run(|txn| async move { txn.search("t", "i", "wren").await });
    for refused in [
        in_run.await.unwrap_err().failure(),
        index(&ann).rebuild().await.unwrap_err().failure(),
        index(&ann)
            .create(TextDefinition::new())
            .await
            .unwrap_err()
            .failure(),
        index(&ann).drop().await.unwrap_err().failure(),
        &index(&ben).status().await.unwrap_err().0,
        &index(&ben).search("wren").await.unwrap_err().0,
        ben.txn(Txn::new().then(search()))
            .await
            .unwrap_err()
            .failure(),
    ] {
        assert_eq!(refused.reason, "permission_denied", "{refused}");
    }
    cluster.close(&Ledger::default()).await;
}
