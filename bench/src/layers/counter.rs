//! All clients add 1 to the same counter. It must end at the number of answered calls.

use std::path::Path;

use anyhow::{Result, ensure};
use calamus_client::Counters;

use super::load::{Contender, Work, median_ratio};
use super::options::{LayersArgs, Rival};
use crate::calamus::Calamus;
use crate::postgres::Postgres;
use crate::report::Mark;

const NAME: &str = "departures";
const POSTGRES_SCHEMA: &str = "CREATE TABLE counters (name text PRIMARY KEY, value bigint);
    INSERT INTO counters VALUES ('departures', 0)";
const POSTGRES_STATEMENTS: &str = "PREPARE total AS SELECT value FROM counters;
    PREPARE add AS UPDATE counters SET value = value + 1 WHERE name = $1 RETURNING value";

struct OnCalamus(Counters);
struct OnPostgres(Postgres);

pub async fn run(args: &LayersArgs, calamus: &Calamus, dir: &Path) -> Result<Vec<Mark>> {
    let counters = calamus.client.counters("flights");
    let mut ours = Contender::new("calamus", OnCalamus(counters.clone()));
    let mut rival = None;
    if args.vs.contains(&Rival::Postgres) {
        let postgres = Postgres::start(dir, args.clients.into()).await?;
        postgres.backend(0).await.query(POSTGRES_SCHEMA).await?;
        postgres.query_on_each(POSTGRES_STATEMENTS).await?;
        rival = Some(Contender::new("postgres", OnPostgres(postgres)));
    }

    for _ in 0..args.rounds {
        ours.take_turn(args).await?;
        verify(&ours, counters.get(NAME).await?.value)?;
        if let Some(rival) = &mut rival {
            rival.take_turn(args).await?;
            verify(rival, rival.work.total().await?)?;
        }
    }
    let Some(rival) = rival else {
        return Ok(Vec::new());
    };
    let ratio = median_ratio(&ours.rates, &rival.rates);
    Ok(vec![Mark::figure("against PostgreSQL", ratio)])
}

fn verify<W>(contender: &Contender<W>, total: i128) -> Result<()> {
    let Contender { name, calls, .. } = contender;
    ensure!(
        total == i128::from(*calls),
        "{name} has counted {total} for {calls} calls"
    );
    Ok(())
}

impl Work for OnCalamus {
    async fn call(&self, _: usize, _: u64) -> Result<()> {
        self.0.add(NAME, 1).await?;
        Ok(())
    }
}

impl Work for OnPostgres {
    async fn call(&self, client: usize, _: u64) -> Result<()> {
        let mut backend = self.0.backend(client).await;
        backend.execute("add", &[NAME.as_bytes()]);
        backend.commit().await.map(drop)
    }
}

impl OnPostgres {
    async fn total(&self) -> Result<i128> {
        let mut backend = self.0.backend(0).await;
        backend.execute("total", &[]);
        let [total] = backend.integers().await?;
        Ok(total.into())
    }
}
