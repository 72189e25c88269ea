//! The sizes of all collections together. They name none, because the right to scrape is not the
//! right to read.

use calamus_engine::ReadTxn;
use calamus_host::database::{Database, Report};
use calamus_host::metrics::exposition::Page;
use calamus_proto::v1::SeriesCollection;
use calamus_replication::layer::LayerError;

use crate::limits::{MAX_INBOX_BYTES, MAX_INBOX_CHUNKS};
use crate::store::collection::Collection;

pub struct Sizes;

impl Report for Sizes {
    fn add_metrics(&self, database: &Database, page: &mut Page) {
        // Queries and chores report trees that cannot be read. The other metrics are still served.
        let _ = add_sizes(&database.node.engine().read(), page);
    }
}

fn add_sizes(state: &ReadTxn, page: &mut Page) -> Result<(), LayerError> {
    let mut all = Vec::new();
    let mut fullest_inbox = 0.0_f64;
    for (name, collection) in Collection::all(state)? {
        all.push(collection.describe(state, &name)?);
        let by_bytes = collection.inbox_bytes as f64 / MAX_INBOX_BYTES as f64;
        let by_chunks = collection.inbox_chunks() as f64 / MAX_INBOX_CHUNKS as f64;
        fullest_inbox = fullest_inbox.max(by_bytes).max(by_chunks);
    }
    let mut sum = |name, help, size: fn(&SeriesCollection) -> u64| {
        page.one(name, help, all.iter().map(size).sum::<u64>());
    };
    sum(
        "calamus_series_collections",
        "The collections of time series.",
        |_| 1,
    );
    sum(
        "calamus_series_stored",
        "The time series of all collections.",
        |one| one.series,
    );
    sum(
        "calamus_series_folded_samples",
        "The samples in compressed blocks.",
        |one| one.folded_samples,
    );
    sum(
        "calamus_series_unfolded_samples",
        "The samples that wait to be folded into blocks.",
        |one| one.unfolded_samples,
    );
    sum(
        "calamus_series_bytes",
        "The size of all pages of time series.",
        |one| one.bytes,
    );
    sum(
        "calamus_series_block_bytes",
        "The size of the pages that hold blocks.",
        |one| one.block_bytes,
    );
    let help = "How full the fullest inbox of samples is. At 1, its collection refuses appends.";
    page.one("calamus_series_inbox_ratio", help, fullest_inbox);
    Ok(())
}
