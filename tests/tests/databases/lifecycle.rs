//! A database from its creation to the deletion of its files.

use std::fs;
use std::time::Duration;

use calamus_client::Txn;
use calamus_tests::wait::{LIMIT, until};
use serde_json::json;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use crate::rig::{Rig, get, put, request_for};

/// The threads of a process, without those that tokio keeps for a while.
fn count_threads(process: u32) -> usize {
    let tasks = fs::read_dir(format!("/proc/{process}/task")).unwrap();
    let names = tasks.filter_map(|task| fs::read_to_string(task.ok()?.path().join("comm")).ok());
    names.filter(|name| !name.starts_with("tokio")).count()
}

/// Whether a process has a file of this database open or mapped.
fn uses_files_of(process: u32, id: &str) -> bool {
    let descriptors = fs::read_dir(format!("/proc/{process}/fd")).unwrap();
    let mut files = descriptors.filter_map(|link| fs::read_link(link.ok()?.path()).ok());
    let maps = fs::read_to_string(format!("/proc/{process}/maps")).unwrap();
    maps.contains(id) || files.any(|file| file.to_string_lossy().contains(id))
}

async fn scrape(address: &str) -> String {
    let mut stream = TcpStream::connect(address).await.unwrap();
    let request = "GET /metrics HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n";
    stream.write_all(request.as_bytes()).await.unwrap();
    let mut page = String::new();
    stream.read_to_string(&mut page).await.unwrap();
    page
}

#[tokio::test]
async fn databases_keep_their_own_data_through_closing_and_restarts() {
    let mut rig = Rig::start(&[("--database-idle-s", "1")]).await;
    let process = rig.process(0).id();
    put(&rig.admin, "default").await;
    let threads = count_threads(process);
    assert!(!scrape(rig.address(0)).await.contains("calamus_databases"));

    let created = rig.json("database create shop --max-mib 64").await;
    assert_eq!(created["state"], "ready");
    let blog = rig.create("blog").await;
    assert_eq!(rig.holders(&blog), [0, 1, 2]);
    for name in ["shop", "blog"] {
        put(&rig.client_of(name).await, name).await;
    }
    assert!(uses_files_of(process, &blog.id));

    for (name, reason) in [
        ("", "invalid"),
        ("../up", "invalid"),
        (blog.id.as_str(), "invalid"),
        ("default", "database_exists"),
        ("shop", "database_exists"),
    ] {
        let refused = rig.admin.create_database(request_for(name)).await;
        assert_eq!(refused.unwrap_err().failure().reason, reason, "{name}");
    }
    let listed = rig.json("database list --database unknown").await;
    assert_eq!(listed["databases"].as_array().unwrap().len(), 2);

    rig.all_closed().await;
    until("the files are closed", LIMIT, async || {
        (!uses_files_of(process, &blog.id)).then_some(())
    })
    .await;
    until("the threads have ended", LIMIT, async || {
        (count_threads(process) <= threads).then_some(())
    })
    .await;
    let page = scrape(rig.address(0)).await;
    for sample in [
        r#"calamus_databases{state="ready"} 2"#,
        r#"calamus_database_open{database="shop"} 0"#,
        r#"calamus_database_quota_bytes{database="shop"} 67108864"#,
    ] {
        assert!(page.contains(sample), "{sample}");
    }

    // One database is open at the restart, and the other is closed.
    assert_eq!(get(&rig.client_of("shop").await).await, "shop");
    rig.shut_down().await.unwrap();
    rig.restart_all();
    for name in ["default", "shop", "blog"] {
        assert_eq!(get(&rig.client_of(name).await).await, name);
    }
    rig.close().await;
}

#[tokio::test]
async fn a_drop_can_be_undone_and_a_reused_name_refuses_the_old_client() {
    let rig = Rig::start(&[]).await;
    let old = rig.create("shop").await;
    let old_client = rig.client_of("shop").await;
    put(&old_client, "old").await;
    rig.json("database set shop --etcd-certificate api").await;
    let changed = rig.json("database set shop --etcd-port 2379").await;
    let routes = json!({ "ports": [2379], "server_names": [], "certificates": ["api"] });
    assert_eq!(changed["etcd"], routes);

    for (line, code, words) in [
        ("database drop shop", 2, "--yes"),
        ("database drop default --yes", 1, "cannot be dropped"),
        ("database drop shpo --yes", 1, "there is no database"),
        ("database create b --etcd-port 2379", 1, "belongs to"),
    ] {
        let output = rig.run(line).await;
        let has_words = String::from_utf8_lossy(&output.stderr).contains(words);
        assert!(
            output.status.code() == Some(code) && has_words,
            "{output:?}"
        );
    }
    let dropped = rig.json("database drop shop --yes").await;
    assert_eq!(dropped["state"], "dropped");

    let new = rig.create("shop").await;
    assert_ne!(new.cluster_id, old.cluster_id);
    let new_client = rig.client_of("shop").await;
    put(&new_client, "new").await;
    let stray = Txn::new().put("t", "k", "stray");
    let refused = old_client.txn(stray.deadline(Duration::from_secs(1))).await;
    assert_eq!(refused.unwrap_err().failure().reason, "other_cluster");
    assert_eq!(get(&new_client).await, "new");

    let taken = rig.admin.undrop_database("shop", None).await.unwrap_err();
    assert_eq!(taken.failure().reason, "database_exists");
    rig.json("database undrop shop --as before").await;
    assert_eq!(get(&rig.client_of("before").await).await, "old");

    assert!((0..3).all(|node| rig.folder(node, &new).exists()));
    rig.json("database drop shop --keep 0 --yes").await;
    until("the entry is gone", LIMIT, async || {
        (rig.admin.databases().await.ok()?.len() == 1).then_some(())
    })
    .await;
    assert!((0..3).all(|node| !rig.folder(node, &new).exists()));
    rig.close().await;
}

/// Sends a thousand puts to `default` at once, and returns the number of batches that they took.
async fn batches_for_a_burst(rig: &Rig) -> u64 {
    let leader = rig.address(rig.leader().await);
    let batches = async || -> u64 {
        let page = scrape(leader).await;
        let count = page
            .lines()
            .find_map(|line| line.strip_prefix("calamus_batch_txns_count "));
        count.unwrap().parse().unwrap()
    };
    let before = batches().await;
    let client = rig.admin.clone().streaming();
    let puts = (0..1000).map(|_| client.txn(Txn::new().put("t", "k", "v").idempotent()));
    futures::future::try_join_all(puts).await.unwrap();
    batches().await - before
}

#[tokio::test]
async fn a_backlog_takes_turns_only_while_another_database_is_open() {
    const TURNS: u64 = 1000_u64.div_ceil(32);
    let rig = Rig::start(&[("--workers", "1")]).await;
    rig.create("neighbour").await;
    until("the burst is cut into turns", LIMIT, async || {
        put(&rig.client_of("neighbour").await, "open").await;
        (batches_for_a_burst(&rig).await >= TURNS).then_some(())
    })
    .await;

    rig.admin.drop_database("neighbour", None).await.unwrap();
    until("its batches are large again", LIMIT, async || {
        (batches_for_a_burst(&rig).await < TURNS).then_some(())
    })
    .await;
    rig.close().await;
}
