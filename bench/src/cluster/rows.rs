//! The rows of the comparison.

use super::{EMPTY, ETCD, POSTGRES, SHALLOW, UNWATCHED};
use crate::workload::{Operation, PUTS, Workload};

/// A workload and how it runs.
#[derive(Clone, Copy, Debug)]
pub struct ClusterRow {
    pub workload: Workload,
    pub way: Way,
    /// The number of watchers. Each receives every put.
    pub watchers: usize,
    /// The other systems that can run it.
    pub rivals: &'static [&'static str],
    /// Whether all keys are written first, and the rounds are long enough for checkpoints.
    pub is_large: bool,
}

/// How the clients of Calamus call. The rivals always get single calls.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Way {
    Single,
    /// They share one `Client`, which streams concurrent calls and long series.
    Stream,
    /// They make health checks instead, which do not touch the database.
    Empty,
}

pub const LONE: ClusterRow = calls(puts("put 256 B, 1 client", 1));
pub const CALLS: ClusterRow = calls(puts("put 256 B, 256 clients", 256));
pub const STREAM: ClusterRow = streamed(puts("put 256 B, 256 by stream", 256));
pub const DEEPER: ClusterRow = ClusterRow {
    rivals: &[ETCD],
    ..streamed(puts("put 256 B, 1024 by stream", 1024))
};
pub const DEEPEST: ClusterRow = ClusterRow {
    rivals: &[],
    ..streamed(puts("put 256 B, 4096 by stream", 4096))
};
pub const GETS: ClusterRow = calls(Workload {
    name: "get 256 B, 64 clients",
    operation: Operation::Get,
    keys: 10_000,
    ..PUTS
});
pub const HUNDREDS: ClusterRow = streamed(Workload {
    name: "100 puts, 64 by stream",
    operation: Operation::PutMany(100),
    ..PUTS
});
pub const MILLION: ClusterRow = ClusterRow {
    rivals: &[],
    is_large: true,
    ..streamed(Workload {
        name: "put among a million keys",
        keys: 1_000_000,
        ..DEEPER.workload
    })
};
const WATCHED: ClusterRow = watched(puts("64 writers, 100 watchers", 64), 100);

/// The rows, in the order they run. The last two leave the most behind, which could slow other rows.
pub const ROWS: [ClusterRow; 14] = [
    LONE,
    streamed(puts("put 256 B, 1 by stream", 1)),
    calls(PUTS),
    CALLS,
    STREAM,
    DEEPER,
    DEEPEST,
    calls(Workload {
        name: "put 64 KiB, 64 clients",
        value_bytes: 64 << 10,
        keys: 2_000,
        ..PUTS
    }),
    GETS,
    streamed(Workload {
        name: "get 256 B, 64 by stream",
        ..GETS.workload
    }),
    WATCHED,
    watched(puts("500 writers, 500 watchers", 500), 500),
    HUNDREDS,
    MILLION,
];

/// The points of the plot: single puts from ever more clients.
pub const CURVE: [ClusterRow; 5] = [
    LONE,
    calls(puts("put 256 B, 4 clients", 4)),
    calls(puts("put 256 B, 16 clients", 16)),
    calls(PUTS),
    CALLS,
];

impl ClusterRow {
    pub fn is(&self, other: &ClusterRow) -> bool {
        self.workload.name == other.workload.name
    }

    /// Another load on Calamus that this row is compared with, and its name in place of a system's.
    pub fn yardstick(mut self) -> Option<(&'static str, ClusterRow)> {
        if self.is(&WATCHED) {
            self.watchers = 0;
            return Some((UNWATCHED, self));
        }
        if self.is(&DEEPEST) {
            self.workload.clients = STREAM.workload.clients;
            return Some((SHALLOW, self));
        }
        if self.is(&CALLS) || self.is(&GETS) {
            self.workload = puts(self.workload.name, self.workload.clients);
            self.way = Way::Empty;
            return Some((EMPTY, self));
        }
        None
    }
}

const fn puts(name: &'static str, clients: usize) -> Workload {
    Workload {
        name,
        clients,
        ..PUTS
    }
}

const fn calls(workload: Workload) -> ClusterRow {
    ClusterRow {
        workload,
        way: Way::Single,
        watchers: 0,
        rivals: &[ETCD, POSTGRES],
        is_large: false,
    }
}

const fn streamed(workload: Workload) -> ClusterRow {
    ClusterRow {
        way: Way::Stream,
        ..calls(workload)
    }
}

const fn watched(workload: Workload, watchers: usize) -> ClusterRow {
    ClusterRow {
        watchers,
        rivals: &[ETCD],
        ..calls(workload)
    }
}
