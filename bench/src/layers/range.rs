//! Asks for the first 100 flights to an airport with at least some delay. Every answer is compared
//! with the keys that sorting the flights gives, and with the lengths of their documents.

use std::path::Path;
use std::sync::Arc;

use anyhow::{Result, ensure};
use bytes::Bytes;
use calamus_client::{Index, IndexQuery};

use super::data::Flight;
use super::documents::{Documents, Store, key, start_postgres};
use super::indexes::{MAIN_INDEX, create_index, fill_flights};
use super::load::{Work, take_turn};
use super::options::{LayersArgs, Rival};
use crate::calamus::Calamus;
use crate::cases::Case;
use crate::postgres::Postgres;

const ALL_FLIGHTS: u64 = 336_776;
const ANSWER_DOCUMENTS: usize = 100;

/// With the type `json` and these columns, a query neither parses nor prints a document.
const POSTGRES_SCHEMA: &str = "ALTER TABLE documents
    ADD dest text GENERATED ALWAYS AS (value->>'dest') STORED,
    ADD dep_delay int GENERATED ALWAYS AS ((value->>'dep_delay')::int) STORED;
    CREATE INDEX ON documents (dest, dep_delay, key)";
/// The settings make PostgreSQL plan once, and follow the index.
const POSTGRES_QUERY: &str = "SET plan_cache_mode = force_generic_plan; SET enable_sort = off;
    PREPARE range AS SELECT key, value FROM documents
    WHERE dest = $1 AND dep_delay >= $2 ORDER BY dep_delay, key LIMIT 100";

struct Question {
    dest: String,
    least_delay: i32,
    /// Each key, with the length of its document.
    answer: Vec<(Bytes, usize)>,
}

enum Source {
    Calamus(Box<Index>),
    Postgres(Arc<Postgres>),
}

struct Ranges {
    source: Source,
    questions: Arc<[Question]>,
}

pub async fn run(args: &LayersArgs, calamus: &Calamus, dir: &Path) -> Result<()> {
    let flights = fill_flights(args, calamus, ALL_FLIGHTS).await?;
    let index = create_index(calamus, MAIN_INDEX).await?;
    let questions = questions(&flights)?;
    let ranges = |source| {
        let questions = Arc::clone(&questions);
        Arc::new(Ranges { source, questions })
    };
    let mut case = Case::new(format!("{} different ranges", questions.len()), args.rounds);
    case.add("calamus", ranges(Source::Calamus(Box::new(index))));
    if args.vs.contains(&Rival::Postgres) {
        let postgres = start_postgres(args, dir, "json", POSTGRES_SCHEMA).await?;
        let table = flights.on(Store::Postgres(Arc::clone(&postgres)));
        table.fill_all(args).await?;
        postgres.query_on_each(POSTGRES_QUERY).await?;
        case.add("postgres", ranges(Source::Postgres(postgres)));
    }
    case.run(async |ranges, _| Ok(take_turn(ranges, args).await?.0))
        .await
}

/// Returns full ranges from all over the index, which do not overlap.
fn questions(flights: &Documents) -> Result<Arc<[Question]>> {
    let mut sorted = Vec::new();
    for number in 0..flights.count {
        let flight: Flight = serde_json::from_slice(flights.lines.get(number))?;
        if let Some(delay) = flight.dep_delay {
            sorted.push((flight.dest, delay, number));
        }
    }
    sorted.sort_unstable();

    let expected = |number| (key(number), flights.lines.get(number).len());
    let mut questions = Vec::new();
    for mut rest in sorted.chunk_by(|one, other| one.0 == other.0) {
        while let Some(range) = rest.first_chunk::<ANSWER_DOCUMENTS>() {
            let [(dest, least_delay, _), .., (_, last_delay, _)] = range;
            questions.push(Question {
                dest: dest.clone(),
                least_delay: *least_delay,
                answer: range
                    .iter()
                    .map(|(_, _, number)| expected(*number))
                    .collect(),
            });
            let passed = rest.partition_point(|(_, delay, _)| delay <= last_delay);
            rest = &rest[passed..];
        }
    }
    ensure!(
        !questions.is_empty(),
        "no airport has enough flights; raise --scale"
    );
    Ok(questions.into())
}

impl Work for Ranges {
    async fn call(&self, client: usize, _: u64) -> Result<()> {
        let chosen = rand::random_range(0..self.questions.len());
        let Question {
            dest,
            least_delay,
            answer,
        } = &self.questions[chosen];
        let mut expected = answer.iter();
        let mut is_right = true;
        let mut compare = |[key, value]: [&[u8]; 2]| {
            let next = expected.next().map(|(key, length)| (&key[..], *length));
            is_right &= next == Some((key, value.len()));
        };
        match &self.source {
            Source::Calamus(index) => {
                let query = IndexQuery::new().equal(dest).range(*least_delay..);
                for entry in index.query(query.limit(ANSWER_DOCUMENTS as u64)).await? {
                    compare([&entry.key, &entry.value]);
                }
            }
            Source::Postgres(postgres) => {
                let mut backend = postgres.backend(client).await;
                backend.execute("range", &[dest.as_bytes(), &least_delay.to_be_bytes()]);
                backend.for_each_row(compare).await?;
            }
        }
        ensure!(
            is_right && expected.len() == 0,
            "the flights to {dest} from a delay of {least_delay} are wrong"
        );
        Ok(())
    }
}
