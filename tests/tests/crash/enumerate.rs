//! Runs a workload once. Before every change to one node's disk, it builds the images that a power
//! cut or a kill could leave. A node must recover from each image and keep working.

use std::path::Path;
use std::sync::Arc;

use calamus_disk::sim::SECTOR_BYTES;
use calamus_disk::{CrashChoice, Disk, OpenMode, SimDisk};
use calamus_engine::EngineOptions;
use calamus_engine::replica::{Engine, FailPoints};
use calamus_tests::engine_driver::node::Node;
use calamus_tests::engine_driver::pair::Pair;
use calamus_tests::engine_driver::promise::Promise;
use calamus_tests::engine_driver::{Failure, caught, failed, small_options, wrong};
use parking_lot::Mutex;

use super::images::{self, Bounds};
use super::steps::Steps;
use super::tally::Tally;
use super::workloads::Sizes;

/// The fault to inject before every operation.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Search {
    PowerCuts,
    /// The process is killed and restarted, and then the power fails.
    Kills,
}

/// The parameters of an enumeration.
#[derive(Clone)]
pub struct CrashPlan {
    pub search: Search,
    pub bounds: Bounds,
    /// The disk's atomic write unit, in bytes.
    pub unit_bytes: usize,
    /// Seeds the value sizes, subsets and mixtures. With 0, the workload uses its nominal sizes.
    pub seed: u64,
    pub tally: Arc<Tally>,
    /// The enumeration stops when the shared tally reaches this many images.
    pub max_images: u64,
}

impl CrashPlan {
    pub fn new(search: Search) -> Self {
        let tally = Arc::default();
        Self {
            search,
            bounds: Bounds::SAMPLE,
            unit_bytes: SECTOR_BYTES,
            seed: 0,
            tally,
            max_images: u64::MAX,
        }
    }
}

#[derive(Clone, Default, Debug)]
pub struct Findings {
    /// The number of crash points.
    pub boundaries: u64,
    /// The number of images that were recovered.
    pub images: u64,
    /// The first failure, which ends the enumeration.
    pub failure: Option<String>,
}

/// The disk and the promise of the node under test.
pub struct Watched {
    pub sim: SimDisk,
    pub promise: Arc<Mutex<Promise>>,
    pub options: EngineOptions,
    plan: CrashPlan,
    findings: Mutex<Findings>,
    /// Also holds the step of the previous operation.
    steps: Mutex<(Steps, &'static str)>,
}

/// Small segments, so that a short workload recycles them. A small cache, so that frames are read
/// from disk.
pub fn options(fail_points: FailPoints) -> EngineOptions {
    let mut options = small_options();
    options.fail_points = fail_points;
    options.journal.segment_bytes = 64 << 10;
    options.journal.cache_bytes = 16 << 10;
    options
}

impl Watched {
    /// Returns `node` with a hook that injects a crash before every operation.
    pub fn attach(node: Node, plan: CrashPlan) -> (Arc<Self>, Node) {
        let sim = node.sim.clone();
        let promise = node.promise.clone();
        let options = node.options;
        let steps = Mutex::new((Steps::default(), "start"));
        let watched = Arc::new(Self {
            sim,
            promise,
            options,
            plan,
            findings: Mutex::default(),
            steps,
        });
        (
            watched.clone(),
            node.with_hook(Arc::new(move |operation, path| {
                watched.crash_before(operation, path)
            })),
        )
    }

    fn crash_before(&self, operation: &str, path: &Path) {
        let boundary = {
            let mut findings = self.findings.lock();
            if findings.failure.is_some() {
                return;
            }
            findings.boundaries += 1;
            findings.boundaries
        };
        match self.plan.search {
            Search::PowerCuts => self.try_power_cuts(operation, path, boundary),
            Search::Kills => self.try_kills(operation, path, boundary),
        }
    }

    /// Records the result for one image. Returns whether it passed.
    fn note(&self, what: &str, result: Result<(), String>) -> bool {
        let mut findings = self.findings.lock();
        findings.images += 1;
        findings.failure = result.err().map(|error| format!("{what}: {error}"));
        findings.failure.is_none()
    }

    /// The images count towards the step of the previous operation, which produced them.
    fn try_power_cuts(&self, operation: &str, path: &Path, boundary: u64) {
        let promise = self.promise.lock().clone();
        let step = {
            let mut steps = self.steps.lock();
            let next = steps.0.next(operation, path, promise.activity);
            std::mem::replace(&mut steps.1, next)
        };
        let tally = &self.plan.tally;
        let promised = promise.hash();
        if tally.tried() >= self.plan.max_images {
            return;
        }
        tally.boundary(step);
        let pending = self.sim.pending();
        let seed = self.plan.seed.rotate_left(32) ^ boundary;
        for kept in images::kept(&pending, &self.plan.bounds, seed) {
            let image = images::image(&self.sim, &pending, &kept);
            if !tally.is_new(step, image.image_hash(), promised) {
                continue;
            }
            let result = caught(|| {
                recover(image, promise.clone(), self.options)?
                    .check_still_works(boundary.is_multiple_of(2))
            });
            let place = path.display();
            let unit = self.plan.unit_bytes;
            let count = pending.len();
            let what = format!(
                "power cut before operation {boundary} ({operation} of {place}), in {step}, units \
                 of {unit}: kept {kept:?} of {count} pending operations"
            );
            if !self.note(&what, result) {
                return;
            }
        }
    }

    /// Kills the process, optionally after a failed sync, restarts it, and then cuts the power.
    /// Everything that the restarted process read must survive, because openraft treats it as
    /// durable and responds to clients.
    fn try_kills(&self, operation: &str, path: &Path, boundary: u64) {
        for failed_sync in [false, true] {
            if failed_sync && operation != "sync" {
                continue;
            }
            for choice in [CrashChoice::LoseAll, CrashChoice::Seeded(boundary)] {
                let place = path.display();
                let what = format!(
                    "killed before operation {boundary} ({operation} of {place}), its sync \
                     failed: {failed_sync}, opened, then a power cut, {choice:?}"
                );
                let promise = self.promise.lock().clone();
                let image = self.sim.kill();
                let result = caught(|| {
                    if failed_sync {
                        image.fail_next_sync();
                        let file = image.open(path, OpenMode::Write).map_err(failed("open"))?;
                        file.sync_data().expect_err("the failure is injected");
                    }
                    let opened = recover(image, promise, self.options)?;
                    let mut promise = opened.promise.lock().clone();
                    promise.created = true;
                    promise.permitted[0].applied = opened.applied;
                    recover(opened.sim.crash(choice), promise, self.options)?
                        .check_still_works(boundary.is_multiple_of(2))
                });
                if !self.note(&what, result) {
                    return;
                }
            }
        }
    }

    /// Injects a last crash after the final operation. A failure of the workload itself also
    /// counts.
    pub fn finish(&self, done: Result<(), String>) -> Findings {
        if done.is_ok() {
            self.crash_before("end", Path::new("/"));
        }
        let mut findings = self.findings.lock().clone();
        if let (None, Err(what)) = (&findings.failure, done) {
            findings.failure = Some(format!("with the power on: {what}"));
        }
        findings
    }
}

/// Opens an image, or creates the database again if it was never promised.
pub fn recover(image: SimDisk, promise: Promise, options: EngineOptions) -> Result<Node, Failure> {
    let mut node = Node::new(&image, options);
    let exists = Engine::exists(&image, &node.directory).map_err(failed("find the database"))?;
    if !exists && promise.created {
        return Err(wrong("the database is gone"));
    }
    *node.promise.lock() = promise;
    if exists {
        node.open().map(|()| node)
    } else {
        node.create(1)
    }
}

/// A workload for a pair of nodes.
pub type Workload = fn(&mut Pair, &mut Sizes) -> Result<(), Failure>;

/// Runs a workload, and injects a crash before every operation of one node, starting with its
/// creation.
pub fn enumerate(
    workload: Workload,
    node: usize,
    fail_points: FailPoints,
    plan: CrashPlan,
) -> Findings {
    let mut sizes = Sizes::new(plan.seed);
    let sim = SimDisk::with_unit(11, plan.unit_bytes);
    let (watched, tested) = Watched::attach(Node::new(&sim, options(fail_points)), plan);
    watched.finish(caught(|| {
        workload(&mut Pair::around(tested, node)?, &mut sizes)
    }))
}
