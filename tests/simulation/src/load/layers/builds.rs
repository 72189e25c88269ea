//! A client builds one index after the other, and writes as fast as it can during each build.
//!
//! The tree is small, so the writes meet the cursor, the ends of a run and the entry that a step has
//! just inserted. After each build, the leader compares the index with its tree.

use std::time::Duration;

use calamus_client::{
    Client, IndexDefinition, IndexState, Op, ReadError, TextDefinition, Tree, Txn, TxnError,
};
use serde::Serialize;
use tokio::time::{Instant, sleep};

use super::{insist, tolerate};
use crate::cluster::cluster;
use crate::load::{PATIENCE, is_ending};
use crate::plan::{one_of, time_between};
use crate::trace::{self, require};

const TREE: &str = "built";
/// Each document has a serial number, which only two keys can have, and never both at once.
const SERIALS: u32 = 24;
const TAGS: u32 = 4;
const WORDS: [&str; 4] = ["reed", "rush", "sedge", "fern"];
/// A build that waits for a leader gets no more.
const MOST_WRITES: u32 = 50;

#[derive(Serialize)]
struct Document {
    serial: u32,
    tags: [u32; 2],
    text: String,
}

#[derive(Clone, Copy, Debug)]
enum Kind {
    Tags,
    Unique,
    Text,
}

fn put(key: String, serial: u32) -> Op {
    let document = Document {
        serial,
        tags: [(); 2].map(|()| rand::random_range(0..TAGS)),
        text: [(); 2].map(|()| one_of(&WORDS)).join(" "),
    };
    Op::put(
        TREE,
        key,
        serde_json::to_vec(&document).expect("it is JSON"),
    )
}

/// Writes the document with this serial number under one of its keys, and deletes the other.
fn rewrite(mut txn: Txn, serial: u32) -> Txn {
    let mut keys = [format!("a{serial:02}"), format!("b{serial:02}")];
    if rand::random_bool(0.3) {
        keys.reverse();
    }
    let [key, other] = keys;
    if rand::random() {
        // Then even an entry that stays is removed and added.
        txn = txn.then(Op::delete(TREE, &key));
    }
    txn.then(Op::delete(TREE, other)).then(put(key, serial))
}

/// Changes some documents, perhaps one of them twice.
fn draw_changes(appended: &mut u32) -> Txn {
    let first = rand::random_range(0..SERIALS);
    let second = one_of(&[first, rand::random_range(0..SERIALS)]);
    let txn = rewrite(rewrite(Txn::new(), first), second);
    match rand::random_range(0..10) {
        0 => txn.then(Op::delete_range(
            TREE,
            format!("a{first:02}")..format!("a{:02}", first + 2),
        )),
        1..4 => {
            // This key follows all others, also those that a build took for the last.
            *appended += 1;
            let key = format!("c{appended:05}");
            let earlier = Op::delete_range(TREE, "c".to_owned()..key.clone());
            txn.then(earlier).then(put(key, SERIALS + *appended))
        }
        _ => txn,
    }
}

/// `longest_pause_ms` lies between two builds.
pub async fn run(client: Client, longest_pause_ms: f64) {
    let fill = (0..SERIALS).fold(Txn::new().then(Op::create_tree(TREE)), rewrite);
    insist("filling the tree", || client.txn(fill.clone())).await;
    let tree = client.tree(TREE);
    let mut appended = 0;
    while !is_ending() {
        let kind = one_of(&[Kind::Tags, Kind::Tags, Kind::Unique, Kind::Text]);
        insist("creating an index", || kind.create(&tree)).await;
        tokio::select! {
            () = wait_for_build(&tree, kind) => {}
            () = write(&client, &mut appended) => {}
        }
        if let Some(leader) = cluster().leader() {
            leader.state().is_asked_to_verify = true;
        }
        sleep(time_between(150.0, longest_pause_ms)).await;
        insist("dropping an index", || kind.drop(&tree)).await;
    }
}

/// Never returns.
async fn write(client: &Client, appended: &mut u32) {
    for _ in 0..MOST_WRITES {
        match client.txn(draw_changes(appended)).await {
            Ok(_) => trace::count("writes during small builds", 1),
            Err(error) => {
                let is_duplicate = error.failure().reason == "duplicate";
                require!(
                    !is_duplicate,
                    "a unique index sees a false duplicate: {error}"
                );
                tolerate("changing documents", error);
            }
        }
        sleep(time_between(0.1, 10.0)).await;
    }
    std::future::pending().await
}

/// Also returns if the index is gone, because the copy of an earlier drop may arrive late.
async fn wait_for_build(tree: &Tree, kind: Kind) {
    let mut healthy_since = None;
    loop {
        match insist("asking for an index", || kind.state(tree)).await {
            Some(IndexState::Failed(why)) => {
                trace::fail(format!("the build of a {kind:?} index has failed: {why}"));
            }
            Some(IndexState::Ready) | None => return trace::count("small builds", 1),
            Some(_) => {}
        }
        if is_ending() {
            let waited = healthy_since.get_or_insert_with(Instant::now).elapsed();
            require!(
                waited < PATIENCE,
                "the build of a {kind:?} index does not end"
            );
        }
        sleep(Duration::from_millis(50)).await;
    }
}

impl Kind {
    fn name(self) -> String {
        format!("{self:?}").to_lowercase()
    }

    async fn create(self, tree: &Tree) -> Result<(), TxnError> {
        let definition = match self {
            Kind::Tags => IndexDefinition::new().field("tags"),
            Kind::Unique => IndexDefinition::new().field("serial").unique(),
            Kind::Text => {
                let definition = TextDefinition::new().field("text");
                let index = tree.text_index(self.name());
                return index.create_with_upgrade(definition).await.map(drop);
            }
        };
        let index = tree.index(self.name());
        index.create_with_upgrade(definition).await.map(drop)
    }

    async fn state(self, tree: &Tree) -> Result<Option<IndexState>, ReadError> {
        let status = match self {
            Kind::Tags | Kind::Unique => tree.index(self.name()).status().await?,
            Kind::Text => tree.text_index(self.name()).status().await?,
        };
        Ok(status.map(|status| status.state))
    }

    async fn drop(self, tree: &Tree) -> Result<bool, TxnError> {
        match self {
            Kind::Tags | Kind::Unique => tree.index(self.name()).drop().await,
            Kind::Text => tree.text_index(self.name()).drop().await,
        }
    }
}
