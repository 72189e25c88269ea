//! Builds an answer whose size is not known beforehand.

use crate::account::{Account, FREE_BYTES, Reservation};

/// A reservation that grows with its answer.
///
/// Once it cannot grow, the meter is *short*. The builder then drops what it has, and only measures
/// the rest. Its caller waits for [`Self::peak_bytes`], and builds the answer again. The default
/// has no limit.
#[derive(Default)]
pub struct Meter {
    account: Account,
    reservation: Reservation,
    covered_bytes: usize,
    peak_bytes: usize,
    is_short: bool,
}

impl Meter {
    /// A meter that begins with `reservation`, which may be empty.
    #[must_use]
    pub fn new(account: Account, reservation: Reservation) -> Meter {
        Meter {
            account,
            reservation,
            covered_bytes: FREE_BYTES,
            peak_bytes: 0,
            is_short: false,
        }
    }

    /// Notes that the whole answer now takes `bytes`. Returns whether the builder may keep them.
    pub fn cover(&mut self, bytes: usize) -> bool {
        self.peak_bytes = self.peak_bytes.max(bytes);
        if self.is_short || bytes <= self.covered_bytes {
            return !self.is_short;
        }
        // Each step takes the budget's lock, so it goes ahead if it can.
        for wanted in [bytes.saturating_add(bytes / 8), bytes] {
            if self.account.try_cover(&mut self.reservation, wanted) {
                self.covered_bytes = wanted;
                return true;
            }
        }
        self.is_short = true;
        self.reservation = Reservation::default();
        false
    }

    /// Whether the answer was only measured.
    #[must_use]
    pub fn is_short(&self) -> bool {
        self.is_short
    }

    /// Whether the answer can never fit, so that measuring may stop.
    #[must_use]
    pub fn is_hopeless(&self) -> bool {
        self.peak_bytes > self.account.largest_answer()
    }

    /// The most that the answer has taken, or would have.
    #[must_use]
    pub fn peak_bytes(&self) -> usize {
        self.peak_bytes
    }

    /// The reservation, without what it has taken ahead.
    pub fn finish(mut self) -> Reservation {
        self.reservation.shrink(self.peak_bytes);
        self.reservation
    }
}
