//! Returns free memory to the kernel, and keeps the node below the limit of its cgroup.
//!
//! The allocator returns memory only in the course of its allocations, and after a delay. The budget
//! also counts only estimates, and leaves out connections and open databases. So this loop looks at
//! what the process really holds:
//!
//! | anonymous memory | the node |
//! | --- | --- |
//! | within the budget | returns what has been free for long enough, also while it is idle |
//! | above the budget | returns all free memory |
//! | still near the cgroup's limit | also takes memory from its clients: see [`Limits::tighten`] |
//!
//! Without a limit nothing kills the node, so its clients lose nothing.

use std::convert::Infallible;
use std::path::Path;
use std::sync::OnceLock;
use std::time::Duration;

use calamus_engine::machine::cgroup_limit_bytes;
use calamus_replication::Node;

use crate::metrics::process;
use crate::port::limits::Limits;

const LONGEST_PERIOD: Duration = Duration::from_secs(2);
const SHORTEST_PERIOD: Duration = Duration::from_millis(20);
/// The loop assumes that memory grows no faster than this.
const BYTES_PER_MILLISECOND: u64 = 1 << 20;

static COLLECTOR: OnceLock<fn()> = OnceLock::new();
static COLLECTOR_OF_ALL: OnceLock<fn()> = OnceLock::new();

/// Names the function with which the program's allocator returns what has been free for long enough.
/// Only the first call counts, and it must precede the node's start.
pub fn collect_with(collector: fn()) {
    COLLECTOR.get_or_init(|| collector);
}

/// As [`collect_with`], for the function that returns all free memory at once.
pub fn collect_all_with(collector: fn()) {
    COLLECTOR_OF_ALL.get_or_init(|| collector);
}

/// The amounts of anonymous memory at which the node acts, in bytes.
#[derive(Debug, PartialEq, Eq)]
struct Marks {
    collect: u64,
    tighten: u64,
}

impl Marks {
    fn new(budget: u64, cgroup_limit: Option<u64>) -> Marks {
        let Some(limit) = cgroup_limit else {
            return Marks {
                collect: budget,
                tighten: u64::MAX,
            };
        };
        // The cgroup also counts the program's code, socket buffers and unwritten pages.
        Marks {
            collect: budget.min(limit / 10 * 7),
            tighten: limit / 4 * 3,
        }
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

pub(crate) async fn keep_collecting(node: &Node, limits: &Limits) -> Infallible {
    let Some(collect) = COLLECTOR.get() else {
        return std::future::pending().await;
    };
    let collect_all = COLLECTOR_OF_ALL.get().unwrap_or(collect);
    let budget = limits.memory().budget_bytes;
    let marks = Marks::new(budget, cgroup_limit_bytes(Path::new("/")));
    loop {
        let mut used = used_bytes();
        if used > marks.collect {
            collect_all();
            used = used_bytes();
        } else {
            collect();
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
    fn a_budget_above_the_limit_does_not_move_the_marks() {
        let limit = Some(512 * MIB);
        assert_eq!(Marks::new(2048 * MIB, limit), Marks::new(384 * MIB, limit));
    }
}
