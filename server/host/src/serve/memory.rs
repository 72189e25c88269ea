//! Returns free memory to the kernel, and keeps the node below the limit of its cgroup.
//!
//! The allocator returns memory only in the course of its allocations, and after a delay. The budget
//! also counts only estimates, and leaves out connections and open databases. So this loop looks at
//! what the process really holds:
//!
//! | anonymous memory | the node |
//! | --- | --- |
//! | little | returns what has been free for long enough, also while it is idle |
//! | above the budget, or well into the cgroup's limit | returns memory as soon as it is free |
//! | near the cgroup's limit | also takes memory from its clients: see [`Limits::tighten`] |
//!
//! Returning free memory from time to time would not be enough. The allocator reuses it for regions
//! that stay mostly empty, and each thread keeps regions of its own.
//!
//! Without a limit nothing kills the node, so its clients lose nothing.

use std::path::Path;
use std::time::Duration;

use calamus_engine::machine::cgroup_limit_bytes;
use calamus_replication::Node;

use crate::metrics::process;
use crate::port::limits::Limits;
use crate::process::free_memory::{COLLECTOR, HURRY};

const LONGEST_PERIOD: Duration = Duration::from_secs(2);
const SHORTEST_PERIOD: Duration = Duration::from_millis(20);
/// The loop assumes that memory grows no faster than this.
const BYTES_PER_MILLISECOND: u64 = 1 << 20;

/// The amounts of anonymous memory at which the node acts, in bytes.
#[derive(Debug, PartialEq, Eq)]
struct Marks {
    hurry: u64,
    tighten: u64,
}

impl Marks {
    fn new(budget: u64, cgroup_limit: Option<u64>) -> Marks {
        let Some(limit) = cgroup_limit else {
            return Marks {
                hurry: budget,
                tighten: u64::MAX,
            };
        };
        // The cgroup also counts the program's code, socket buffers and unwritten pages.
        Marks {
            hurry: budget.min(limit / 20 * 11),
            tighten: limit / 4 * 3,
        }
    }

    /// The hurry itself lowers the use, so it ends only well below its mark.
    fn needs_hurry(&self, used: u64, is_hurried: bool) -> bool {
        used > self.hurry || (is_hurried && used > self.hurry / 4 * 3)
    }

    /// The time until the next look. An idle node far below its limit seldom wakes up.
    fn period_at(&self, used: u64) -> Duration {
        let room = self.tighten.saturating_sub(used);
        Duration::from_millis(room / BYTES_PER_MILLISECOND).clamp(SHORTEST_PERIOD, LONGEST_PERIOD)
    }
}

fn used_bytes() -> u64 {
    let [_, anonymous] = process::memory();
    anonymous
}

pub(super) async fn keep_within_limit(node: &Node, limits: &Limits) -> ! {
    let Some(collect) = COLLECTOR.get() else {
        std::future::pending::<!>().await;
    };
    let budget = limits.memory().budget_bytes;
    let marks = Marks::new(budget, cgroup_limit_bytes(Path::new("/")));
    let mut is_hurried = false;
    loop {
        collect();
        let mut used = used_bytes();
        if marks.needs_hurry(used, is_hurried) != is_hurried
            && let Some(hurry) = HURRY.get()
        {
            is_hurried = !is_hurried;
            hurry(is_hurried);
            used = used_bytes();
        }
        if used > marks.tighten {
            limits.tighten();
        } else {
            limits.loosen();
        }
        node.next_tick(marks.period_at(used)).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    #[test]
    fn the_nearer_the_limit_is_the_sooner_the_node_looks_again() {
        let marks = Marks::new(384 * MIB, Some(512 * MIB));
        assert_eq!(marks.period_at(84 * MIB), Duration::from_millis(300));
        assert_eq!(marks.period_at(500 * MIB), SHORTEST_PERIOD);

        let unlimited = Marks::new(384 * MIB, None);
        assert_eq!(unlimited.period_at(9000 * MIB), LONGEST_PERIOD);
    }

    #[test]
    fn the_hurry_does_not_end_at_the_mark_where_it_begins() {
        let marks = Marks::new(400 * MIB, None);
        assert!(!marks.needs_hurry(350 * MIB, false));
        assert!(marks.needs_hurry(401 * MIB, false));
        assert!(marks.needs_hurry(350 * MIB, true));
        assert!(!marks.needs_hurry(299 * MIB, true));
    }

    #[test]
    fn a_budget_above_the_limit_does_not_move_the_marks() {
        let limit = Some(512 * MIB);
        assert_eq!(Marks::new(2048 * MIB, limit), Marks::new(384 * MIB, limit));
    }
}
