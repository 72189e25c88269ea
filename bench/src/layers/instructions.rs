//! Counts the instructions for a put on a tree without an index, with the meters of `counts`. Each
//! variant gets a new cluster and the same puts.

use std::path::Path;
use std::sync::Arc;

use anyhow::{Result, ensure};
use bytes::Bytes;
use calamus_client::{Client, Txn};
use calamus_harness::LIMIT;
use futures::future::try_join_all;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use super::indexes::{MAIN_INDEX, create_index, pids_from_leader};
use super::load::{Load, Work};
use crate::Common;
use crate::calamus::{self, Calamus, TREE};
use crate::cases::{Case, Scale};
use crate::counts::meters::{Meter, Method};
use crate::report::{Figures, Ratios};
use crate::workload::{PUTS, Workload, key, values};

const KEYS: u64 = 5000;

struct Shape {
    name: &'static str,
    clients: u16,
    transactions: u64,
    puts_each: u64,
}

/// The first depends least on timing, because its batches are fixed and many puts share each
/// heartbeat. It is also the warm-up.
const SHAPES: [Shape; 3] = [
    Shape {
        name: "100 puts a transaction",
        clients: 1,
        transactions: 100,
        puts_each: 100,
    },
    Shape {
        name: "lone put",
        clients: 1,
        transactions: 500,
        puts_each: 1,
    },
    Shape {
        name: "put, 256 by stream",
        clients: 256,
        transactions: 10_000,
        puts_each: 1,
    },
];

pub struct Setup<'a> {
    pub common: &'a Common,
    pub scale: Scale,
    /// The earlier program, with which the variants are compared.
    pub before: Option<&'a Path>,
}

#[derive(Clone, Copy, PartialEq)]
pub enum Variant {
    Before,
    NoIndex,
    IndexElsewhere,
    OneDatabase,
}

impl Variant {
    fn name(self) -> &'static str {
        match self {
            Variant::Before => "before",
            Variant::NoIndex => "no index",
            Variant::IndexElsewhere => "index elsewhere",
            Variant::OneDatabase => "one database",
        }
    }
}

pub async fn run(setup: &Setup<'_>, binary: &Path, variants: &[Variant]) -> Result<()> {
    let mut case = Case::new("instructions for a put", 1).ratios(Ratios::None);
    if let Some(earlier) = setup.before {
        let earlier = calamus::binary(Some(earlier))?;
        case = case.ratios(Ratios::OthersToFirst);
        case.add(Variant::Before.name(), (earlier, Variant::Before));
    }
    for &variant in variants {
        case.add(variant.name(), (binary.to_owned(), variant));
    }
    case.run(async |(binary, variant), _| count(setup, binary, *variant).await)
        .await
}

async fn count(setup: &Setup<'_>, binary: &Path, variant: Variant) -> Result<Figures> {
    let home = setup.common.temp_dir()?;
    let dir = &home.path().canonicalize()?;
    let calamus = Method::Callgrind.start_cluster(binary, dir).await?;
    let workload = Workload {
        keys: setup.scale.of(KEYS),
        ..PUTS
    };
    calamus::fill(&calamus.client, &workload).await?;
    if variant == Variant::IndexElsewhere {
        create_index(&calamus, MAIN_INDEX).await?;
    }
    send(setup, &calamus, &SHAPES[0], 0).await?;

    let term = calamus.leader().await?.term;
    let pids = pids_from_leader(&calamus).await?;
    let mut counts = Figures::default();
    for (nth, shape) in (1..).zip(&SHAPES) {
        let starts = pids.iter().map(|&pid| Meter::start(Method::Callgrind, pid));
        let meters = try_join_all(starts).await?;
        let puts = send(setup, &calamus, shape, nth).await?;
        let stops = meters.into_iter().map(|meter| meter.stop(dir, nth));
        let totals = try_join_all(stops).await?.concat();
        let [leader, one, other] = [0, 1, 2].map(|node| totals[node].1 as f64 / puts as f64);
        counts.add(format!("{}, leader", shape.name), leader);
        counts.add(format!("{}, follower", shape.name), one.midpoint(other));
    }
    let is_undisturbed = calamus.leader().await?.term == term;
    ensure!(
        is_undisturbed,
        "an election disturbed the count; run it again"
    );
    Ok(counts)
}

/// Returns the number of puts.
async fn send(setup: &Setup<'_>, calamus: &Calamus, shape: &Shape, seed: u8) -> Result<u64> {
    let puts = Arc::new(Puts {
        client: calamus.client.clone(),
        values: values(PUTS.value_bytes),
        keys: setup.scale.of(KEYS),
        puts_each: shape.puts_each,
    });
    let first = u64::from(seed) << 32;
    let numbers = first..first + setup.scale.of(shape.transactions);
    let transactions = Load::start(&puts, shape.clients, numbers).join().await?;
    Ok(transactions * shape.puts_each)
}

struct Puts {
    client: Client,
    values: Arc<Vec<Bytes>>,
    keys: u64,
    puts_each: u64,
}

impl Work for Puts {
    async fn call(&self, _: usize, number: u64) -> Result<()> {
        let mut rng = SmallRng::seed_from_u64(number);
        let prefix = PUTS.prefix();
        let mut txn = Txn::new().deadline(LIMIT);
        for _ in 0..self.puts_each {
            let key = key(&prefix, rng.random_range(0..self.keys));
            let value = &self.values[rng.random_range(0..self.values.len())];
            txn = txn.put(TREE, key, value.clone());
        }
        self.client.txn(txn).await?;
        Ok(())
    }
}
