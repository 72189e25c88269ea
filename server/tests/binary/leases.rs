//! Observes and ends leases of an hour, which never expire during a test. The simulation's
//! `scenarios/leases.rs` tests their expiry.

use crate::common::{Node, run_json, run_ok, wait_for};

const HOUR_MS: u64 = 3_600_000;
/// A holder renews its lease once if its clock advances by this many seconds.
pub const RENEWAL_STEP: u64 = 1_000;

impl Node {
    fn remaining_ms(&self, lease: &str) -> u64 {
        let shown = run_json(&["lease", "show", lease, "--endpoints", &self.address]);
        let shown = shown.expect("the lease lives");
        assert_eq!(shown["ttl_ms"], HOUR_MS, "{shown}");
        shown["remaining_ms"].as_u64().unwrap()
    }

    /// Runs `cause`, and waits until `lease` has more time left than a younger one.
    pub fn expect_renewal(&self, lease: &str, cause: impl FnOnce()) {
        let granted = run_ok(&["lease", "grant", "1h", "--endpoints", &self.address]);
        let younger = granted.trim();
        wait_for("a lease that has aged", || {
            (self.remaining_ms(younger) < HOUR_MS - 1_000).then_some(())
        });
        cause();
        // In this order, the time between the two readings cannot look like a renewal.
        wait_for("a renewal", || {
            (self.remaining_ms(younger) < self.remaining_ms(lease)).then_some(())
        });
    }

    /// Ends a lease in place of its expiry. Fails if it has already ended.
    pub fn end_lease(&self, lease: &str) {
        assert!(self.remaining_ms(lease) > 0);
        run_ok(&["lease", "revoke", lease, "--endpoints", &self.address]);
    }
}
