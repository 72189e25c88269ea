//! The metrics of the memory budget.

use std::sync::Arc;

use calamus_memory::{Budget, LaneFigures};

use super::exposition::{Page, labels};

/// The node's budget, and the part of it for calls.
pub struct Memory {
    pub budget_bytes: u64,
    pub calls: Arc<Budget>,
}

impl Memory {
    pub fn add_metrics(&self, page: &mut Page) {
        let figures = self.calls.figures();
        let by_lane = |value: fn(&LaneFigures) -> usize| {
            figures
                .lanes
                .iter()
                .map(move |lane| (labels(&[("lane", lane.lane.name())]), value(lane)))
        };
        page.one(
            "calamus_memory_budget_bytes",
            "The memory that the node may take.",
            self.budget_bytes,
        );
        let help = "The parts of the budget for the calls of clients.";
        page.each(
            "calamus_memory_lane_bytes",
            help,
            by_lane(|lane| lane.capacity_bytes),
        );
        let help = "The memory that calls have reserved, or that waits to be sent.";
        page.each(
            "calamus_memory_reserved_bytes",
            help,
            by_lane(|lane| lane.used_bytes),
        );
        page.each(
            "calamus_memory_waiting_calls",
            "The calls that wait for memory.",
            by_lane(|lane| lane.waiting),
        );
        page.one(
            "calamus_memory_waits_total",
            "How often a call has had to wait for memory.",
            figures.waits,
        );
        page.one(
            "calamus_memory_refusals_total",
            "The calls that were refused for lack of memory.",
            figures.refused,
        );
        let help =
            "The stalled calls whose connections were closed, because others needed their memory.";
        page.one("calamus_memory_stalled_calls_total", help, figures.cuts);
        let help = "How often the node has come near the limit of its cgroup.";
        page.one("calamus_memory_shortages_total", help, figures.shortages);
    }
}
