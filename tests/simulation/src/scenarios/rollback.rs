//! Files that return to an earlier image, and the cost of the check for that.
//!
//! The probes end a test as soon as such files take part.

use std::path::PathBuf;
use std::time::Duration;

use calamus_client::{Client, Credentials, Op, Options, Txn};
use calamus_engine::replica::Vote;
use calamus_engine::small_file;
use calamus_host::catalog::EntryRules;
use calamus_kernel::simulated;
use calamus_proto::v1::CreateDatabaseRequest;
use tokio::time::{sleep, timeout};

use super::{TREE, kill, leader, peers_of, restart, set_isolated, start_with, until};
use crate::cluster::named::{catalog, folder_of};
use crate::cluster::{Member, cluster, directory};
use crate::kernel;
use crate::plan::Plan;
use crate::rollback::Image;

/// Half of the time that a silent peer has to answer.
const QUICKLY: Duration = Duration::from_secs(1);

async fn start() {
    let plan = Plan {
        has_databases: true,
        rolls_back: true,
        ..Plan::calm()
    };
    start_with(plan, "").await;
}

/// Writes through `member`, until a write commits.
async fn write(member: &Member, database: &str) {
    let attempt = async || {
        let credentials = Credentials::default().for_database(database);
        let connecting = Client::connect_as([member.address()], Options::default(), credentials);
        let client = connecting.await.ok()?.without_streams();
        client
            .txn(Txn::new().then(Op::put(TREE, "key", "value")))
            .await
            .ok()
    };
    until("a write commits", attempt).await;
}

fn delay(from: &Member, to: &Member, millis: u64) {
    let latency = Duration::from_millis(millis);
    kernel::call(|kernel| kernel.link(from.machine, to.machine).latency = latency);
}

async fn wait_for(what: &str, holds: impl Fn() -> bool) {
    until(what, async || holds().then_some(())).await;
}

/// The database `shop`, on all nodes.
struct Shop {
    id: String,
    folder: PathBuf,
}

impl Shop {
    async fn create() -> Shop {
        start().await;
        let operator = Client::connect(cluster().addresses(), Options::default()).await;
        let mut request = CreateDatabaseRequest::default();
        request.name = "shop".to_owned();
        let id = operator.unwrap().create_database(request).await.unwrap().id;
        write(leader().await, "shop").await;
        let folder = folder_of(&id);
        Shop { id, folder }
    }

    fn images(&self) -> Vec<Image> {
        let members = cluster().members().into_iter();
        members
            .map(|member| Image::take(member, &self.folder))
            .collect()
    }

    /// The node that has led last.
    fn leader(&self) -> &'static Member {
        let has_own_vote = |image: &Image| {
            let vote = Vote::stored_in(&image.member.state().disk, &self.folder);
            vote.unwrap().unwrap().node == Some(image.raft_id)
        };
        self.images().into_iter().find(has_own_vote).unwrap().member
    }

    async fn let_close(&self) {
        let images = self.images();
        let reports_open =
            |image: &Image| image.member.state().copies.iter().any(|copy| copy.is_open);
        let is_closed = |image: &Image| image.is_closed() && !reports_open(image);
        wait_for("all copies close", || images.iter().all(is_closed)).await;
    }

    /// Calls the copy that was put back, until its node has refused it.
    async fn expect_refusal(&self, image: &Image) {
        let member = image.member;
        let calling = async {
            write(member, "shop").await;
            std::future::pending().await
        };
        tokio::select! {
            () = calling => {}
            () = wait_for("the copy is refused", || image.is_refused()) => {}
        }
    }

    async fn expect_new_raft_id(&self, image: &Image) {
        let is_replaced = || {
            let entry = catalog().get(&self.id).unwrap().clone();
            entry.is_settled && entry.holder(&image.member.name).unwrap().raft_id != image.raft_id.0
        };
        wait_for("the copy is replaced", is_replaced).await;
    }

    fn put_back(&self, image: &Image) {
        cluster().register.lock().faulty = Some(self.id.clone());
        image.put_back();
    }
}

/// Rolls back a follower of `default`, after a write that only it and the slow leader have.
async fn roll_back_a_follower() -> Image {
    start().await;
    let leader = leader().await;
    let peers = peers_of(leader);
    let image = Image::take(peers[0], directory());
    set_isolated(peers[1], true);
    write(leader, "default").await;
    delay(leader, peers[0], 400);
    image.put_back();
    set_isolated(peers[1], false);
    kernel::call(|kernel| kernel.link(leader.machine, peers[1].machine).cuts = 1);
    wait_for("the directory is refused", || image.is_refused()).await;
    wait_for("the node exits", || image.member.state().process.is_none()).await;
    image
}

#[simulated]
async fn a_slow_leader_stops_a_rolled_back_node() {
    let image = roll_back_a_follower().await;
    let disk = image.member.state().disk.clone();
    let file = small_file::read(&disk, directory(), "rolled-back").unwrap();
    let text = String::from_utf8(file.unwrap()).unwrap();
    let cluster_id = image.member.view().status.cluster_id;
    let first_line = format!("{cluster_id} {:016x}\n", image.raft_id.0);
    assert!(text.starts_with(&first_line), "{text}");
    assert!(text.contains("it acknowledged the log"), "{text}");
}

#[simulated]
async fn a_refusal_outlasts_the_memory_of_all_peers() {
    let node = roll_back_a_follower().await.member;
    for peer in peers_of(node) {
        peer.kill();
    }
    wait_for("the node starts", || node.state().process.is_some()).await;
    wait_for("it exits again", || node.state().process.is_none()).await;
}

#[simulated]
async fn the_refusal_of_another_identity_has_no_effect() {
    start().await;
    let node = leader().await;
    node.cut_power(Duration::ZERO);
    let disk = node.state().disk.clone();
    let text = b"0123456789abcdef0123456789abcdef 0123456789abcdef\nn2 says: it voted\n";
    small_file::write(&disk, directory(), "rolled-back", text).unwrap();
    restart(node).await;
    write(node, "default").await;
}

#[simulated]
async fn a_slow_leader_stops_a_rolled_back_copy() {
    let shop = Shop::create().await;
    let leader = shop.leader();
    let peers = peers_of(leader);
    let image = Image::take(peers[0], &shop.folder);
    kill(peers[1]);
    write(leader, "shop").await;

    delay(leader, peers[0], 100);
    peers[0].cut_power(Duration::ZERO);
    shop.put_back(&image);
    restart(peers[1]).await;
    shop.expect_refusal(&image).await;
    shop.expect_new_raft_id(&image).await;
}

#[simulated]
async fn a_copy_that_has_not_opened_since_its_start_shows_its_vote() {
    let shop = Shop::create().await;
    shop.let_close().await;
    let images = shop.images();
    write(leader().await, "shop").await;
    shop.let_close().await;
    let node = shop.leader();

    for peer in peers_of(node) {
        kill(peer);
        restart(peer).await;
        // Its copy cannot finish an opening.
        peer.state().disk_faults.hangs = true;
    }
    let image = images
        .iter()
        .find(|image| image.member.name == node.name)
        .unwrap();
    node.cut_power(Duration::ZERO);
    shop.put_back(image);
    shop.expect_refusal(image).await;
}

#[simulated]
async fn a_node_needs_no_peer_to_refuse_a_copy_that_it_has_closed() {
    let shop = Shop::create().await;
    let node = shop.leader();
    let image = Image::take(node, &shop.folder);
    write(node, "shop").await;
    shop.let_close().await;
    peers_of(node).into_iter().for_each(kill);
    shop.put_back(&image);
    shop.expect_refusal(&image).await;
}

/// Freezes one node of a closed database, and returns the others.
async fn close_and_freeze() -> Vec<&'static Member> {
    let shop = Shop::create().await;
    shop.let_close().await;
    let frozen = peers_of(shop.leader())[1];
    frozen.set_frozen(true);
    peers_of(frozen)
}

#[simulated]
async fn an_unchanged_copy_does_not_wait_for_a_frozen_node() {
    let nodes = close_and_freeze().await;
    timeout(QUICKLY, write(nodes[0], "shop")).await.unwrap();
}

#[simulated]
async fn a_first_opening_does_not_wait_for_a_node_that_has_long_been_silent() {
    let nodes = close_and_freeze().await;
    kill(nodes[1]);
    restart(nodes[1]).await;
    sleep(3 * QUICKLY).await;
    timeout(QUICKLY, write(nodes[0], "shop")).await.unwrap();
}
