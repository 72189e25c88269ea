//! Cuts the power of a node just after a chosen step of one of its copies.

use calamus_host::config::overrides::CopyStep;
use parking_lot::Mutex;

use super::Member;
use crate::plan::time_between;
use crate::{kernel, trace};

/// So many consecutive seeds aim at all steps.
const SEEDS_FOR_ALL: usize = 5;

struct Aim {
    step: CopyStep,
    /// How often the step passes first, on all nodes together.
    passes: u32,
}

static AIMS: Mutex<Vec<Aim>> = Mutex::new(Vec::new());

/// Aims one power cut at each of this seed's steps.
pub fn aim(seed: u64) {
    let first = seed as usize % SEEDS_FOR_ALL;
    for step in CopyStep::ALL.into_iter().skip(first).step_by(SEEDS_FOR_ALL) {
        let passes = rand::random_range(0..usual_times(step));
        trace::note(format_args!("AIM at {step:?}, after {passes} have passed"));
        AIMS.lock().push(Aim { step, passes });
    }
}

/// Aims a power cut at the first heir that has promoted its copy, and has not listed it yet.
pub fn aim_at_heir() {
    let step = CopyStep::TakenOver;
    AIMS.lock().push(Aim { step, passes: 0 });
}

/// How often most runs pass a step at least.
fn usual_times(step: CopyStep) -> u32 {
    match step {
        CopyStep::MemberRemoved | CopyStep::Bootstrapped | CopyStep::Begun | CopyStep::Deleted => 1,
        CopyStep::Settled | CopyStep::DropRecorded | CopyStep::DropConfirmed => 2,
        CopyStep::MemberAdded | CopyStep::Closing | CopyStep::Stopped | CopyStep::Closed => 3,
        _ => 4,
    }
}

/// Returns the steps that still wait for their power cut. It now comes at the first chance.
pub fn hasten() -> Vec<CopyStep> {
    let mut aims = AIMS.lock();
    for aim in aims.iter_mut() {
        aim.passes = 0;
    }
    aims.iter().map(|aim| aim.step).collect()
}

/// Cancels the power cuts that have not come.
pub fn disarm() {
    AIMS.lock().clear();
}

/// Counts a step, and returns whether its power cut is due.
fn take_aim(step: CopyStep) -> bool {
    let mut aims = AIMS.lock();
    let Some(place) = aims.iter().position(|aim| aim.step == step) else {
        return false;
    };
    if aims[place].passes > 0 {
        aims[place].passes -= 1;
        return false;
    }
    aims.remove(place);
    true
}

impl Member {
    /// Runs on the node's thread that has taken the step.
    pub(super) fn after_step(&self, step: CopyStep) {
        // As a log line, it names the database.
        tracing::info!("STEP {step:?}");
        if take_aim(step) {
            let time = time_between(20.0, 2000.0);
            trace::note(format_args!(
                "FAULT the power fails after {step:?}, for {time:.0?}"
            ));
            trace::count(&format!("power cuts after the step {step:?}"), 1);
            self.cut_power(time);
            kernel::exit();
        }
    }
}
