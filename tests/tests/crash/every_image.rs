//! Power cuts at every operation of each workload and of recovery, with both sector sizes.
//!
//! By default it runs one round with a sample of the images. With `CALAMUS_CRASH_IMAGES`, it runs
//! rounds with new seeds until it has tried that many images. `CALAMUS_CRASH_SEED` sets the first
//! seed.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use calamus_disk::sim::{LARGE_SECTOR_BYTES, SECTOR_BYTES};
use calamus_engine::replica::FailPoints;
use calamus_tests::engine_driver::env_number;
use parking_lot::Mutex;

use super::enumerate::{CrashPlan, Findings, Search, enumerate};
use super::images::Bounds;
use super::{recovery, workloads};

type Run = fn(CrashPlan) -> Findings;

/// One workload with one sector size.
#[derive(Clone, Copy)]
struct Job {
    name: &'static str,
    unit_bytes: usize,
    run: Run,
}

fn jobs() -> Vec<Job> {
    let lives: [(&'static str, Run); 4] = [
        ("leader", |plan| {
            enumerate(workloads::leader, 0, FailPoints::default(), plan)
        }),
        ("follower", |plan| {
            enumerate(workloads::follower, 1, FailPoints::default(), plan)
        }),
        ("seeded node", |plan| {
            enumerate(workloads::seeded, 1, FailPoints::default(), plan)
        }),
        ("recovery", recovery::enumerate_recovery),
    ];
    let units = [SECTOR_BYTES, LARGE_SECTOR_BYTES];
    units
        .into_iter()
        .flat_map(|unit_bytes| {
            lives.map(|(name, run)| Job {
                name,
                unit_bytes,
                run,
            })
        })
        .collect()
}

/// Runs all jobs once, on all processors. Returns the first failure.
fn round(plan: &CrashPlan) -> Option<String> {
    let jobs = jobs();
    let next = AtomicUsize::new(0);
    let failure = Mutex::new(None);
    let threads = std::thread::available_parallelism().map_or(1, usize::from);
    std::thread::scope(|scope| {
        for _ in 0..threads {
            scope.spawn(|| {
                while let Some(job) = jobs.get(next.fetch_add(1, Ordering::Relaxed))
                    && failure.lock().is_none()
                {
                    let found = (job.run)(CrashPlan {
                        unit_bytes: job.unit_bytes,
                        ..plan.clone()
                    });
                    if let Some(what) = found.failure {
                        failure
                            .lock()
                            .get_or_insert(format!("{}: {what}", job.name));
                    }
                }
            });
        }
    });
    failure.into_inner()
}

#[test]
#[ignore = "long"]
fn every_image_recovers_all_acknowledged_writes() {
    let started = std::time::Instant::now();
    let wanted = env_number("CALAMUS_CRASH_IMAGES");
    let first = env_number("CALAMUS_CRASH_SEED").unwrap_or(0);
    let bounds = if wanted.is_some() {
        Bounds::FULL
    } else {
        Bounds::SAMPLE
    };
    let tally = Arc::default();
    let plan = CrashPlan {
        bounds,
        tally: Arc::clone(&tally),
        ..CrashPlan::new(Search::PowerCuts)
    };
    let mut seed = first;
    loop {
        let plan = CrashPlan {
            seed,
            max_images: wanted.unwrap_or(u64::MAX),
            ..plan.clone()
        };
        if let Some(what) = round(&plan) {
            let wanted = wanted.map_or(String::new(), |wanted| {
                format!("CALAMUS_CRASH_IMAGES={wanted} ")
            });
            panic!(
                "{what}\nafter {} images; run it again: {wanted}CALAMUS_CRASH_SEED={seed} cargo \
                 test --release -p calamus-tests --test engine every_image -- --include-ignored",
                tally.tried(),
            );
        }
        if wanted.is_none_or(|wanted| tally.tried() >= wanted) {
            break;
        }
        seed += 1;
    }
    println!(
        "{}crash: {} rounds from seed {first}, in {:.1?}: 0 failures",
        tally.table(),
        seed - first + 1,
        started.elapsed()
    );
    let all = tally.tried();
    assert!(
        wanted.is_some_and(|wanted| wanted < 1_000) || all > 1_000,
        "only {all} images"
    );
}
