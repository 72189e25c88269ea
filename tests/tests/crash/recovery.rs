//! A second power cut, at every operation of recovery.

use std::path::Path;
use std::sync::Arc;

use calamus_disk::{CrashChoice, SimDisk};
use calamus_engine::replica::FailPoints;
use calamus_tests::engine_driver::caught;
use calamus_tests::engine_driver::node::Node;
use calamus_tests::engine_driver::pair::Pair;
use calamus_tests::engine_driver::promise::Promise;
use parking_lot::Mutex;

use super::enumerate::{CrashPlan, Findings, Watched, options};
use super::workloads::{self, Sizes};

/// Images of interrupted checkpoints: one for every tenth operation on the data file.
fn torn_disks(plan: &CrashPlan) -> Vec<(SimDisk, Promise)> {
    let sim = SimDisk::with_unit(3 + plan.seed, plan.unit_bytes);
    let node = Node::new(&sim, options(FailPoints::default()));
    let torn: Arc<Mutex<Vec<(SimDisk, Promise)>>> = Arc::default();
    let at = Mutex::new(0);
    let from = sim;
    let to = torn.clone();
    let promised = node.promise.clone();
    let hook = move |_: &'static str, path: &Path| {
        let mut at = at.lock();
        *at += u64::from(path.ends_with("data") && promised.lock().created);
        if path.ends_with("data") && *at % 10 == 9 {
            to.lock().push((
                from.crash(CrashChoice::Seeded(*at)),
                promised.lock().clone(),
            ));
        }
    };
    let mut pair = Pair::around(node.with_hook(Arc::new(hook)), 0).expect("new databases");
    workloads::leader(&mut pair, &mut Sizes::new(plan.seed)).expect("the power stays on");
    let torn = std::mem::take(&mut *torn.lock());
    assert!(torn.len() >= 2, "only {} torn disks", torn.len());
    torn
}

/// Recovers from each of those images, with a power cut before every operation.
pub fn enumerate_recovery(plan: CrashPlan) -> Findings {
    let mut all = Findings::default();
    for (number, (sim, promise)) in (1..).zip(torn_disks(&plan)) {
        let plan = CrashPlan {
            seed: plan.seed ^ number << 48,
            ..plan.clone()
        };
        let (watched, mut node) =
            Watched::attach(Node::new(&sim, options(FailPoints::default())), plan);
        *node.promise.lock() = promise;
        let done = caught(move || {
            node.open()?;
            node.check_still_works(true)
        });
        let found = watched.finish(done);
        all.boundaries += found.boundaries;
        all.images += found.images;
        if found.failure.is_some() {
            return Findings {
                failure: found.failure,
                ..all
            };
        }
    }
    assert!(all.boundaries > 20, "only {} operations", all.boundaries);
    all
}
