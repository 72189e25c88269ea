//! Writes dictionary entries under a text index. Each round adds the next part of them, and lasts
//! until the system has also done the work that it defers.

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use calamus_client::{Client, TextDefinition, TextIndexInfo};
use calamus_harness::{LIMIT, Wait};

use super::data::{Lines, TEXTS};
use super::documents::{Documents, Store, start_postgres};
use super::options::{LayersArgs, Rival};
use super::search;
use crate::calamus::Calamus;
use crate::cases::Case;
use crate::report::{Figures, mib};

const TREE: &str = "texts";
const INDEX: &str = "words";
/// A leader that writes nothing for this long has no chores left.
const QUIET: Duration = Duration::from_millis(500);
const MERGE_LIMIT: Duration = Duration::from_secs(600);
const POSTGRES_INDEX: &str =
    "CREATE INDEX words ON documents USING gin (to_tsvector('english', value))";

pub async fn run(args: &LayersArgs, calamus: &Calamus, dir: &Path) -> Result<()> {
    let lines = Lines::read(args, TEXTS)?;
    let texts = Documents {
        store: Store::Calamus(calamus.client.clone(), TREE),
        count: args.scaled(lines.count()),
        lines,
    };
    let tree = calamus.client.tree(TREE);
    let index = tree.text_index(INDEX);
    let definition = TextDefinition::new().language("english");
    index.create_with_upgrade(definition).await?;
    index.wait_until_ready(LIMIT).await?;

    index_in_turns(args, &texts, dir).await?;
    let bytes = describe(&calamus.client).await?.status.bytes;
    println!(
        "calamus  has an index of {:.1} MiB for {} texts",
        mib(bytes),
        texts.count
    );
    let local = tree.local(None).text_index(INDEX);
    search::run(args, &texts, [index, local], dir).await
}

async fn index_in_turns(args: &LayersArgs, texts: &Documents, dir: &Path) -> Result<()> {
    let mut case = Case::new("indexing", args.rounds);
    case.add("calamus", texts.clone());
    if args.vs.contains(&Rival::Postgres) {
        let postgres = start_postgres(args, dir, "text", POSTGRES_INDEX).await?;
        case.add("postgres", texts.on(Store::Postgres(postgres)));
    }
    case.run_and_check(
        async |texts, round| add_part(args, texts, round).await,
        async |texts| texts.verify_count().await,
    )
    .await
}

async fn add_part(args: &LayersArgs, texts: &Documents, round: u64) -> Result<Figures> {
    let [first, end] = [round, round + 1].map(|nth| texts.count * nth / args.rounds);
    let began = Instant::now();
    texts.fill(args, first..end).await?;
    let written = began.elapsed();
    let finished = finish_deferred_work(&texts.store).await? - began;
    let rate = (end - first) as f64 / finished.as_secs_f64();
    Ok(Figures::from([
        ("texts a second", rate),
        ("seconds until they are searchable", written.as_secs_f64()),
        ("seconds until all work is done", finished.as_secs_f64()),
    ]))
}

/// Returns the time at which that work ended.
async fn finish_deferred_work(store: &Store) -> Result<Instant> {
    match store {
        Store::Calamus(client, _) => {
            let wait = Wait::until("all texts are folded");
            while describe(client).await?.unfolded > 0 {
                wait.pause().await?;
            }
            await_last_write(client).await
        }
        Store::Postgres(postgres) => {
            let mut backend = postgres.backend(0).await;
            backend
                .query("SELECT gin_clean_pending_list('words')")
                .await?;
            Ok(Instant::now())
        }
    }
}

/// Waits until the log stops growing, and returns when it last grew. Merges of postings show in no
/// other way.
async fn await_last_write(client: &Client) -> Result<Instant> {
    let wait = Wait::until("the merges have ended")
        .at_most(MERGE_LIMIT)
        .every_ms(25);
    let mut known_end = None;
    let mut grown_at = Instant::now();
    while grown_at.elapsed() < QUIET {
        let members = client.cluster().status(true).await?.members;
        let ends = members.iter().filter_map(|member| member.last_log);
        let end = ends.map(|end| end.index).max();
        if end != known_end {
            known_end = end;
            grown_at = Instant::now();
        }
        wait.pause().await?;
    }
    Ok(grown_at)
}

async fn describe(client: &Client) -> Result<TextIndexInfo> {
    let mut indexes = client.list_text_indexes().await?;
    indexes.pop().context("the text index is missing")
}
