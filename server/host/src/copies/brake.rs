//! Halts a copy whose job hangs during a drop. `drops` has the argument.

use calamus_replication::Node;
use parking_lot::Mutex;

pub(super) const HALTED: &str = "it has not closed in time for a drop, and was halted; if that \
                                 lasts, check the disk, or restart the node";

/// Halts the node of a copy's current job. Only the copy's task uses it.
#[derive(Default)]
pub(super) struct Brake(Mutex<BrakeState>);

#[derive(Default)]
struct BrakeState {
    node: Option<Node>,
    is_applied: bool,
}

impl Brake {
    /// Takes a node that has just started, and halts it if the drop has come first.
    pub fn attach(&self, node: &Node) {
        let mut state = self.0.lock();
        state.node = Some(node.clone());
        if state.is_applied {
            node.halt();
        }
    }

    pub fn apply(&self) {
        let mut state = self.0.lock();
        state.is_applied = true;
        if let Some(node) = &state.node {
            node.halt();
        }
    }

    /// Fails if the job may no longer open the copy.
    pub fn check(&self) -> Result<(), &'static str> {
        if self.0.lock().is_applied {
            return Err(HALTED);
        }
        Ok(())
    }

    /// Forgets a job that has ended.
    pub fn release(&self) {
        *self.0.lock() = BrakeState::default();
    }
}
