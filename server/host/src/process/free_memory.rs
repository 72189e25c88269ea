//! Lets the allocator return free memory to the kernel while the node is idle.
//!
//! The allocator does that only in the course of its allocations. So a node that falls idle after a
//! peak, as when many databases have closed, would keep the memory of that peak.

use std::convert::Infallible;
use std::sync::OnceLock;
use std::time::Duration;

use calamus_replication::Node;

const PERIOD: Duration = Duration::from_secs(2);

static COLLECTOR: OnceLock<fn()> = OnceLock::new();

/// Names the function with which the program's allocator returns what has been free for long enough.
/// Only the first call counts, and it must precede the node's start.
pub fn collect_with(collector: fn()) {
    COLLECTOR.get_or_init(|| collector);
}

pub(crate) async fn keep_collecting(node: &Node) -> Infallible {
    let Some(collect) = COLLECTOR.get() else {
        return std::future::pending().await;
    };
    loop {
        node.next_tick(PERIOD).await;
        collect();
    }
}
