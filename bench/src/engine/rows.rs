//! The engine workloads.

use super::store::Rival;

/// The entries that are loaded before a row runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Dataset {
    /// Also the name of the data set's directory.
    pub name: &'static str,
    pub value_bytes: usize,
    /// The data set has `--entries` divided by this many entries.
    pub share: u64,
}

pub const SMALL: Dataset = Dataset {
    name: "256B",
    value_bytes: 256,
    share: 1,
};
pub const MEDIUM: Dataset = Dataset {
    name: "4KiB",
    value_bytes: 4 << 10,
    share: 10,
};
pub const LARGE: Dataset = Dataset {
    name: "256KiB",
    value_bytes: 256 << 10,
    share: 500,
};
pub const DATASETS: [Dataset; 3] = [SMALL, MEDIUM, LARGE];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Work {
    /// Overwrites `batch` uniformly chosen keys per commit.
    Put { threads: usize, batch: usize },
    /// Fills an empty database in key order.
    BulkLoad,
    /// Reads uniformly chosen existing keys.
    Get { threads: usize },
    /// Reads all entries in key order.
    Scan,
}

impl Work {
    pub fn writes(self) -> bool {
        matches!(self, Self::Put { .. } | Self::BulkLoad)
    }
}

/// Whether Calamus takes checkpoints within the window.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Checkpoints {
    /// The engine's default interval.
    Default,
    /// The journal starts none.
    Without,
    /// At least three: the window lasts until they are done.
    With,
    /// As `With`, at a short interval. Single small puts need minutes to fill the default one.
    Frequent,
}

impl Checkpoints {
    /// The journal bytes between checkpoints, or `None` for the default.
    pub fn interval_bytes(self) -> Option<u64> {
        match self {
            Self::Default | Self::With => None,
            // No window writes that much.
            Self::Without => Some(64 << 30),
            Self::Frequent => Some(16 << 20),
        }
    }
}

/// One line of the comparison.
#[derive(Clone, Copy, Debug)]
pub struct Row {
    pub name: &'static str,
    pub dataset: Dataset,
    pub work: Work,
    pub checkpoints: Checkpoints,
}

const fn row(name: &'static str, dataset: Dataset, work: Work, checkpoints: Checkpoints) -> Row {
    Row {
        name,
        dataset,
        work,
        checkpoints,
    }
}

pub const ROWS: [Row; 12] = [
    row(
        "put 256 B, 1 thread, no checkpoint",
        SMALL,
        Work::Put {
            threads: 1,
            batch: 1,
        },
        Checkpoints::Without,
    ),
    row(
        "put 256 B, 1 thread, checkpoints",
        SMALL,
        Work::Put {
            threads: 1,
            batch: 1,
        },
        Checkpoints::Frequent,
    ),
    row(
        "put 256 B, 8 threads",
        SMALL,
        Work::Put {
            threads: 8,
            batch: 1,
        },
        Checkpoints::With,
    ),
    row(
        "put 256 B, 1,000 a commit",
        SMALL,
        Work::Put {
            threads: 1,
            batch: 1000,
        },
        Checkpoints::With,
    ),
    row(
        "load 256 B in key order",
        SMALL,
        Work::BulkLoad,
        Checkpoints::Default,
    ),
    row(
        "get 256 B, 1 thread",
        SMALL,
        Work::Get { threads: 1 },
        Checkpoints::Default,
    ),
    row(
        "get 256 B, 2 threads",
        SMALL,
        Work::Get { threads: 2 },
        Checkpoints::Default,
    ),
    row("scan 256 B", SMALL, Work::Scan, Checkpoints::Default),
    row(
        "put 4 KiB, 1 thread",
        MEDIUM,
        Work::Put {
            threads: 1,
            batch: 1,
        },
        Checkpoints::With,
    ),
    row(
        "get 4 KiB, 1 thread",
        MEDIUM,
        Work::Get { threads: 1 },
        Checkpoints::Default,
    ),
    row(
        "put 256 KiB, 1 thread",
        LARGE,
        Work::Put {
            threads: 1,
            batch: 1,
        },
        Checkpoints::With,
    ),
    row(
        "get 256 KiB, 1 thread",
        LARGE,
        Work::Get { threads: 1 },
        Checkpoints::Default,
    ),
];

impl Row {
    /// The engine against which the summary gives this row's rate, if it has the row.
    pub fn strongest_rival(&self) -> Option<Rival> {
        match (self.dataset, self.work) {
            (SMALL, Work::Put { batch: 1000, .. }) => Some(Rival::Fjall),
            (SMALL, Work::BulkLoad) | (LARGE, Work::Get { .. }) => Some(Rival::Lmdb),
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_unique() {
        let names: std::collections::BTreeSet<_> = ROWS.iter().map(|row| row.name).collect();
        assert_eq!(names.len(), ROWS.len());
    }
}
