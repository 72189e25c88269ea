//! Damages a directory at one random position per case. The damage must be detected or harmless.
//!
//! `CALAMUS_DAMAGES` sets the number of cases, and `CALAMUS_DAMAGE_SEED` the first seed.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

use calamus_disk::CrashChoice;
use calamus_tests::engine_driver::env_number;
use parking_lot::Mutex;
use rand::prelude::*;

use super::base::{Base, Contents, contents, open};
use super::change::Change;
use super::tally::Tally;
use super::verdict::{Verdict, classify};

const DEFAULT_CASES: u64 = 500;

fn run(bases: &[Base], seed: u64, tally: &Mutex<Tally>) -> Result<(), String> {
    let mut random = StdRng::seed_from_u64(seed);
    let base = bases.choose(&mut random).unwrap();
    let change = Change::draw(&mut random, base);
    let disk = base.disk();
    change.apply(&disk);
    let outcome = classify(base, &disk, change.kind.may_be_stale())
        .map_err(|what| format!("seed {seed}, directory {:?}, {change}: {what}", base.name))?;
    tally.lock().add(&change, &outcome);
    Ok(())
}

#[test]
#[ignore = "long"]
fn every_damage_is_found_or_harmless() {
    let started = Instant::now();
    let count = env_number("CALAMUS_DAMAGES").unwrap_or(DEFAULT_CASES);
    let first = env_number("CALAMUS_DAMAGE_SEED").unwrap_or(0);
    let bases = Base::all();
    let next = AtomicU64::new(first);
    let tally = Mutex::new(Tally::default());
    let failures = Mutex::new(Vec::new());
    let threads = std::thread::available_parallelism().map_or(1, usize::from);
    std::thread::scope(|scope| {
        for _ in 0..threads {
            scope.spawn(|| {
                loop {
                    let seed = next.fetch_add(1, Ordering::Relaxed);
                    if seed >= first + count {
                        break;
                    }
                    if let Err(what) = run(&bases, seed, &tally) {
                        failures.lock().push(what);
                    }
                }
            });
        }
    });
    let tally = tally.into_inner();
    let failures = failures.into_inner();
    println!(
        "{}damage: {count} from seed {first}, in {:.1?}",
        tally.table(),
        started.elapsed()
    );
    let seed = failures
        .first()
        .map(|_| "CALAMUS_DAMAGES=1 CALAMUS_DAMAGE_SEED=<seed>")
        .unwrap_or_default();
    assert!(
        failures.is_empty(),
        "{} failures; run one again: {seed} tests/run --all tests every_damage\n{}",
        failures.len(),
        failures.join("\n")
    );
    assert_eq!(tally.count(), count);
    if count >= DEFAULT_CASES {
        for verdict in [
            Verdict::Refused,
            Verdict::AtRead,
            Verdict::ByCheck,
            Verdict::Harmless,
        ] {
            assert!(tally.of(verdict) > 0, "no damage was {verdict:?}");
        }
    }
}

fn base_contents(base: &Base) -> Contents {
    contents(&open(&base.disk()).expect("undamaged").read()).expect("undamaged")
}

/// Tests the test: with altered expectations, it must report a wrong read, a lost tree and a lost
/// vote.
#[test]
#[ignore = "long"]
fn silent_data_loss_fails_the_test() {
    for base in Base::all() {
        let verdict_of =
            |base: &Base| classify(base, &base.disk().crash(CrashChoice::KeepAll), true);
        assert_eq!(
            verdict_of(&base).map(|sound| sound.verdict),
            Ok(Verdict::Harmless),
            "{}",
            base.name
        );
        let mut other = Base {
            contents: base.contents.clone(),
            ..base
        };
        other.contents.get_mut("small").unwrap().pop_first();
        assert!(verdict_of(&other).is_err_and(|what| what.contains("\"small\" differs")));
        other.contents = base_contents(&other);
        let many = other.contents.get_mut("many").unwrap();
        many.get_mut(&b"key of many"[..]).unwrap().1.pop();
        assert!(verdict_of(&other).is_err_and(|what| what.contains("\"many\" differs")));
        other.contents.remove("small");
        assert!(verdict_of(&other).is_err_and(|what| what.contains("the trees are")));
        let contents = base_contents(&other);
        let vote = other.vote.map(|vote| calamus_engine::replica::Vote {
            term: vote.term.next(),
            ..vote
        });
        let forgetful = Base {
            contents,
            vote,
            ..other
        };
        assert!(verdict_of(&forgetful).is_err_and(|what| what.contains("the vote is")));
    }
}
