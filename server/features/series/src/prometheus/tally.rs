//! Counts what has become of the data in remote writes.

use std::sync::Arc;

use calamus_host::database::{Database, Report};
use calamus_host::metrics::exposition::{Page, labels};
use parking_lot::Mutex;

#[derive(Clone, Copy, Default)]
pub struct Tally {
    /// Each sample counts as one of these three.
    pub stored: u64,
    pub too_old: u64,
    pub refused: u64,
    pub histograms: u64,
    pub exemplars: u64,
    pub metadata: u64,
}

/// The sum over all requests that will not be repeated.
#[derive(Clone, Default)]
pub struct SharedTally(Arc<Mutex<Tally>>);

impl SharedTally {
    pub fn add(&self, request: Tally) {
        let mut total = self.0.lock();
        total.stored += request.stored;
        total.too_old += request.too_old;
        total.refused += request.refused;
        total.histograms += request.histograms;
        total.exemplars += request.exemplars;
        total.metadata += request.metadata;
    }
}

impl Report for SharedTally {
    fn add_metrics(&self, _: &Database, page: &mut Page) {
        let total = *self.0.lock();
        let samples = [
            ("stored", total.stored),
            ("too_old", total.too_old),
            ("refused", total.refused),
        ];
        page.each(
            "calamus_prometheus_samples_total",
            "The samples that came by remote write.",
            samples.map(|(outcome, count)| (labels(&[("outcome", outcome)]), count)),
        );
        let ignored = [
            ("histograms", total.histograms),
            ("exemplars", total.exemplars),
            ("metadata", total.metadata),
        ];
        page.each(
            "calamus_prometheus_ignored_total",
            "The entries of remote writes that are no samples, and are not stored.",
            ignored.map(|(kind, count)| (labels(&[("kind", kind)]), count)),
        );
    }
}
