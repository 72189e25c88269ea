//! On real files, the memory map shows every write of a checkpoint. The values that a reader holds
//! must not change while batches commit, checkpoints run and the file shrinks.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use anyhow::{Context, Result, ensure};
use calamus_disk::RealDisk;
use calamus_engine::replica::FailPoints;
use calamus_engine::tree::btree::Value;
use calamus_engine::{Database, EngineOptions, ReadTxn};

const TREE: &str = "steady";
/// A tree that is repeatedly created and dropped, so that the file grows and shrinks.
const TRANSIENT: &str = "passing";
const KEYS: u32 = 2_000;
const ROUNDS: u32 = 120;

fn open(dir: &Path, fail_points: FailPoints) -> Result<Database> {
    let mut options = EngineOptions::default();
    options.background = false;
    options.fail_points = fail_points;
    Ok(Database::open_with(
        Arc::new(RealDisk::new()),
        dir,
        options,
    )?)
}

/// Every byte of the value is the round number.
fn value_of(round: u32, key: u32) -> Vec<u8> {
    let bytes = if key.is_multiple_of(97) {
        20_000
    } else {
        40 + key as usize % 200
    };
    vec![round as u8; bytes]
}

fn write_round(database: &Database, round: u32) -> Result<()> {
    database.write(|txn| {
        txn.create_tree(TREE)?;
        // Every key has the value of one round, so that a snapshot shows one round throughout.
        (0..KEYS).try_for_each(|key| {
            txn.put(TREE, &key.to_be_bytes(), &value_of(round, key))
                .map(drop)
        })?;
        if round.is_multiple_of(2) {
            txn.create_tree(TRANSIENT)?;
            (0..60_u32).try_for_each(|key| {
                txn.put(TRANSIENT, &key.to_be_bytes(), &[round as u8; 9_000])
                    .map(drop)
            })
        } else {
            txn.drop_tree(TRANSIENT).map(drop)
        }
    })?;
    Ok(())
}

fn is_all(value: &Value<'_>, byte: u8) -> Result<bool> {
    for chunk in value.chunks() {
        if chunk?.iter().any(|found| *found != byte) {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Loads a sample of a snapshot's values. Returns their round too.
fn hold(snapshot: &ReadTxn) -> Result<(u8, Vec<Value<'_>>)> {
    let tree = snapshot
        .open_tree(TREE)?
        .context("the tree exists before the readers start")?;
    let mut held = Vec::new();
    for key in (0..KEYS).step_by(7) {
        held.push(
            tree.get(&key.to_be_bytes())?
                .context("a key that was written")?
                .value
                .load()?,
        );
    }
    let first = held[0].chunks().next().context("no value is empty")??[0];
    Ok((first, held))
}

fn read_until(database: &Database, ended: &AtomicBool) -> Result<u32> {
    let mut rounds = 0;
    while !ended.load(Ordering::SeqCst) {
        let snapshot = database.read();
        let (round, held) = hold(&snapshot)?;
        for _ in 0..3 {
            for value in &held {
                ensure!(
                    is_all(value, round)?,
                    "a value held by a reader of round {round} has changed"
                );
            }
            std::thread::yield_now();
        }
        let mut cursor = snapshot.cursor(TREE)?.context("the tree is there")?;
        let mut keys = 0;
        while cursor.next()? {
            keys += 1;
            ensure!(
                is_all(&cursor.value(), round)?,
                "a snapshot of round {round} shows another"
            );
        }
        ensure!(keys == KEYS, "a snapshot of round {round} has {keys} keys");
        rounds += 1;
    }
    Ok(rounds)
}

#[test]
#[ignore = "long"]
fn values_held_by_readers_never_change() -> Result<()> {
    let home = tempfile::tempdir()?;
    let database = open(home.path(), FailPoints::default())?;
    write_round(&database, 1)?;
    database.engine().checkpoint()?;
    let ended = AtomicBool::new(false);
    let (read, lengths) = std::thread::scope(|scope| {
        let readers: Vec<_> = (0..2)
            .map(|_| scope.spawn(|| read_until(&database, &ended)))
            .collect();
        let write = || -> Result<Vec<u64>> {
            let mut lengths = Vec::new();
            for round in 2..ROUNDS {
                write_round(&database, round)?;
                database.engine().checkpoint()?;
                lengths.push(std::fs::metadata(home.path().join("g1/data"))?.len());
            }
            Ok(lengths)
        };
        let lengths = write();
        ended.store(true, Ordering::SeqCst);
        let read: Result<Vec<u32>> = readers
            .into_iter()
            .map(|reader| reader.join().expect("a reader that panicked"))
            .collect();
        (read, lengths)
    });
    ensure!(read?.iter().sum::<u32>() > 0, "no reader finished a round");
    ensure!(
        lengths?.windows(2).any(|pair| pair[1] < pair[0]),
        "the file never shrank"
    );
    Ok(())
}

/// Whether a reader's mapped values survive an overwrite and a checkpoint.
fn values_stay(fail_points: FailPoints) -> Result<bool> {
    let home = tempfile::tempdir()?;
    let database = open(home.path(), fail_points)?;
    write_round(&database, 1)?;
    database.engine().checkpoint()?;
    let snapshot = database.read();
    let (round, held) = hold(&snapshot)?;
    write_round(&database, 2)?;
    database.engine().checkpoint()?;
    held.iter()
        .try_fold(true, |stayed, value| Ok(stayed && is_all(value, round)?))
}

#[test]
fn a_checkpoint_that_ignores_readers_is_detected() -> Result<()> {
    ensure!(values_stay(FailPoints::default())?);
    ensure!(
        !values_stay(FailPoints::new("checkpoint.ignores_readers"))?,
        "nothing changed"
    );
    Ok(())
}
