//! One schedule for all databases, and restores beside the live one.

use std::path::{Path, PathBuf};

use calamus_client::Client;
use calamus_harness::Node;
use calamus_proto::v1::cluster_client::ClusterClient;
use calamus_proto::v1::{DatabaseState, StatusRequest};
use calamus_tests::cluster::{Cluster, request_for};
use calamus_tests::wait::{LIMIT, until};
use rustix::process::Signal;
use serde_json::Value;

use super::start;

/// Writes a configuration with the target `cold`, which is that folder of `home`.
pub fn configure(home: &Path, schedule: &str) -> PathBuf {
    let file = home.join("node.toml");
    let text = format!(
        "[backup.targets.cold]\nurl = '{}/cold'\n{schedule}",
        home.display()
    );
    std::fs::write(&file, text).unwrap();
    file
}

/// Asserts that a command fails with these words.
pub async fn is_refused(cluster: &Cluster, line: &str, why: &str) {
    let output = cluster.run(line).await;
    let says_why = String::from_utf8_lossy(&output.stderr).contains(why);
    assert!(!output.status.success() && says_why, "{line}: {output:?}");
}

/// Waits until the backups hold this transaction, and returns their last. It opens no database.
async fn backed_up(cluster: &Cluster, place: &str, database: &str, txn_id: u64) -> u64 {
    until("the schedule has taken a backup", LIMIT, async || {
        let output = cluster
            .run(&format!(
                "backup list --at {place} --database {database} --json"
            ))
            .await;
        let listed: Value = serde_json::from_slice(&output.stdout).ok()?;
        let newest = listed["chains"].as_array()?.last()?.as_array()?.last()?;
        newest["end_txn"].as_u64().filter(|last| *last >= txn_id)
    })
    .await
}

async fn value(client: &Client) -> bytes::Bytes {
    client.get("t", "k").await.unwrap().unwrap().value
}

/// The copies can be compared only when no schedule writes.
async fn end(cluster: Cluster, home: &Path) {
    configure(home, "");
    for node in cluster.nodes() {
        node.signal(Signal::HUP).unwrap();
    }
    until("every schedule has ended", LIMIT, async || {
        let has_reloaded = |node: &Node| {
            let log = std::fs::read_to_string(node.log()).unwrap();
            log.contains("the configuration was reloaded")
        };
        let have_reloaded = cluster.nodes().iter().all(has_reloaded);
        let request = StatusRequest { all_nodes: true };
        let status = ClusterClient::new(cluster.nodes()[0].channel())
            .status(request)
            .await
            .ok()?;
        let is_idle = status
            .get_ref()
            .backups
            .iter()
            .all(|one| one.running_on.is_empty());
        (have_reloaded && is_idle).then_some(())
    })
    .await;
    // Each database has its own claims, and a restored one may be in its first backup.
    let admin = cluster.client().await;
    let mut databases = admin.databases().await.unwrap();
    databases.retain(|database| database.state() == DatabaseState::Ready);
    for database in databases {
        let mut client = ClusterClient::new(cluster.channel_to(0, &database.name));
        until("the database's backup has ended", LIMIT, async || {
            let request = StatusRequest { all_nodes: true };
            let backups = client.status(request).await.ok()?.into_inner().backups;
            let is_idle = backups.iter().all(|one| one.running_on.is_empty());
            is_idle.then_some(())
        })
        .await;
    }
    cluster.close_with_databases().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long"]
async fn the_schedule_opens_a_closed_database_and_its_past_is_restored_beside_it() {
    let home = tempfile::tempdir().unwrap();
    let place = format!("{}/cold", home.path().display());
    // The database closes well before its second backup is due.
    let config = configure(home.path(), "incremental_every = '7s'");
    let cluster = start(&[
        ("--config", config.to_str().unwrap()),
        ("--database-idle-s", "1"),
    ])
    .await;
    let shop = cluster.create("shop").await;
    backed_up(&cluster, &place, "shop", 0).await;

    let client = cluster.client_of("shop").await;
    let early = client.put("t", "k", "early").await.unwrap().txn_id;
    let late = client.put("t", "k", "late").await.unwrap().txn_id;
    drop(client);
    cluster.all_closed().await;
    backed_up(&cluster, &place, "shop", late).await;

    let restore = "restore --target cold --as";
    let past = cluster
        .json(&format!("{restore} past --database shop --to-txn {early}"))
        .await;
    assert_ne!(past["cluster_id"], shop.cluster_id);
    assert_eq!(value(&cluster.client_of("past").await).await, "early");
    assert_eq!(value(&cluster.client_of("shop").await).await, "late");
    for (flags, why) in [
        ("past --database shop", "belongs to the database"),
        ("other --database unknown", "databases/unknown.ID"),
        ("other --database ../cold", "cannot name a database"),
    ] {
        is_refused(&cluster, &format!("{restore} {flags}"), why).await;
    }

    cluster
        .json(&format!("backup expire --at {place} --keep-chains 1"))
        .await;
    cluster
        .json(&format!(
            "backup verify --at {place} --database shop.{}",
            shop.id
        ))
        .await;
    let alone = cluster
        .json(&format!(
            "restore --from {place} --database shop --to {place}-alone --to-txn {late}"
        ))
        .await;
    assert_eq!(alone["txn_id"], late);
    end(cluster, home.path()).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long"]
async fn the_schedules_own_notes_cause_no_further_backup() {
    let home = tempfile::tempdir().unwrap();
    let config = configure(home.path(), "incremental_every = '1s'\nkeep_chains = 1");
    let cluster = start(&[
        ("--config", config.to_str().unwrap()),
        ("--database-idle-s", "1"),
    ])
    .await;
    // A database beyond its quota is backed up too.
    let mut request = request_for("shop");
    request.quota.get_or_insert_default().max_bytes = 1;
    cluster.create_with(request).await;
    let place = format!("{}/cold", home.path().display());
    backed_up(&cluster, &place, "shop", 0).await;
    cluster.all_closed().await;

    let at_rest = backed_up(&cluster, &place, "shop", 0).await;
    // The default database never rests, so its backups count the periods.
    let mut of_default = 0;
    for _ in 0..4 {
        of_default = backed_up(&cluster, &place, "default", of_default + 1).await;
    }
    assert_eq!(backed_up(&cluster, &place, "shop", 0).await, at_rest);
    end(cluster, home.path()).await;
}

#[test]
fn a_restore_into_a_directory_ignores_the_variables_of_clients() {
    let home = tempfile::tempdir().unwrap();
    let mut restore = std::process::Command::new(super::BINARY);
    restore
        .current_dir(home.path())
        .args(["restore", "--from", ".", "--to", "new"]);
    let output = restore
        .env("CALAMUS_ENDPOINTS", "")
        .env("CALAMUS_CERTS", "")
        .output()
        .unwrap();
    let said = String::from_utf8_lossy(&output.stderr);
    assert!(said.contains("cannot restore the backups"), "{said}");
}
