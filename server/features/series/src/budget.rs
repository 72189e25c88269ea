//! Bounds the work of a page or a step. It counts instead of reading a clock, so that a simulation
//! repeats exactly. The unit is one look-up in a tree.

/// What things cost, roughly.
pub mod cost {
    pub const READ: u64 = 1;
    pub const WRITE: u64 = 10;
    pub const DECOMPRESS: u64 = 20;
    pub const COMPRESS: u64 = 70;
}

const SCANNED_BYTES_PER_UNIT: u64 = 512;
const MATCH_STEPS_PER_UNIT: u64 = 256;

#[derive(Clone, Copy)]
pub struct Budget(pub u64);

impl Budget {
    /// Other writers wait for a step on the leader.
    pub const STEP: Budget = Budget(8_000);
    pub const PAGE: Budget = Budget(100_000);
    /// For counting what a retention removes. The rest is projected.
    pub const PREVIEW: Budget = Budget(400_000);

    pub fn spend(&mut self, units: u64) {
        self.0 = self.0.saturating_sub(units);
    }

    pub fn spend_on_bytes(&mut self, scanned: u64) {
        self.spend(scanned / SCANNED_BYTES_PER_UNIT);
    }

    pub fn spend_on_match(&mut self, steps: u64) {
        self.spend(steps / MATCH_STEPS_PER_UNIT);
    }

    pub fn is_spent(self) -> bool {
        self.0 == 0
    }
}
