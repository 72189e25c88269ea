//! One disk call fails during a workload, and a power cut or a kill follows. The error must name
//! the file, a failed sync must never succeed on retry, and the next process must find all
//! acknowledged writes.

use std::sync::Arc;

use calamus_disk::ids::{RaftId, Term};
use calamus_disk::sim::{Call, LARGE_SECTOR_BYTES, SECTOR_BYTES};
use calamus_disk::{CrashChoice, Fault, SimDisk, Trouble};
use calamus_engine::journal::FrameKind;
use calamus_engine::replica::{FailPoints, Vote};
use calamus_tests::engine_driver::node::Node;
use calamus_tests::engine_driver::pair::Pair;
use calamus_tests::engine_driver::promise::Promise;
use calamus_tests::engine_driver::{Failure, caught, wrong};
use parking_lot::Mutex;

use super::enumerate::{Workload, options, recover};
use super::workloads::{self, Sizes};

/// A finished run of a workload on a faulty disk.
struct Life {
    sim: SimDisk,
    promise: Arc<Mutex<Promise>>,
    pair: Option<Pair>,
    node: usize,
    ended: Result<(), Failure>,
}

fn live(workload: Workload, node: usize, sim: SimDisk) -> Life {
    let tested = Node::new(&sim, options(FailPoints::default()));
    let promise = tested.promise.clone();
    let mut pair = None;
    let ended = Pair::around(tested, node)
        .and_then(|created| workload(pair.insert(created), &mut Sizes::new(0)));
    Life {
        sim,
        promise,
        pair,
        node,
        ended,
    }
}

impl Life {
    /// Checks that a file accepts no writes after a failed sync, even though the disk works again.
    fn stays_stopped(&mut self, part: &str) -> Result<(), Failure> {
        let (Err(failure), Some(pair)) = (&self.ended, &mut self.pair) else {
            return Ok(());
        };
        // A failed spare segment is replaced by a new file, so the journal may continue.
        let part = if part == "journal" && !failure.0.contains(".seg") {
            "a spare"
        } else {
            part
        };
        let node = &mut pair.nodes[self.node];
        // The failure happened during an open.
        if !node.is_open() {
            return Ok(());
        }
        let again = |node: &mut Node| match part {
            "journal" => {
                let entry = node.other_frame(FrameKind::Blank, 99, 0, Vec::new());
                node.append(&[entry]).is_ok()
            }
            "data" | "node.meta" => node.engine().checkpoint().is_ok(),
            "vote" => node
                .vote(Vote {
                    term: Term(99),
                    node: Some(RaftId(1)),
                    committed: false,
                })
                .is_ok(),
            _ => false,
        };
        if again(node) || again(node) {
            return Err(wrong(format!(
                "after {failure}, the {part} still accepts writes"
            )));
        }
        Ok(())
    }

    /// The images that the next process may find.
    fn left(&self, seed: u64) -> Vec<(String, SimDisk)> {
        let choices = [
            CrashChoice::LoseAll,
            CrashChoice::KeepAll,
            CrashChoice::Seeded(seed),
        ];
        let mut left: Vec<_> = choices
            .map(|choice| (format!("{choice:?}"), self.sim.crash(choice)))
            .into();
        left.push(("a kill".into(), self.sim.kill()));
        left
    }
}

/// Runs the workload several times, and injects `fault` later each time. Returns the number of runs
/// that reached the fault, and the number that it ended.
fn inject(
    workload: Workload,
    node: usize,
    fault: Fault,
    part: &str,
    unit_bytes: usize,
) -> (u64, u64) {
    const LIVES: u64 = 5;
    // The stride spreads the faults over the whole workload.
    let stride = match fault {
        Fault::FailWrite | Fault::NoSpace => 13,
        _ => 4,
    };
    let mut lived = 0;
    let mut ended = 0;
    for turn in 0..LIVES {
        let sim = SimDisk::with_unit(turn + 1, unit_bytes);
        sim.plan(Trouble::new(fault).of(part).after(turn * stride));
        let place = format!(
            "{fault:?} of {part} after {} calls, units of {unit_bytes}",
            turn * stride
        );
        let mut life = live(workload, node, sim);
        if life.sim.faults_happened() == 0 {
            life.ended.unwrap_or_else(|failure| {
                panic!("{place}: nothing failed, but the workload stopped: {failure}")
            });
            break;
        }
        lived += 1;
        if let Err(failure) = &life.ended {
            ended += 1;
            assert!(
                failure.0.contains("/db"),
                "{place}: {failure} does not name the file"
            );
        }
        if fault == Fault::FailSync {
            life.stays_stopped(part)
                .unwrap_or_else(|failure| panic!("{place}: {failure}"));
        }
        let promise = life.promise.lock().clone();
        for (what, image) in life.left(turn) {
            let promise = promise.clone();
            let resumed = caught(|| {
                recover(image, promise, options(FailPoints::default()))?
                    .check_still_works(turn % 2 == 0)
            });
            resumed.unwrap_or_else(|error| panic!("{place}; then {what}: {error}"));
        }
    }
    (lived, ended)
}

#[test]
#[ignore = "long"]
fn a_failed_call_names_its_file_and_loses_no_acknowledged_write() {
    let faults = [Fault::FailWrite, Fault::FailSync, Fault::NoSpace];
    let places = faults
        .into_iter()
        .flat_map(|fault| ["journal", "data", "node.meta", "vote"].map(|part| (fault, part)));
    let places = places.chain([(Fault::FailSyncDirectory, "db")]);
    let mut lived = 0;
    let mut ended = 0;
    for (turn, (fault, part)) in places.enumerate() {
        let unit_bytes = [SECTOR_BYTES, LARGE_SECTOR_BYTES][turn % 2];
        let (workload, node) =
            [(workloads::leader as Workload, 0), (workloads::follower, 1)][turn / 2 % 2];
        let (runs, stopped) = inject(workload, node, fault, part, unit_bytes);
        lived += runs;
        ended += stopped;
    }
    println!("faults: {lived} lives with a failed call, {ended} ended by it");
    assert!(
        ended > 20,
        "only {ended} of {lived} lives ended with the failure"
    );
}

/// A failed read affects only its caller, and leaves the directory intact.
#[test]
fn a_failed_read_leaves_the_directory_intact() {
    let sim = SimDisk::new(1);
    let life = live(workloads::leader, 0, sim.clone());
    life.ended.expect("nothing fails");
    drop(life.pair);
    let promise = life.promise.lock().clone();
    let mut failed = 0;
    for turn in 0.. {
        let disk = sim.kill();
        disk.plan(Trouble::new(Fault::FailRead).after(turn));
        let again = caught(|| {
            recover(
                disk.clone(),
                promise.clone(),
                options(FailPoints::default()),
            )
            .map(drop)
        });
        if disk.faults_happened() == 0 {
            again.expect("nothing failed");
            break;
        }
        failed += u64::from(again.is_err());
        if let Err(what) = again {
            assert!(
                what.contains("read of /db") && what.contains("injected"),
                "the read is named: {what}"
            );
        }
        let sound = recover(
            disk.crash(CrashChoice::LoseAll),
            promise.clone(),
            options(FailPoints::default()),
        );
        sound.unwrap_or_else(|failure| panic!("after a failed read, number {turn}: {failure}"));
    }
    assert!(failed > 10, "only {failed} reads failed");
}

#[test]
fn short_reads_and_writes_change_nothing() {
    for unit_bytes in [SECTOR_BYTES, LARGE_SECTOR_BYTES] {
        for (workload, node) in [
            (workloads::leader as Workload, 0),
            (workloads::follower, 1),
            (workloads::seeded, 1),
        ] {
            let short = SimDisk::with_unit(1, unit_bytes);
            let whole = SimDisk::with_unit(1, unit_bytes);
            short.set_short_io(true);
            let images = [short, whole].map(|sim| {
                let life = live(workload, node, sim);
                life.ended
                    .unwrap_or_else(|failure| panic!("units of {unit_bytes}: {failure}"));
                drop(life.pair);
                (
                    life.sim.operation_count(),
                    life.sim.crash(CrashChoice::KeepAll).image_hash(),
                )
            });
            assert!(images[0].0 > images[1].0, "calls were short: {images:?}");
            assert_eq!(
                images[0].1, images[1].1,
                "the same bytes under the same names"
            );
        }
    }
}

#[test]
fn a_stalled_checkpoint_blocks_neither_commits_nor_readers() {
    let sim = SimDisk::new(1);
    let mut life = live(workloads::leader, 0, sim.clone());
    life.ended.expect("nothing fails");
    let node = &mut life.pair.as_mut().expect("the nodes were created").nodes[0];
    let append = |node: &mut Node| {
        let entry = node.other_frame(FrameKind::Blank, 99, node.log.len(), Vec::new());
        node.append(&[entry])?;
        node.promise.lock().committed_log.clone_from(&node.log);
        node.apply(node.log.len())
    };
    append(node).unwrap();
    let stall = sim.stall(Call::Sync, "data");
    let engine = node.engine().clone();
    let checkpoint = std::thread::spawn(move || engine.checkpoint());
    stall.wait_for_arrival();
    append(node).expect("the journal is another file");
    node.check().expect("readers see the state");
    let image = sim.crash(CrashChoice::LoseAll);
    let promise = node.promise.lock().clone();
    drop(stall);
    checkpoint
        .join()
        .expect("no panic")
        .expect("the checkpoint finishes");
    recover(image, promise, options(FailPoints::default()))
        .and_then(|mut node| node.check_still_works(true))
        .expect("the node recovers");
}
