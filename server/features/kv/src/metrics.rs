//! The metrics of this feature, besides those of its calls.

use calamus_host::database::{Database, Report};
use calamus_host::metrics::exposition::Page;

/// It has one entry for each lifetime.
const DUE_TREE: &str = "$leases.expiry.due";

pub struct KvReport;

impl Report for KvReport {
    fn add_metrics(&self, database: &Database, page: &mut Page) {
        let due = database.node.engine().read().tree_info(DUE_TREE);
        page.one(
            "calamus_lifetimes",
            "The lifetimes of keys that wait for their time, also those that a write has ended.",
            due.ok().flatten().map_or(0, |tree| tree.entries),
        );
    }
}
