//! `check`, `salvage` and `cluster recover` on directories that hold named databases.

use std::fs;
use std::path::Path;

use calamus_harness::process::{Process, clean_command};
use calamus_proto::v1::DatabaseInfo;
use calamus_tests::cluster::{Cluster, request_for};
use calamus_tests::wait::{LIMIT, until};
use rustix::process::Signal;
use serde_json::Value;

use super::{BINARY, get, put, start};

/// Runs a command, asserts its exit code, and returns all that it has printed.
async fn says(cluster: &Cluster, line: &str, code: i32) -> String {
    let output = cluster.run(line).await;
    let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
    assert_eq!(output.status.code(), Some(code), "{line}: {text}");
    text
}

async fn report(cluster: &Cluster, line: &str, code: i32) -> Value {
    let text = says(cluster, &format!("{line} --json"), code).await;
    serde_json::from_str(&text).expect(&text)
}

/// Reads the report, and confirms it.
async fn recover(cluster: &Cluster, flags: &str, code: i32) -> Value {
    let line = format!("cluster recover {flags}");
    let found = report(cluster, &line, 4).await;
    let id = found["cluster_id"].as_str().unwrap();
    report(cluster, &format!("{line} --i-accept-loss {id}"), code).await
}

fn dir(path: &Path) -> String {
    format!("--dir {}", path.display())
}

/// Creates a database on these nodes, with its name as its value.
async fn filled(cluster: &Cluster, name: &str, nodes: &[usize]) -> DatabaseInfo {
    let mut request = request_for(name);
    request.nodes = nodes
        .iter()
        .map(|&node| cluster.name(node).to_owned())
        .collect();
    let database = cluster.create_with(request).await;
    put(&cluster.client_of(name).await, name).await;
    cluster.converged(&database).await;
    database
}

async fn value_of(cluster: &Cluster, name: &str) -> String {
    get(&cluster.client_of(name).await).await
}

/// Damages a database, or mends it again.
fn invert_meta(directory: &Path) {
    let meta = directory.join("node.meta");
    let inverted: Vec<u8> = fs::read(&meta).unwrap().iter().map(|byte| !byte).collect();
    fs::write(meta, inverted).unwrap();
}

/// Waits until a node has adopted or refused a recovered folder.
async fn decided(folder: &Path) {
    let is_gone = async || (!folder.join("recovered").exists()).then_some(());
    until("the order is gone", LIMIT, is_gone).await;
}

#[tokio::test]
#[ignore = "long"]
async fn all_databases_are_checked_and_salvaged_and_the_result_serves() {
    let mut cluster = start(&[]).await;
    let shop = filled(&cluster, "shop", &[0]).await;
    let users = filled(&cluster, "users", &[0]).await;
    let home = cluster.directory(0).to_path_buf();
    let check = format!("check {}", home.display());
    let check_all = format!("{check} --all-databases");
    assert!(
        says(&cluster, &check_all, 1)
            .await
            .contains("stop the node")
    );
    cluster.shut_down().await.unwrap();

    invert_meta(&cluster.folder(0, &shop));
    let text = says(&cluster, &check, 0).await;
    assert!(
        text.ends_with("shop, users; add --all-databases\nclean\n"),
        "{text}"
    );
    let text = says(&cluster, &check_all, 4).await;
    assert!(text.ends_with("\ndamaged: shop\nNOT clean\n"), "{text}");
    invert_meta(&home);
    let text = says(&cluster, &check_all, 4).await;
    assert!(
        text.contains(&format!("damaged: default, {}\n", shop.id)),
        "{text}"
    );
    invert_meta(&home);
    invert_meta(&cluster.folder(0, &shop));

    let folder = cluster.folder(0, &shop);
    let aside = folder.with_extension("damaged");
    fs::rename(&folder, &aside).unwrap();
    let text = says(&cluster, &check_all, 1).await;
    assert!(text.ends_with("\nnot checked: shop\nNOT clean\n"), "{text}");
    fs::rename(&aside, &folder).unwrap();

    let old = home.with_extension("old");
    fs::rename(&home, &old).unwrap();
    let salvage = |to: &Path| format!("salvage {} {} --all-databases", old.display(), to.display());
    for wrong in [&*old.join("within"), cluster.directory(1)] {
        says(&cluster, &salvage(wrong), 1).await;
        assert!(!wrong.join("databases").exists());
    }
    assert_eq!(report(&cluster, &salvage(&home), 0).await["complete"], true);
    let checked = report(&cluster, &check_all, 0).await;
    assert_eq!(checked["databases"][2]["database"], "users", "{checked}");

    // A salvaged node has no address, and the name `standalone`.
    recover(&cluster, &format!("--all-databases {}", dir(&home)), 0).await;
    let mut serve = clean_command(BINARY);
    serve
        .args(["serve", "--listen", cluster.address(0), "--dir"])
        .arg(&home);
    let mut node = Process::spawn(serve, &cluster.home().join("standalone.log")).unwrap();
    for database in [shop, users] {
        decided(&cluster.folder(0, &database)).await;
        assert_eq!(value_of(&cluster, &database.name).await, database.name);
    }
    node.kill();
    cluster.abandon();
}

#[tokio::test]
#[ignore = "long"]
async fn a_recovery_takes_the_best_copy_of_each_database_from_the_survivors() {
    let mut cluster = start(&[]).await;
    let apart = filled(&cluster, "apart", &[1]).await;
    let dropped = filled(&cluster, "dropped", &[0]).await;
    let early = filled(&cluster, "early", &[0]).await;
    filled(&cluster, "lost", &[2]).await;
    let shop = filled(&cluster, "shop", &[0, 1, 2]).await;
    cluster.json("database drop dropped --yes").await;

    // The second node gets the newer `shop`, and the first one the newer `default`.
    cluster.terminate(0, Signal::TERM).await;
    put(&cluster.client_of("shop").await, "newer").await;
    cluster.kill(1);
    let stale = cluster.home().join("stale");
    fs::rename(cluster.folder(0, &shop), &stale).unwrap();
    cluster.restart(0);
    put(&cluster.client().await, "newer").await;
    cluster.kill(0);
    cluster.wipe(2);
    fs::rename(&stale, cluster.folder(0, &shop)).unwrap();

    let both = format!(
        "{} {}",
        dir(cluster.directory(1)),
        dir(cluster.directory(0))
    );
    let text = says(&cluster, &format!("cluster recover {both}"), 4).await;
    assert!(
        text.contains("apart, dropped (dropped), early, lost, shop;"),
        "{text}"
    );
    let first = recover(&cluster, &dir(&cluster.folder(0, &early)), 0).await;

    // A file in the way stops the command at the last database, and the same command resumes.
    let flags = format!("--all-databases {both}");
    let obstacle = cluster.folder(0, &shop).with_extension("incoming");
    fs::write(&obstacle, "").unwrap();
    let text = says(&cluster, &format!("cluster recover {flags}"), 4).await;
    let (_, proposed) = text.trim_end().rsplit_once("calamus ").unwrap();
    assert!(
        says(&cluster, proposed, 3)
            .await
            .contains("keep the node stopped")
    );
    fs::remove_file(obstacle).unwrap();
    let done = report(&cluster, proposed, 4).await;
    let databases = done["databases"].as_array().unwrap();
    let outcomes: Vec<_> = databases.iter().map(|one| one["outcome"].clone()).collect();
    assert_eq!(
        outcomes,
        [
            "recovered",
            "recovered",
            "recovered",
            "missing",
            "recovered"
        ]
    );
    assert_eq!(
        databases[2]["new_cluster_id"],
        first["recovered"]["cluster_id"]
    );
    assert!(cluster.folder(0, &shop).with_extension("damaged").exists());

    cluster.wipe(1);
    cluster.restart(0);
    cluster.rejoin(1, 0);
    cluster.rejoin(2, 0);
    cluster.voters().await;
    for database in [&apart, &dropped, &early, &shop] {
        decided(&cluster.folder(0, database)).await;
    }
    cluster.json("database undrop dropped").await;
    cluster.json("database drop lost --keep 0 --yes").await;
    for name in ["apart", "dropped", "early"] {
        assert_eq!(value_of(&cluster, name).await, name);
    }
    assert_eq!(value_of(&cluster, "shop").await, "newer");
    let grown = until("shop has three copies", LIMIT, async || {
        Some(cluster.settled("shop").await).filter(|now| now.copies.len() == 3)
    })
    .await;
    assert_ne!(grown.cluster_id, shop.cluster_id);
    cluster.converged(&grown).await;
    cluster.abandon();
}

#[tokio::test]
#[ignore = "long"]
async fn a_recovered_folder_replaces_a_majority_only_if_recovered_during_its_drop() {
    let mut cluster = start(&[]).await;
    let shop = filled(&cluster, "shop", &[]).await;
    let folder = cluster.folder(0, &shop);
    cluster.terminate(0, Signal::TERM).await;
    let mistake = recover(&cluster, &dir(&folder), 0).await;
    put(&cluster.client_of("shop").await, "later").await;
    cluster.json("database drop shop --yes").await;
    cluster.restart(0);
    decided(&folder).await;
    cluster.json("database undrop shop").await;
    assert_eq!(value_of(&cluster, "shop").await, "later");

    until("the refused folder is replaced", LIMIT, async || {
        folder.with_extension("kept").exists().then_some(())
    })
    .await;
    cluster.converged(&shop).await;
    cluster.settled("shop").await;

    // The recovery loses this write, but the other nodes keep it.
    cluster.terminate(0, Signal::TERM).await;
    put(&cluster.client_of("shop").await, "lost").await;
    cluster.json("database drop shop --yes").await;
    cluster.restart(0);
    cluster.equal_states().await;
    let id = &shop.cluster_id;
    let again = format!("cluster recover {} --i-accept-loss {id}", dir(&folder));
    assert!(says(&cluster, &again, 1).await.contains("stop the node"));
    cluster.terminate(0, Signal::TERM).await;
    says(&cluster, &again, 0).await;
    cluster.restart(0);
    decided(&folder).await;
    cluster.json("database undrop shop").await;
    assert_eq!(value_of(&cluster, "shop").await, "later");
    until("shop has three copies", LIMIT, async || {
        (cluster.settled("shop").await.copies.len() == 3).then_some(())
    })
    .await;
    let mistaken_id = mistake["recovered"]["cluster_id"].as_str().unwrap();
    for (node, id) in [(0, mistaken_id), (1, id.as_str()), (2, id.as_str())] {
        let kept = dir(&cluster.folder(node, &shop).with_extension("kept"));
        let found = report(&cluster, &format!("cluster recover {kept}"), 4).await;
        assert_eq!(found["cluster_id"], id);
    }
    cluster.close_with_databases().await;
}
