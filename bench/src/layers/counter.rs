//! All clients add 1 to the same counter. It must end at the number of answered calls.

use std::path::Path;
use std::sync::Arc;

use anyhow::{Result, ensure};
use calamus_client::Counters;

use super::load::{Work, take_turn};
use super::options::{LayersArgs, Rival};
use crate::calamus::Calamus;
use crate::cases::Case;
use crate::postgres::Postgres;

const NAME: &str = "departures";
const POSTGRES_SCHEMA: &str = "CREATE TABLE counters (name text PRIMARY KEY, value bigint);
    INSERT INTO counters VALUES ('departures', 0)";
const POSTGRES_STATEMENTS: &str = "PREPARE total AS SELECT value FROM counters;
    PREPARE add AS UPDATE counters SET value = value + 1 WHERE name = $1 RETURNING value";

enum Counter {
    Calamus(Box<Counters>),
    Postgres(Box<Postgres>),
}

pub async fn run(args: &LayersArgs, calamus: &Calamus, dir: &Path) -> Result<()> {
    // Each contender is a counter, and the number of its calls so far.
    let mut case = Case::new("additions", args.rounds);
    let ours = Counter::Calamus(Box::new(calamus.client.counters("flights")));
    case.add("calamus", (Arc::new(ours), 0));
    if args.vs.contains(&Rival::Postgres) {
        let postgres = Postgres::start(dir, args.clients.into()).await?;
        postgres.backend(0).await.query(POSTGRES_SCHEMA).await?;
        postgres.query_on_each(POSTGRES_STATEMENTS).await?;
        let rival = Counter::Postgres(Box::new(postgres));
        case.add("postgres", (Arc::new(rival), 0));
    }
    case.run(async |(counter, all_calls), _| {
        let (figures, calls) = take_turn(counter, args).await?;
        *all_calls += i128::from(calls);
        let total = counter.total().await?;
        ensure!(
            total == *all_calls,
            "the counter is {total} after {all_calls} calls"
        );
        Ok(figures)
    })
    .await
}

impl Work for Counter {
    async fn call(&self, client: usize, _: u64) -> Result<()> {
        match self {
            Counter::Calamus(counters) => {
                counters.add(NAME, 1).await?;
            }
            Counter::Postgres(postgres) => {
                let mut backend = postgres.backend(client).await;
                backend.execute("add", &[NAME.as_bytes()]);
                backend.commit().await?;
            }
        }
        Ok(())
    }
}

impl Counter {
    async fn total(&self) -> Result<i128> {
        match self {
            Counter::Calamus(counters) => Ok(counters.get(NAME).await?.value),
            Counter::Postgres(postgres) => {
                let mut backend = postgres.backend(0).await;
                backend.execute("total", &[]);
                let [total] = backend.integers().await?;
                Ok(total.into())
            }
        }
    }
}
