//! What operators learn about indexes: metrics, and the results of `calamus check`.

use calamus_engine::ReadTxn;
use calamus_host::feature::Verified;
use calamus_host::metrics::exposition::{Page, labels};
use calamus_proto::v1::IndexStatus;
use calamus_proto::v1::index_status::State as Stage;
use calamus_replication::layer::{LayerError, index_count};

use crate::{Definition, Index, Kind};

/// Adds the metrics `PREFIX_states`, `PREFIX_bytes` and `PREFIX_skipped_values`. They name no tree,
/// because the right to scrape is not the right to read.
pub fn add_metrics<K: Kind>(state: &ReadTxn, prefix: &str, page: &mut Page) {
    let Ok(all) = statuses::<K>(state) else {
        return;
    };
    let stages = [
        (Stage::Building, "building"),
        (Stage::Ready, "ready"),
        (Stage::Failed, "failed"),
    ];
    let counts = stages.map(|(stage, word)| {
        let count = all.iter().filter(|status| status.state() == stage).count();
        (labels(&[("state", word)]), count as u64)
    });
    let noun = K::NOUN;
    page.each(
        &format!("{prefix}_states"),
        &format!("The {noun}es in each state."),
        counts,
    );
    let bytes: u64 = all.iter().map(|status| status.bytes).sum();
    page.one(
        &format!("{prefix}_bytes"),
        &format!("The size of the pages of all {noun}es."),
        bytes,
    );
    let skipped: u64 = all.iter().map(|status| status.skipped).sum();
    let help = format!("The values that {noun}es leave out, because they are not documents.");
    page.one(&format!("{prefix}_skipped_values"), &help, skipped);
}

fn statuses<K: Kind>(state: &ReadTxn) -> Result<Vec<IndexStatus>, LayerError> {
    let indexes = Index::<K>::with_successors(state, None)?;
    indexes.iter().map(|index| index.status(state)).collect()
}

/// Compares each index with its tree, as far as it is built.
pub fn verify<K: Kind>(state: &ReadTxn) -> Result<Vec<Verified>, LayerError> {
    let mut results = Vec::new();
    for index in Index::<K>::with_successors(state, None)? {
        if index.has_failed() || index.is_stale(state)? {
            continue;
        }
        let mut faults = match K::verify(state, &index) {
            Err(LayerError::Refused(error)) => vec![error.message],
            other => other?,
        };
        if index_count(state, index.definition.tree())? == 0 {
            faults.push("its tree is not marked as indexed".to_owned());
        }
        if let Some(last) = faults.last_mut() {
            last.push_str("; drop the index, and create it again");
        }
        results.push(Verified {
            what: index.to_string(),
            faults,
        });
    }
    Ok(results)
}
