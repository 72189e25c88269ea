//! Puts of documents, on Calamus and on PostgreSQL.

use std::ops::Range;
use std::path::Path;
use std::sync::Arc;

use anyhow::{Result, ensure};
use bytes::Bytes;
use calamus_client::{Client, Txn};
use calamus_harness::LIMIT;

use super::data::Lines;
use super::load::{Load, Work};
use super::options::LayersArgs;
use crate::postgres::Postgres;

/// The documents of one transaction of [`Documents::fill`].
const BATCH: u64 = 100;

#[derive(Clone)]
pub enum Store {
    /// With the name of the tree.
    Calamus(Client, &'static str),
    /// As from [`start_postgres`].
    Postgres(Arc<Postgres>),
}

/// As a load, each call replaces a random document by a random line.
#[derive(Clone)]
pub struct Documents {
    pub store: Store,
    pub lines: Lines,
    pub count: u64,
}

pub fn key(number: u64) -> Bytes {
    crate::workload::key("", number)
}

/// Starts PostgreSQL with the table `documents`, whose `value` has this type, and runs `schema`.
pub async fn start_postgres(
    args: &LayersArgs,
    dir: &Path,
    value_type: &str,
    schema: &str,
) -> Result<Arc<Postgres>> {
    let clients = args.clients.max(args.batch_clients);
    let postgres = Postgres::start(dir, clients.into()).await?;
    let create =
        format!("CREATE TABLE documents (key bytea PRIMARY KEY, value {value_type}); {schema}");
    postgres.backend(0).await.query(&create).await?;
    let prepare = format!(
        "PREPARE store AS INSERT INTO documents (key, value) VALUES ($1, $2::text::{value_type})
         ON CONFLICT (key) DO UPDATE SET value = excluded.value;
         PREPARE count AS SELECT count(*) FROM documents"
    );
    postgres.query_on_each(&prepare).await?;
    Ok(Arc::new(postgres))
}

impl Documents {
    /// The same documents for another store.
    pub fn on(&self, store: Store) -> Documents {
        Documents {
            store,
            ..self.clone()
        }
    }

    /// Writes all documents, and prepares the store for a measurement.
    pub async fn fill_all(&self, args: &LayersArgs) -> Result<()> {
        self.fill(args, 0..self.count).await?;
        if let Store::Postgres(postgres) = &self.store {
            let mut backend = postgres.backend(0).await;
            backend.query("VACUUM ANALYZE documents").await?;
        }
        self.verify_count().await
    }

    /// Gives each of these documents the line of the same number.
    pub async fn fill(&self, args: &LayersArgs, numbers: Range<u64>) -> Result<()> {
        let batches = (numbers.end - numbers.start).div_ceil(BATCH);
        let documents = self.clone();
        let fill = Arc::new(Fill { documents, numbers });
        Load::start(&fill, args.batch_clients, 0..batches)
            .join()
            .await?;
        Ok(())
    }

    pub async fn verify_count(&self) -> Result<()> {
        let found = match &self.store {
            Store::Calamus(calamus, tree) => calamus.tree(*tree).count(..).await?,
            Store::Postgres(postgres) => {
                let mut backend = postgres.backend(0).await;
                backend.execute("count", &[]);
                let [count] = backend.integers().await?;
                count.try_into()?
            }
        };
        ensure!(
            found == self.count,
            "{found} documents are stored, not {}",
            self.count
        );
        Ok(())
    }

    /// Commits one transaction. Each put is the number of a document and that of its line.
    async fn put(&self, client: usize, puts: &[(u64, u64)]) -> Result<()> {
        match &self.store {
            Store::Calamus(calamus, tree) => {
                let mut txn = Txn::new().deadline(LIMIT);
                for &(number, line) in puts {
                    txn = txn.put(*tree, key(number), self.lines.get(line).clone());
                }
                calamus.txn(txn).await?;
            }
            Store::Postgres(postgres) => {
                let mut backend = postgres.backend(client).await;
                for &(number, line) in puts {
                    backend.execute("store", &[&key(number), self.lines.get(line)]);
                }
                backend.commit().await?;
            }
        }
        Ok(())
    }
}

impl Work for Documents {
    async fn call(&self, client: usize, _: u64) -> Result<()> {
        let number = rand::random_range(0..self.count);
        self.put(client, &[(number, rand::random())]).await
    }
}

struct Fill {
    documents: Documents,
    numbers: Range<u64>,
}

impl Work for Fill {
    async fn call(&self, client: usize, batch: u64) -> Result<()> {
        let first = self.numbers.start + batch * BATCH;
        let end = self.numbers.end.min(first + BATCH);
        let puts: Vec<_> = (first..end).map(|number| (number, number)).collect();
        self.documents.put(client, &puts).await
    }
}
