//! How the budget is divided into lanes, and each lane into the shares of clients.

/// The largest transaction needs about this much while it is decoded. Even a small budget tries to
/// have it.
const LARGEST_REQUEST_BYTES: usize = 80 << 20;
/// No larger reservation uses [`Lane::Small`].
const LARGEST_SMALL_BYTES: usize = 8 << 20;

/// A part of the budget, with a queue of its own.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum Lane {
    /// Requests that are being received or run, and etcd's watchers.
    Requests,
    /// The messages of streams, pages, and single values.
    #[default]
    Small,
    /// Lists, and other answers of many megabytes.
    Large,
}

impl Lane {
    pub(crate) const ALL: [Lane; 3] = [Lane::Requests, Lane::Small, Lane::Large];

    /// The name in metrics and messages.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Lane::Requests => "requests",
            Lane::Small => "small_answers",
            Lane::Large => "large_answers",
        }
    }
}

/// All sizes are in bytes. The arrays are indexed by [`Lane`].
#[derive(Clone, Copy, Debug)]
pub(crate) struct Sizes {
    pub capacities: [usize; 3],
    /// What one client may have of each lane.
    pub shares: [usize; 3],
    /// Both lanes of answers, and a spare part for the answers that were too small to be reserved.
    pub all_answers: usize,
    /// The same for one client.
    pub client_answers: usize,
}

impl Sizes {
    pub fn new(total: usize, client_answers: usize) -> Sizes {
        let requests = LARGEST_REQUEST_BYTES.clamp(total / 4, total / 8 * 3);
        let small = total / 8;
        let spare = total / 16;
        let large = total - requests - small - spare;

        // A quarter of each lane always stays for the other clients.
        let most_of = |capacity: usize| capacity / 4 * 3;
        let small_share = most_of(small).min(client_answers / 4);
        let large_share = most_of(large).min(client_answers / 8 * 5);
        Sizes {
            capacities: [requests, small, large],
            shares: [most_of(requests), small_share, large_share],
            all_answers: total - requests,
            client_answers,
        }
    }

    pub fn capacity(&self, lane: Lane) -> usize {
        self.capacities[lane as usize]
    }

    pub fn share(&self, lane: Lane) -> usize {
        self.shares[lane as usize]
    }

    pub fn lane_of_answer(&self, bytes: usize) -> Lane {
        let largest_small = LARGEST_SMALL_BYTES.min(self.share(Lane::Small) / 2);
        if bytes <= largest_small {
            Lane::Small
        } else {
            Lane::Large
        }
    }
}
