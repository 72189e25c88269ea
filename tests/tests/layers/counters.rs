//! Counters on real clusters: killed leaders, new timelines, the commands, and rights.

use std::cell::Cell;
use std::path::Path;

use calamus_client::{Client, Counters, Options};
use calamus_harness::Plan;
use calamus_harness::process::clean_command;
use calamus_harness::serve::SERVE;
use calamus_proto::v1::counters_client::CountersClient;
use calamus_proto::v1::{AddToCounterRequest, CounterAdd, ResetCounterRequest, TxnSession};
use calamus_tests::acknowledged::Ledger;
use calamus_tests::cluster::{Cluster, Setup};
use calamus_tests::wait::{LIMIT, until};
use futures::future::join_all;
use serde_json::{Value, json};

const PROGRAM: &str = env!("CARGO_BIN_EXE_calamus-fault");

/// A cluster of one node, with the backup target `near`.
struct Site(calamus_harness::Cluster);

impl Site {
    fn stopped() -> Site {
        let mut plan = Plan::new(PROGRAM, SERVE);
        plan.nodes = 1;
        let mut cluster = calamus_harness::Cluster::new(plan).unwrap();
        let config = cluster.home().join("node.toml");
        let home = cluster.home().display();
        let target = format!("[backup.targets.near]\nurl = \"file://{home}/backups\"");
        std::fs::write(&config, target).unwrap();
        let flag = format!("--config={}", config.display());
        cluster.node_mut(0).flags.push(flag);
        Site(cluster)
    }

    async fn start() -> Site {
        let mut site = Site::stopped();
        site.0.form().await.unwrap();
        site
    }

    async fn restored_from(backups: &Path) -> Site {
        let mut site = Site::stopped();
        std::os::unix::fs::symlink(backups, site.0.home().join("old")).unwrap();
        site.ok(&format!(
            "restore --from old --to n1 --listen {}",
            site.address()
        ));
        site.restart().await;
        site
    }

    async fn restart(&mut self) {
        self.0.restart(0).unwrap();
        self.0.ready(0).await.unwrap();
    }

    fn address(&self) -> &str {
        self.0.nodes()[0].address()
    }

    /// Runs a command in the site's folder. Returns its exit code, stdout and stderr.
    fn run(&self, line: &str) -> (i32, String, String) {
        let mut command = clean_command(PROGRAM);
        command.args(line.split(' ')).current_dir(self.0.home());
        command.env("CALAMUS_ENDPOINTS", self.address());
        let output = command.output().unwrap();
        let text = |bytes| String::from_utf8(bytes).unwrap();
        (
            output.status.code().unwrap(),
            text(output.stdout),
            text(output.stderr),
        )
    }

    #[track_caller]
    fn ok(&self, line: &str) -> String {
        let (code, stdout, stderr) = self.run(line);
        assert_eq!(code, 0, "{line}: {stderr}");
        stdout.trim_end().to_owned()
    }

    #[track_caller]
    fn fails(&self, line: &str, expected: i32, words: &str) {
        let (code, _, stderr) = self.run(line);
        assert!(
            code == expected && stderr.contains(words),
            "{code}: {stderr}"
        );
    }

    fn write(&self, file: &str, text: &str) {
        std::fs::write(self.0.home().join(file), text).unwrap();
    }

    fn merge_from(&self, other: &Site) -> String {
        self.ok(&format!("counter merge views --from {}", other.address()))
    }

    async fn end(mut self) {
        self.0.end().await.unwrap();
    }
}

fn add_request(name: &str) -> AddToCounterRequest {
    let mut add = CounterAdd::default();
    add.collection = "views".to_owned();
    add.name = name.to_owned();
    add.amount = 1;
    let mut request = AddToCounterRequest::default();
    request.add = Some(add);
    request
}

/// Calls the service, which the client's own `add` does not. Returns the value, or the reason.
async fn call_add(client: &Client, request: AddToCounterRequest) -> Result<String, String> {
    let send = |channel, request| async { CountersClient::new(channel).add(request).await };
    match client.call_idempotent(request, send).await {
        Ok(response) => Ok(response.counter.unwrap().value),
        Err(error) => Err(error.failure().reason.clone()),
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn each_add_counts_once_and_under_one_site_through_killed_leaders() {
    let mut cluster = Cluster::start(Setup::new(PROGRAM).losing()).await;
    let client = cluster.client().await;
    let views = client.counters("views");
    let session = client.session().await.unwrap();
    let mut repeated = add_request("once");
    repeated.session = Some(TxnSession {
        id: session.id(),
        sequence: 1,
        lowest_unanswered: 1,
    });

    let acknowledged = Cell::new(0);
    let is_done = Cell::new(false);
    let count = async || {
        let mut values = Vec::new();
        while !is_done.get() {
            values.push(views.add("hot", 1).await.unwrap());
            acknowledged.set(acknowledged.get() + 1);
        }
        values
    };
    let kill_leaders = async {
        for _ in 0..3 {
            let goal = acknowledged.get() + 100;
            let has_counted = async || (acknowledged.get() >= goal).then_some(());
            until("adds are acknowledged", LIMIT, has_counted).await;
            assert_eq!(call_add(&client, repeated.clone()).await.unwrap(), "1");
            let leader = cluster.leader().await;
            cluster.kill(leader);
            cluster.leader_other_than(leader).await;
            cluster.restart(leader);
            cluster.ready(leader).await;
        }
        is_done.set(true);
    };
    let (values, ()) = tokio::join!(join_all((0..8).map(|_| count())), kill_leaders);

    let mut values = values.concat();
    values.sort_unstable();
    assert!(values.into_iter().eq(1..=acknowledged.get()));
    let hot = views.get("hot").await.unwrap();
    assert_eq!((hot.value, hot.cells.len()), (acknowledged.get(), 1));
    assert_eq!(views.get("once").await.unwrap().value, 1);
    cluster.close(&Ledger::default()).await;
}

#[tokio::test]
#[ignore = "long"]
async fn two_restores_of_one_backup_and_a_recovery_are_sites_of_their_own() {
    let mut old = Site::start().await;
    old.ok("counter add views home 1");
    old.ok(&format!(
        "backup full --target near --node {}",
        old.address()
    ));
    old.ok("counter add views home 20");

    let backups = old.0.home().join("backups");
    let first = Site::restored_from(&backups).await;
    let second = Site::restored_from(&backups).await;
    assert_eq!(first.ok("counter add views home 300"), "301");
    assert_eq!(second.ok("counter add views home 4000"), "4001");

    let cluster_id = old.0.nodes()[0].status().await.unwrap().cluster_id;
    old.0.kill(0);
    old.ok(&format!(
        "cluster recover --dir n1 --i-accept-loss {cluster_id}"
    ));
    old.restart().await;
    assert_eq!(old.ok("counter add views home 50000"), "50021");

    first.merge_from(&old);
    second.merge_from(&first);
    old.merge_from(&second);
    first.merge_from(&old);
    let by_site = old.ok("counter get views home --by-site");
    assert_eq!(by_site.lines().count(), 4, "{by_site}");
    for site in [old, first, second] {
        assert_eq!(site.ok("counter get views home"), "54321");
        assert_eq!(site.ok("counter get views home --by-site"), by_site);
        site.end().await;
    }
}

#[tokio::test]
#[ignore = "long"]
async fn a_promoted_stand_by_is_a_new_site_and_a_merge_brings_back_what_it_has_lost() {
    let mut site = Site::start().await;
    site.ok("counter add views home 1");
    let standby = site.0.add_standby("s1", 0).await.unwrap();
    let there = format!("--endpoints {}", site.0.nodes()[standby].address());
    site.0.equal_states().await.unwrap();
    assert_eq!(
        site.ok(&format!("counter get views home --local {there}")),
        "1"
    );
    site.0.kill(standby);
    site.ok("counter add views home 20");
    site.write("lost.jsonl", &site.ok("counter export views"));
    site.0.kill(0);

    site.0.restart(standby).unwrap();
    let node = &site.0.nodes()[standby];
    until("the stand-by answers", LIMIT, async || {
        node.replica_status().await
    })
    .await;
    site.ok(&format!("standby promote --to {} --yes", node.address()));
    assert_eq!(
        site.ok(&format!("counter add views home 300 {there}")),
        "301"
    );
    site.ok(&format!("counter merge views lost.jsonl {there}"));
    assert_eq!(site.ok(&format!("counter get views home {there}")), "321");
}

#[tokio::test]
#[ignore = "long"]
async fn the_commands_count_reset_export_merge_and_drop() {
    let (east, west) = tokio::join!(Site::start(), Site::start());
    assert_eq!(east.ok("counter add views home"), "1");
    assert_eq!(east.ok("counter add views a\tb -3"), "-3");
    assert_eq!(east.ok("counter list views"), "a\\tb\t-3\nhome\t1");
    assert_eq!(east.ok("counter list views --prefix h --local"), "home\t1");
    assert_eq!(east.ok("counter list"), "views");
    assert_eq!(east.ok("counter get views missing"), "0");
    east.fails("counter export veiws", 4, "no counters");
    east.fails("counter merge views", 2, "required");

    let export = east.ok("counter export views");
    west.write("cut.jsonl", &export[..export.len() - 5]);
    west.fails("counter merge views cut.jsonl", 2, "line 2");
    assert_eq!(west.ok("counter list"), "");
    west.write("views.jsonl", &export);
    let merged = west.ok("counter merge views views.jsonl --prefix h");
    assert_eq!(merged, "merged 1 counter, 1 changed");
    let merged = west.ok("counter merge views views.jsonl --json");
    assert_eq!(
        merged.parse::<Value>().unwrap(),
        json!({ "merged": 2, "changed": 1 })
    );

    // The reset cancels only what the west has seen.
    east.ok("counter add views home 10");
    let reset = west.ok("counter reset views home --json");
    assert_eq!(reset.parse::<Value>().unwrap()["value"], "1");
    assert_eq!(east.merge_from(&west), "merged 2 counters, 1 changed");
    assert_eq!(east.ok("counter get views home"), "10");

    east.fails("counter drop views", 2, "--yes");
    assert_eq!(east.ok("counter drop views --yes"), "dropped 2 counters");
    east.fails("counter drop views --yes", 4, "no counters");
    tokio::join!(east.end(), west.end());
}

/// The reasons for which the calls that concern one counter are refused.
async fn refusals(client: &Client, admin: &Counters, name: &str) -> Vec<String> {
    let views = client.counters("views");
    let counter = admin.get(name).await.unwrap();
    let mut reset = ResetCounterRequest::default();
    let named = reset.counter.insert(Default::default());
    named.collection = "views".to_owned();
    named.name = name.to_owned();
    let send = |channel, request| async { CountersClient::new(channel).reset(request).await };

    let changes = [
        client.call_write(reset, send).await.err(),
        views.reset(name).await.err(),
        views.add(name, 1).await.err(),
        views.merge(&[counter]).await.err(),
    ];
    let reads = [views.get(name).await.err(), views.list(name).await.err()];
    let mut reasons = Vec::from_iter(call_add(client, add_request(name)).await.err());
    reasons.extend(
        changes
            .iter()
            .flatten()
            .map(|error| error.failure().reason.clone()),
    );
    reasons.extend(
        reads
            .into_iter()
            .flatten()
            .map(|error| error.0.reason.clone()),
    );
    reasons
}

#[tokio::test]
#[ignore = "long"]
async fn a_counter_is_granted_like_a_key_and_each_cluster_has_its_own_credentials() {
    let mut site = Site::stopped();
    site.0.secure().unwrap();
    site.0.form().await.unwrap();
    site.write("password", "a long password");
    for line in [
        "role grant some --read --write --tree views --prefix both/",
        "role grant some --read --tree views --prefix read/",
        "role grant some --write --tree views --prefix write/",
        "user add ann --role some --new-password-file password",
        "counter add secret home",
    ] {
        site.ok(&format!("{line} --certs certs/admin"));
    }
    let admin = site
        .0
        .client(Options::default())
        .await
        .unwrap()
        .counters("views");
    let credentials = site.0.certify_user("ann").unwrap();
    let ann = Client::connect_as([site.address()], Options::default(), credentials);
    let ann = ann.await.unwrap();

    for (name, refused, value) in [
        ("both/n", 0, 2),
        ("read/n", 5, 9),
        ("write/n", 7, 9),
        ("n", 7, 9),
    ] {
        admin.add(name, 9).await.unwrap();
        assert_eq!(
            refusals(&ann, &admin, name).await,
            vec!["permission_denied"; refused],
            "{name}"
        );
        assert_eq!(admin.get(name).await.unwrap().value, value);
    }
    assert_eq!(ann.list_counter_collections().await.unwrap(), ["views"]);
    site.fails("counter drop views --yes --certs certs/ann", 1, "may not");

    let plain = Site::start().await;
    std::os::unix::fs::symlink(site.0.home(), plain.0.home().join("far")).unwrap();
    let merge = format!("counter merge views --from {}", site.address());
    let as_ann = "--from-certs far/certs --from-user ann --from-password-file far/password";
    plain.fails(&merge, 1, "--from-certs");
    plain.fails(&format!("{merge} {as_ann}"), 1, "may not");
    plain.ok(&format!("{merge} {as_ann} --prefix read/"));
    assert_eq!(plain.ok("counter list views"), "read/n\t9");
    let back = format!(
        "counter merge views --from {} --certs certs/admin",
        plain.address()
    );
    assert_eq!(site.ok(&back), "merged 1 counter, 0 changed");
    tokio::join!(site.end(), plain.end());
}
