//! The rows of the comparison and their marks.

use crate::workload::{Operation, PUTS, Workload};

/// What a row must reach.
#[derive(Clone, Copy, Debug)]
pub enum Goal {
    /// The lowest rate, relative to etcd's.
    Rate(f64),
    /// The highest median latency, relative to etcd's.
    Latency(f64),
    /// The lowest rate, relative to the same writers without watchers.
    Share(f64),
}

/// A workload and how it runs.
#[derive(Clone, Copy, Debug)]
pub struct ClusterRow {
    pub workload: Workload,
    /// Whether Calamus's clients share one `Client`, which streams concurrent calls. The rivals
    /// have no such stream.
    pub streamed: bool,
    /// The number of watchers. Each receives every put.
    pub watchers: usize,
    pub goal: Option<Goal>,
}

const GETS: Workload = Workload {
    name: "get 256 B, 64 clients",
    operation: Operation::Get,
    keys: 10_000,
    ..PUTS
};
const LARGE: Workload = Workload {
    name: "put 64 KiB, 64 clients",
    value_bytes: 64 << 10,
    keys: 2_000,
    ..PUTS
};
const HUNDREDS: Workload = Workload {
    name: "100 puts, 64 by stream",
    operation: Operation::PutMany(100),
    ..PUTS
};

/// The rows, in the order they run. The last one leaves the most history in etcd, which could slow
/// other rows.
pub const ROWS: [ClusterRow; 10] = [
    calls(
        Workload {
            name: "put 256 B, 1 client",
            clients: 1,
            ..PUTS
        },
        Goal::Latency(0.45),
    ),
    calls(PUTS, Goal::Rate(3.0)),
    calls(
        Workload {
            name: "put 256 B, 256 clients",
            clients: 256,
            ..PUTS
        },
        Goal::Rate(3.0),
    ),
    streamed(
        Workload {
            name: "put 256 B, 256 by stream",
            clients: 256,
            ..PUTS
        },
        Goal::Rate(8.0),
    ),
    calls(LARGE, Goal::Rate(5.0)),
    calls(GETS, Goal::Rate(4.0)),
    streamed(
        Workload {
            name: "get 256 B, 64 by stream",
            ..GETS
        },
        Goal::Rate(10.0),
    ),
    watched(
        Workload {
            name: "64 writers, 100 watchers",
            ..PUTS
        },
        100,
        Some(Goal::Share(0.6)),
    ),
    watched(
        Workload {
            name: "500 writers, 500 watchers",
            clients: 500,
            ..PUTS
        },
        500,
        None,
    ),
    streamed(HUNDREDS, Goal::Rate(10.0)),
];

const fn calls(workload: Workload, goal: Goal) -> ClusterRow {
    watched(workload, 0, Some(goal))
}

const fn streamed(workload: Workload, goal: Goal) -> ClusterRow {
    ClusterRow {
        streamed: true,
        ..calls(workload, goal)
    }
}

const fn watched(workload: Workload, watchers: usize, goal: Option<Goal>) -> ClusterRow {
    ClusterRow {
        workload,
        streamed: false,
        watchers,
        goal,
    }
}
