//! A client changes documents, while others create, query and drop an index of each kind.
//!
//! A query and a scan share one transaction, so their comparison needs no model of the tree. The
//! outcomes of the writes do not matter.

use std::time::Duration;

use bytes::Bytes;
use calamus_client::{
    Client, Committed, IndexDefinition, IndexQuery, IndexState, KeyValue, Op, OpResult,
    TextDefinition, TextQuery, Txn, TxnError,
};
use serde::{Deserialize, Serialize};
use tokio::time::sleep;

use super::{insist, tolerate};
use crate::load::is_ending;
use crate::plan::{one_of, time_between};
use crate::trace::{self, require};

const TREE: &str = "documents";
const INDEX: &str = "index";
/// With three entries each, a build takes several steps at any size of the journal's segments.
const DOCUMENTS: u32 = 160;
const TAGS: u32 = 30;
const WORDS: [&str; 8] = [
    "reed", "rush", "sedge", "fern", "moss", "iris", "lily", "mint",
];

#[derive(Serialize, Deserialize)]
struct Document {
    tags: [u32; 3],
    text: String,
}

fn key(number: u32) -> String {
    format!("{number:03}")
}

fn new_document() -> Vec<u8> {
    let document = Document {
        tags: [(); 3].map(|()| rand::random_range(0..TAGS)),
        text: [(); 3].map(|()| one_of(&WORDS)).join(" "),
    };
    serde_json::to_vec(&document).expect("it is JSON")
}

fn change() -> Op {
    let number = rand::random_range(0..DOCUMENTS);
    match rand::random_range(0..10) {
        0 => Op::delete(TREE, key(number)),
        1 => Op::delete_range(TREE, key(number)..key(number + 3)),
        2 => {
            let ttl = Duration::from_millis(rand::random_range(100..2000));
            Op::put_expiring(TREE, key(number), new_document(), ttl)
        }
        _ => Op::put(TREE, key(number), new_document()),
    }
}

pub async fn run(client: Client) {
    let puts = (0..DOCUMENTS).map(|number| Op::put(TREE, key(number), new_document()));
    let fill = puts.fold(Txn::new(), Txn::then);
    insist("filling the tree", || client.txn(fill.clone())).await;
    tokio::join!(
        write(&client),
        use_indexes(&client, Kind::Secondary),
        use_indexes(&client, Kind::Text),
    );
}

async fn write(client: &Client) {
    while !is_ending() {
        let txn = Txn::new().then(change()).then(change()).then(change());
        if let Err(error) = client.txn(txn).await {
            tolerate("changing documents", error);
        }
        sleep(time_between(50.0, 600.0)).await;
    }
}

/// The last index stays, for the check of the nodes before they stop.
async fn use_indexes(client: &Client, kind: Kind) {
    let what = format!("a query of a {kind:?} index");
    loop {
        let is_last = is_ending();
        insist(&what, || compare_or_create(client, kind)).await;
        if is_last {
            return;
        }
        sleep(time_between(300.0, 1200.0)).await;
        if rand::random_bool(0.1) {
            insist("dropping an index", || kind.drop(client)).await;
            trace::count(&format!("{kind:?} indexes that were dropped"), 1);
        }
    }
}

/// Fails until the index is ready.
async fn compare_or_create(client: &Client, kind: Kind) -> Result<(), TxnError> {
    let question = kind.question();
    let txn = Txn::new()
        .then(change())
        .then(question.operation())
        .then(Op::scan(TREE, .., None, false));
    let error = match client.txn(txn).await {
        Ok(done) => {
            question.check(&done);
            trace::count(&format!("{kind:?} queries that agreed with a scan"), 1);
            return Ok(());
        }
        Err(error) => error,
    };
    match error.failure().reason.as_str() {
        "no_such_index" => kind.create(client).await?,
        "index_not_ready" => {
            if let Some(IndexState::Failed(why)) = kind.state(client).await {
                trace::fail(format!("the build of a {kind:?} index has failed: {why}"));
            }
            trace::count(&format!("{kind:?} queries that met a build"), 1);
        }
        _ => {}
    }
    Err(error)
}

#[derive(Clone, Copy, Debug)]
enum Kind {
    Secondary,
    Text,
}

impl Kind {
    async fn create(self, client: &Client) -> Result<(), TxnError> {
        let tree = client.tree(TREE);
        match self {
            Kind::Secondary => {
                let definition = IndexDefinition::new().field("tags");
                tree.index(INDEX).create_with_upgrade(definition).await?;
            }
            Kind::Text => {
                let definition = TextDefinition::new().field("text");
                tree.text_index(INDEX)
                    .create_with_upgrade(definition)
                    .await?;
            }
        }
        Ok(())
    }

    async fn state(self, client: &Client) -> Option<IndexState> {
        let status = match self {
            Kind::Secondary => client.tree(TREE).index(INDEX).status().await,
            Kind::Text => client.tree(TREE).text_index(INDEX).status().await,
        };
        status.ok()?.map(|status| status.state)
    }

    async fn drop(self, client: &Client) -> Result<bool, TxnError> {
        match self {
            Kind::Secondary => client.tree(TREE).index(INDEX).drop().await,
            Kind::Text => client.tree(TREE).text_index(INDEX).drop().await,
        }
    }

    fn question(self) -> Question {
        let least = rand::random_range(0..TAGS);
        let words = [one_of(&WORDS), one_of(&WORDS)];
        match self {
            Kind::Secondary => Question::Tags(least..least + 4),
            Kind::Text if rand::random_bool(0.3) => Question::Phrase(words.join(" ")),
            Kind::Text => Question::EitherWord(words),
        }
    }
}

#[derive(Debug)]
enum Question {
    Tags(std::ops::Range<u32>),
    EitherWord([&'static str; 2]),
    Phrase(String),
}

impl Question {
    fn operation(&self) -> Op {
        let search = |text| Op::search_text(TREE, INDEX, TextQuery::new(text).limit(DOCUMENTS));
        match self {
            Question::Tags(tags) => {
                Op::query_index(TREE, INDEX, IndexQuery::new().range(tags.clone()))
            }
            Question::EitherWord(words) => search(words.join(" OR ")),
            Question::Phrase(phrase) => search(format!("\"{phrase}\"")),
        }
    }

    fn matches(&self, entry: &KeyValue) -> bool {
        let Document { tags, text } =
            serde_json::from_slice(&entry.value).expect("it is a document");
        match self {
            Question::Tags(wanted) => tags.iter().any(|tag| wanted.contains(tag)),
            Question::EitherWord(words) => words.iter().any(|word| text.contains(word)),
            Question::Phrase(phrase) => text.contains(phrase),
        }
    }

    /// `done` has the results of a change, the query and a scan.
    fn check(&self, done: &Committed) {
        let mut found = if let Question::Tags(_) = self {
            done.index_page(1).expect("it is a query").entries
        } else {
            let matches = done.text_matches(1).expect("it is a search").matches;
            matches.into_iter().map(|found| found.entry).collect()
        };
        found.sort_by(|one, other| one.key.cmp(&other.key));
        let Some(OpResult::Scan { mut entries, .. }) = done.result(2) else {
            trace::fail("the scan has no result");
        };
        entries.retain(|entry| self.matches(entry));
        require!(
            found == entries,
            "an index differs from its tree: {self:?} finds {:?}, and a scan {:?}",
            keys(&found),
            keys(&entries)
        );
    }
}

fn keys(entries: &[KeyValue]) -> Vec<&Bytes> {
    entries.iter().map(|entry| &entry.key).collect()
}
