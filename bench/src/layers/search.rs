//! The time for the best ten matches with their texts, one query at a time. Calamus answers over
//! loopback, while SQLite's FTS5 runs within this process.
//!
//! The words of a query come from one random text, so each query must have a match. The two systems
//! split and stem words a little differently, so their matches only have to agree for the most part.

use std::path::Path;
use std::time::Instant;

use anyhow::{Result, ensure};
use calamus_client::TextIndex;
use rand::rngs::SmallRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use rusqlite::Connection;

use super::documents::Documents;
use super::options::{LayersArgs, Rival};
use crate::cases::Case;
use crate::report::{Figures, median, mib};

/// The queries repeat these kinds in this order.
const KINDS: [&str; 5] = ["word", "and", "or", "phrase", "prefix"];
const SOURCE_TEXTS: usize = 60;
/// Shorter words are mostly those that nobody searches for.
const LEAST_LETTERS: usize = 4;
/// The share of FTS5's best matches that Calamus must return too.
const LEAST_AGREEMENT: f64 = 0.7;

const FTS5_SCHEMA: &str = "PRAGMA cache_size = -262144; PRAGMA locking_mode = EXCLUSIVE;
    CREATE VIRTUAL TABLE texts USING fts5(value, tokenize = 'porter unicode61')";
const FTS5_SEARCH: &str = "SELECT value FROM texts WHERE texts MATCH ? ORDER BY rank LIMIT 10";
const FTS5_INDEX_BYTES: &str = "SELECT sum(pgsize) FROM dbstat WHERE name != 'texts_content'";

enum Searcher {
    Calamus(Box<TextIndex>),
    Fts5(Connection),
}

/// `indexes` are the same index, with linearizable and with local reads.
pub async fn run(
    args: &LayersArgs,
    texts: &Documents,
    indexes: [TextIndex; 2],
    dir: &Path,
) -> Result<()> {
    let queries = queries(texts)?;
    let [linearizable, local] = indexes.map(|index| Searcher::Calamus(Box::new(index)));
    let mut rival = None;
    if args.vs.contains(&Rival::Sqlite) {
        rival = Some(Searcher::Fts5(fill_fts5(texts, dir)?));
    }

    let mut case = Case::new("median us for the best ten", args.rounds);
    case.add("calamus", &linearizable);
    case.add("local", &local);
    if let Some(rival) = &rival {
        case.add("fts5", rival);
    }
    case.run(async |searcher, _| searcher.time(&queries).await)
        .await?;
    if let Some(rival) = &rival {
        verify(&linearizable, rival, &queries).await?;
    }
    Ok(())
}

/// The same texts give the same queries. Both systems understand their syntax.
fn queries(texts: &Documents) -> Result<Vec<String>> {
    let is_plain = |word: &&str| {
        word.len() >= LEAST_LETTERS && word.bytes().all(|byte| byte.is_ascii_lowercase())
    };
    let mut rng = SmallRng::seed_from_u64(1);
    let draw = |_| {
        let text = texts.lines.text(rng.random_range(0..texts.count));
        let words: Vec<_> = text.split(' ').collect();
        let pairs = words.windows(2).filter(|pair| pair.iter().all(is_plain));
        let pair = *pairs.collect::<Vec<_>>().choose(&mut rng)?;
        let (first, second) = (pair[0], pair[1]);
        Some([
            first.to_owned(),
            format!("{first} AND {second}"),
            format!("{first} OR {second}"),
            format!("\"{first} {second}\""),
            format!("{}*", &second[..LEAST_LETTERS]),
        ])
    };
    let drawn = (0..texts.count).filter_map(draw).take(SOURCE_TEXTS);
    let queries: Vec<_> = drawn.flatten().collect();
    ensure!(
        !queries.is_empty(),
        "the texts have too few words; raise --scale"
    );
    Ok(queries)
}

fn fill_fts5(texts: &Documents, dir: &Path) -> Result<Connection> {
    let mut sqlite = Connection::open(dir.join("texts.sqlite"))?;
    sqlite.execute_batch(FTS5_SCHEMA)?;
    let txn = sqlite.transaction()?;
    for number in 0..texts.count {
        let mut insert = txn.prepare_cached("INSERT INTO texts VALUES (?)")?;
        insert.execute([texts.lines.text(number)])?;
    }
    txn.execute_batch("INSERT INTO texts (texts) VALUES ('optimize')")?;
    txn.commit()?;
    let bytes = sqlite.query_row(FTS5_INDEX_BYTES, [], |row| row.get(0))?;
    println!("fts5     has an index of {:.1} MiB", mib(bytes));
    Ok(sqlite)
}

impl Searcher {
    async fn best_ten(&self, query: &str) -> Result<Vec<String>> {
        let mut texts = Vec::new();
        match self {
            Searcher::Calamus(index) => {
                for found in index.search(query).await?.matches {
                    texts.push(String::from_utf8(found.entry.value.into())?);
                }
            }
            Searcher::Fts5(sqlite) => {
                let mut search = sqlite.prepare_cached(FTS5_SEARCH)?;
                for text in search.query_map([query], |row| row.get(0))? {
                    texts.push(text?);
                }
            }
        }
        Ok(texts)
    }

    /// Returns the median of all queries and of each kind, in microseconds.
    async fn time(&self, queries: &[String]) -> Result<Figures> {
        let mut micros = KINDS.map(|_| Vec::new());
        for (nth, query) in queries.iter().enumerate() {
            let began = Instant::now();
            let found = self.best_ten(query).await?;
            micros[nth % KINDS.len()].push(began.elapsed().as_secs_f64() * 1e6);
            // A word's stem may be shorter than its prefix.
            let may_miss = query.ends_with('*');
            ensure!(
                may_miss || !found.is_empty(),
                "nothing was found for {query}"
            );
        }
        let mut figures = Figures::from([("all queries", median(micros.concat()))]);
        for (kind, micros) in KINDS.into_iter().zip(micros) {
            figures.add(kind, median(micros));
        }
        Ok(figures)
    }
}

async fn verify(ours: &Searcher, rival: &Searcher, queries: &[String]) -> Result<()> {
    let mut expected = 0;
    let mut shared = 0;
    for query in queries {
        let found = ours.best_ten(query).await?;
        let best = rival.best_ten(query).await?;
        expected += best.len();
        shared += best.iter().filter(|text| found.contains(text)).count();
    }
    println!("calamus returns {shared} of the {expected} best matches of fts5");
    let agreement = shared as f64 / expected as f64;
    ensure!(agreement >= LEAST_AGREEMENT, "the matches differ too much");
    Ok(())
}
