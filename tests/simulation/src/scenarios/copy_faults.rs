//! Rare faults of a member's copy of the named database `shop`.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use calamus_client::{Client, Options};
use calamus_disk::sim::{Call, Stall};
use calamus_disk::{Disk, Fault, SimDisk, Trouble};
use calamus_engine::small_file;
use calamus_host::catalog::{Claim, Entry, EntryRules, State};
use calamus_kernel::simulated;
use calamus_proto::v1::backup_client::BackupClient;
use calamus_proto::v1::cluster_client::ClusterClient;
use calamus_proto::v1::{
    AddRequest, ConfigureDatabaseRequest, CreateDatabaseRequest, RemoveRequest, ReplaceRequest,
    RunBackupRequest, RunKind,
};
use calamus_relay::role::{Directory, ROLE_FILE, Role};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::{Instant, sleep, timeout};
use tonic::Code;

use super::{LIMIT, channel_to, kill, leader, peers_of, restart, set_isolated, start_with, until};
use crate::cluster::named::{ETCD_PORT, FOLDER, catalog, folder_of};
use crate::cluster::{Member, cluster, directory, last_copy};
use crate::databases::callers::Caller;
use crate::plan::{Limits, Plan};
use crate::trace::logged;

pub(super) const ID: &str = "0123456789abcdef0123456789abcdef";

pub(super) fn plan() -> Plan {
    let targets = concat!(env!("CARGO_MANIFEST_DIR"), "/schedules/on-request.toml");
    Plan {
        has_databases: true,
        schedule: Some(targets),
        limits: Limits::without_scrub(),
        ..Plan::calm()
    }
}

/// Returns a client of `default`, and its followers.
async fn start(plan: Plan) -> (Client, Vec<&'static Member>) {
    start_with(plan, "").await;
    let leader = leader().await;
    let options = Options {
        deadline: LIMIT,
        ..Options::default()
    };
    let admin = Client::connect([leader.address()], options).await;
    (admin.unwrap(), peers_of(leader))
}

pub(super) async fn create(admin: &Client, holders: &[&Member]) {
    let mut request = CreateDatabaseRequest::default();
    request.name = "shop".to_owned();
    request.id = ID.to_owned();
    request.nodes = holders.iter().map(|holder| holder.name.clone()).collect();
    admin.create_database(request).await.unwrap();
}

/// Starts a cluster in which one follower of `default` holds `shop`, which has the key `first`.
async fn start_with_shop() -> (Client, &'static Member) {
    let (admin, followers) = start(plan()).await;
    create(&admin, &followers[..1]).await;
    put(followers[0], "first").await;
    (admin, followers[0])
}

fn caller(node: &'static Member) -> Caller {
    Caller::new(node, &Claim::Name("shop".to_owned()))
}

async fn put(node: &'static Member, key: &str) {
    let caller = caller(node);
    until("a put commits", async || caller.put(key.into()).await.ok()).await;
}

/// Asserts that `shop` takes a further write, and has only the key `first` besides.
async fn assert_serves(node: &'static Member) {
    put(node, "last").await;
    let (_, keys) = caller(node).read().await.unwrap();
    assert_eq!(Vec::from_iter(keys), ["first", "last"]);
}

fn entry() -> Arc<Entry> {
    catalog().get(ID).unwrap().clone()
}

pub(super) fn disk_of(node: &Member) -> SimDisk {
    node.state().disk.clone()
}

pub(super) fn has_file(node: &Member, name: &str) -> bool {
    disk_of(node).exists(&folder_of(ID).join(name)).unwrap()
}

pub(super) fn garble(node: &Member, name: &str) {
    small_file::write(&disk_of(node), &folder_of(ID), name, b"{").unwrap();
}

/// Flips a bit after each occurrence of `text` in a data file.
pub(super) fn flip_after(node: &Member, folder: &Path, text: &str) {
    let file = node.data_file_in(folder).unwrap();
    let mut bytes = vec![0; file.len().unwrap() as usize];
    assert_eq!(file.read_at(&mut bytes, 0).unwrap(), bytes.len());
    let mut found = 0;
    for (offset, window) in bytes.windows(text.len()).enumerate() {
        if window == text.as_bytes() {
            disk_of(node).flip_bit(file.path(), (offset + text.len()) as u64, 0);
            found += 1;
        }
    }
    assert!(found > 0, "no checkpoint has written {text:?}");
}

async fn stop(node: &Member) {
    node.state().down_until = Duration::MAX;
    node.state().is_asked_to_stop = true;
    let has_ended = async || node.state().process.is_none().then_some(());
    until("the process ends", has_ended).await;
}

/// Gives the copy of a stopped node another cluster id.
pub(super) async fn recover_copy(node: &Member) {
    let disk: Arc<dyn Disk> = Arc::new(disk_of(node));
    let recover = move || last_copy::recover(&disk, &folder_of(ID)).unwrap();
    tokio::task::spawn_blocking(recover).await.unwrap();
}

/// Returns the first log line of `node` with these words.
pub(super) async fn until_logged(node: &Member, words: &str) -> String {
    until(words, async || logged(&node.name, words).into_iter().next()).await
}

pub(super) async fn until_closed(node: &Member) {
    sleep(Duration::from_millis(200)).await;
    let is_closed = || node.state().copies.iter().all(|copy| !copy.is_open);
    until("the copy closes", async || is_closed().then_some(())).await;
}

pub(super) async fn delete(admin: &Client) {
    admin.drop_database(ID, Some(Duration::ZERO)).await.unwrap();
    let is_gone = async || catalog().get(ID).is_none().then_some(());
    until("the entry is gone", is_gone).await;
}

/// An opening and a closing each write the note.
fn stall_note(node: &Member) -> Stall {
    disk_of(node).stall(Call::Sync, "note.new")
}

async fn until_file(node: &Member, name: &str) {
    until(name, async || has_file(node, name).then_some(())).await;
}

async fn set_ports(admin: &Client, ports: &[u32]) {
    let mut request = ConfigureDatabaseRequest::default();
    request.database = ID.to_owned();
    request.etcd.get_or_insert_default().ports = ports.to_vec();
    admin.configure_database(request).await.unwrap();
}

/// Takes the port away, without waiting for its release.
async fn withdraw_port(admin: &Client) {
    let _ = timeout(Duration::from_secs(1), Box::pin(set_ports(admin, &[]))).await;
    assert!(entry().reserved.is_some());
}

#[simulated]
async fn a_holder_repairs_a_damaged_role_and_reports_a_damaged_order() {
    let (_, node) = start_with_shop().await;
    kill(node);
    garble(node, ROLE_FILE);
    garble(node, "recovered");
    restart(node).await;
    let line = until_logged(node, "cannot follow or remove the file `recovered`").await;
    assert!(line.contains(ID), "{line}");

    assert_serves(node).await;
    assert!(has_file(node, "recovered"));
    let folder = Directory {
        path: folder_of(ID),
        ..node.state().directory()
    };
    assert!(matches!(folder.role(), Ok(Some(Role::Member))));
}

#[simulated]
async fn a_node_that_cannot_list_its_copies_says_so_and_still_forwards() {
    let (_, holder) = start_with_shop().await;
    let node = peers_of(holder)[0];
    kill(node);
    small_file::write(&disk_of(node), directory(), FOLDER, b"").unwrap();
    restart(node).await;
    until_logged(node, "cannot look for recovered copies").await;
    assert_serves(node).await;
}

#[simulated]
#[ignore = "long"]
async fn a_copy_that_hangs_in_its_opening_refuses_calls_and_stays_closed_after_a_drop() {
    let (admin, node) = start_with_shop().await;
    until_closed(node).await;
    let openings = logged(&node.name, "STEP Opened").len();
    let stall = stall_note(node);
    let refusal = caller(node).put("refused".into()).await.unwrap_err();
    assert_eq!(refusal.code(), Code::Unavailable);
    assert!(refusal.message().contains("is not open"), "{refusal}");

    // The first record of the drop fails too.
    let trouble = Trouble::new(Fault::FailSyncDirectory).of(&format!("{ID}.dropped"));
    disk_of(node).plan(trouble);
    let unconfirmed = async {
        until_logged(node, "cannot confirm a drop").await;
        assert_eq!(entry().holders[0].confirmed_drops, 0);
    };
    let (dropped, ()) = tokio::join!(admin.drop_database(ID, None), unconfirmed);
    dropped.unwrap();
    assert_eq!(entry().holders[0].confirmed_drops, 1);

    drop(stall);
    let line = until_logged(node, "a copy does not work").await;
    assert!(line.contains("was halted"), "{line}");
    assert_eq!(logged(&node.name, "STEP Opened").len(), openings);
    admin.undrop_database(ID, None).await.unwrap();
    assert_serves(node).await;
}

#[simulated]
#[ignore = "long"]
async fn a_node_stops_without_a_copy_that_cannot_close() {
    let (_, node) = start_with_shop().await;
    let _stall = stall_note(node);
    stop(node).await;
    until_logged(node, "the node stops without them").await;
    restart(node).await;
    assert_serves(node).await;
}

#[simulated]
async fn a_node_with_a_damaged_catalog_becomes_ready_after_the_repair() {
    let (_, node) = start_with_shop().await;
    stop(node).await;
    node.state().had_rot = true;
    flip_after(node, directory(), "shop");
    restart(node).await;
    until_logged(node, "cannot read the catalog of databases").await;
    let is_ready = async || logged(&node.name, "INFO ready").into_iter().nth(1);
    until("it is ready again", is_ready).await;
    assert_serves(node).await;
}

/// The head of the answer to an empty call of a browser that has named the node `host`.
async fn call_as_browser(node: &Member, host: &str) -> String {
    let request = format!(
        "POST /databases/shop/calamus.v1.Cluster/Status HTTP/1.1\r\nhost: {host}\r\n\
         content-type: application/grpc-web\r\ncontent-length: 5\r\n\r\n\0\0\0\0\0"
    );
    let mut stream = TcpStream::connect(node.address()).await.unwrap();
    stream.write_all(request.as_bytes()).await.unwrap();
    let mut head = String::new();
    while !head.ends_with("\r\n\r\n") {
        head.push(stream.read_u8().await.unwrap().into());
    }
    head
}

#[simulated]
async fn a_browser_is_forwarded_only_if_it_names_the_node() {
    let (_, holder) = start_with_shop().await;
    let node = peers_of(holder)[0];
    let refused = call_as_browser(node, "other.example").await;
    assert!(refused.contains("grpc-status: 7"), "{refused}");
    assert!(refused.contains("localhost"), "{refused}");
    let answered = call_as_browser(node, "localhost").await;
    assert!(answered.starts_with("HTTP/1.1 200"), "{answered}");
    assert!(!answered.contains("grpc-status"), "{answered}");
}

#[simulated]
#[ignore = "long"]
async fn a_catalog_that_has_gone_back_takes_the_incarnation_of_a_copy() {
    let (_, node) = start_with_shop().await;
    until_closed(node).await;
    small_file::write(&disk_of(node), &folder_of(ID), "incarnation-5", b"").unwrap();
    let refusal = caller(node).put("refused".into()).await.unwrap_err();
    let words = "newer than this node's catalog";
    assert!(refusal.message().contains(words), "{refusal}");
    assert_serves(node).await;
    assert_eq!(entry().incarnation, 5);
}

#[simulated]
#[ignore = "long"]
async fn a_release_that_reaches_no_catalog_is_repeated() {
    let (admin, node) = start_with_shop().await;
    set_ports(&admin, &[ETCD_PORT]).await;
    let stall = disk_of(node).stall(Call::Sync, "incarnation-1.new");
    withdraw_port(&admin).await;
    until_file(node, "incarnation-1.new").await;
    set_isolated(node, true);
    drop(stall);
    // The calls keep the copy open for longer than a release waits for the catalog.
    for _ in 0..24 {
        put(node, "first").await;
        sleep(Duration::from_millis(500)).await;
    }
    assert!(entry().reserved.is_some());

    let openings = logged(&node.name, "STEP Opened").len();
    set_isolated(node, false);
    until("the port is free", async || {
        put(node, "first").await;
        entry().reserved.is_none().then_some(())
    })
    .await;
    assert_eq!(logged(&node.name, "STEP Opened").len(), openings);
}

#[simulated]
#[ignore = "long"]
async fn a_call_that_has_waited_does_not_enter_an_incarnation_without_its_port() {
    let (admin, node) = start_with_shop().await;
    set_ports(&admin, &[ETCD_PORT]).await;
    sleep(Duration::from_millis(500)).await;
    let stall = stall_note(node);
    until_logged(node, "STEP Stopped").await;

    let began = Instant::now();
    let by_port = Caller::new(node, &Claim::Port(ETCD_PORT));
    let (answer, ()) = tokio::join!(by_port.put("refused".into()), async {
        sleep(Duration::from_millis(100)).await;
        withdraw_port(&admin).await;
        drop(stall);
    });
    let refusal = answer.unwrap_err();
    assert!(refusal.message().contains("is not open"), "{refusal}");
    assert!(began.elapsed() < Duration::from_secs(3), "it has timed out");
    assert_serves(node).await;
}

#[simulated]
#[ignore = "long"]
async fn a_failed_record_of_service_is_written_at_the_next_opening() {
    let (admin, followers) = start(plan()).await;
    let node = followers[0];
    disk_of(node).plan(Trouble::new(Fault::FailSync).of("served-0.new"));
    create(&admin, &[node]).await;
    until_logged(node, "cannot write the file `served-0`").await;
    put(node, "first").await;
    until_closed(node).await;
    assert!(!has_file(node, "served-0"));
    assert_serves(node).await;
    until_file(node, "served-0").await;
}

#[simulated]
#[ignore = "long"]
async fn a_founder_that_reaches_no_catalog_says_so_and_completes_the_creation_later() {
    let (admin, followers) = start(plan()).await;
    let node = followers[0];
    let stall = stall_note(node);
    tokio::join!(create(&admin, &followers[..1]), async {
        until_file(node, "note.new").await;
        set_isolated(node, true);
        drop(stall);
        until_logged(node, "the members are not yet those of the catalog").await;
        assert_eq!(entry().state(), State::Creating);
        set_isolated(node, false);
    });
    put(node, "first").await;
}

#[simulated]
async fn a_deletion_names_the_files_of_earlier_refills_and_leaves_them() {
    let (admin, node) = start_with_shop().await;
    let aside = folder_of(ID).with_extension("damaged");
    disk_of(node).create_dir_all(&aside).unwrap();
    delete(&admin).await;
    let line = until_logged(node, "the files of earlier refills stay").await;
    assert!(line.contains(&format!("{ID}.damaged*")), "{line}");
    assert!(disk_of(node).exists(&aside).unwrap());
    assert!(!disk_of(node).exists(&folder_of(ID)).unwrap());
}

#[simulated]
#[ignore = "long"]
async fn a_copy_of_another_history_stays_in_place_while_its_group_has_no_quorum() {
    let (admin, followers) = start(plan()).await;
    let node = followers[0];
    create(&admin, &followers).await;
    put(node, "first").await;
    kill(node);
    recover_copy(node).await;
    restart(node).await;
    let line = until_logged(node, "from before or after a recovery, and").await;
    assert!(line.contains("A lost majority"), "{line}");
    assert!(has_file(node, "node.meta"));
}

#[simulated]
#[ignore = "long"]
async fn a_move_does_not_delete_a_copy_that_awaits_its_adoption() {
    let (admin, followers) = start(plan()).await;
    let (node, other) = (followers[0], followers[1]);
    create(&admin, &cluster().members()).await;
    put(other, "first").await;
    kill(node);
    recover_copy(node).await;
    // A damaged order is never decided. With the record, the copy would be newer than the catalog.
    garble(node, "recovered");
    small_file::remove(&disk_of(node), &folder_of(ID), "served-0").unwrap();
    let to = [other.name.as_str()];
    until("it moves", async || admin.move_database(ID, &to).await.ok()).await;

    restart(node).await;
    let line = until_logged(node, "job=Delete").await;
    assert!(line.contains("waits for its adoption"), "{line}");
    assert!(has_file(node, "node.meta"));
    assert!(entry().holder(&node.name).is_some());
}

#[simulated]
async fn a_departure_that_cannot_succeed_moves_no_database() {
    let (admin, _) = start(Plan {
        voters: 1,
        ..plan()
    })
    .await;
    let node = leader().await;
    create(&admin, &[node]).await;
    let mut client = ClusterClient::new(channel_to(node));
    let removal = RemoveRequest {
        name: node.name.clone(),
        ..RemoveRequest::default()
    };
    let refusal = client.remove(removal).await.unwrap_err();
    assert!(refusal.message().contains("is the last voter"), "{refusal}");

    let successor = AddRequest {
        name: "new".to_owned(),
        raft_id: 7,
        address: cluster().machines[1].address(),
        ..AddRequest::default()
    };
    let replacement = ReplaceRequest {
        old: node.name.clone(),
        new: Some(successor),
        old_may_be_alive: true,
    };
    let refusal = client.replace(replacement).await.unwrap_err();
    assert!(refusal.message().contains("is no member yet"), "{refusal}");
    put(node, "first").await;
    assert_eq!(catalog().marked_nodes().count(), 0);
}

/// Takes a full backup into the target `cold`.
pub(super) async fn back_up(holder: &Member, database: &str) {
    let request = RunBackupRequest {
        target: "cold".to_owned(),
        kind: RunKind::Full.into(),
        ..RunBackupRequest::default()
    };
    let origin = format!("http://{}/databases/{database}", holder.address());
    let mut client = BackupClient::with_origin(channel_to(holder), origin.parse().unwrap());
    let mut events = client.run(request).await.unwrap().into_inner();
    while events.message().await.unwrap().is_some() {}
}

/// Restores a transaction of `shop` that its backup lacks on `node`, and returns why that fails.
async fn failure_of_restore(admin: &Client, node: &Member) -> String {
    let mut request = CreateDatabaseRequest::default();
    request.name = "restored".to_owned();
    request.nodes = vec![node.name.clone()];
    let source = request.source.get_or_insert_default();
    source.target = "cold".to_owned();
    source.database = "shop".to_owned();
    source.to_txn = Some(1000);
    let failure = admin.create_database(request).await.unwrap_err();
    let failure = failure.to_string();
    assert!(failure.contains("no new one could be taken"), "{failure}");
    failure
}

#[simulated]
async fn a_restore_fails_if_its_source_is_dropped_before_it_can_take_a_backup() {
    let (admin, followers) = start(plan()).await;
    create(&admin, &followers[..1]).await;
    put(followers[0], "first").await;
    back_up(followers[0], "shop").await;
    kill(followers[0]);
    let (failure, ()) = tokio::join!(failure_of_restore(&admin, followers[1]), async {
        sleep(Duration::from_secs(2)).await;
        // The drop cannot end without the holder.
        let _ = timeout(Duration::from_secs(1), admin.drop_database(ID, None)).await;
    });
    assert!(failure.contains("is not open"), "{failure}");
}

#[simulated]
async fn a_restore_fails_at_once_if_its_source_refuses_the_backup() {
    let (admin, followers) = start(plan()).await;
    create(&admin, &followers[..1]).await;
    put(followers[0], "first").await;
    back_up(followers[0], "shop").await;
    cluster()
        .share
        .lock()
        .set_mounted(followers[0].machine, false);
    let began = Instant::now();
    failure_of_restore(&admin, followers[1]).await;
    assert!(began.elapsed() < Duration::from_secs(5), "it has waited");
}

#[simulated]
async fn a_node_is_not_ready_while_it_cannot_read_its_catalog() {
    let (admin, _) = start(Plan {
        voters: 1,
        ..plan()
    })
    .await;
    let node = leader().await;
    create(&admin, &[node]).await;
    put(node, "first").await;
    stop(node).await;
    node.state().had_rot = true;
    flip_after(node, directory(), "shop");
    restart(node).await;
    sleep(Duration::from_secs(5)).await;
    let ready_again = async || logged(&node.name, "INFO ready").into_iter().nth(1);
    assert_eq!(ready_again().await, None);

    // The second flip undoes the first.
    kill(node);
    flip_after(node, directory(), "shop");
    restart(node).await;
    until("it is ready again", ready_again).await;
    assert_serves(node).await;
}
