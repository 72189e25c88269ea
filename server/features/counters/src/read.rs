//! The reads, which any node answers from its own pages.

use calamus_engine::ReadTxn;
use calamus_host::service::layers::PAGE_BYTES;
use calamus_proto::v1::{Counter, ListCountersRequest, ListCountersResponse};
use calamus_replication::error::reason;
use calamus_replication::layer::{LayerError, State};
use prost::Message;

use crate::cells::Cells;
use crate::collection::Collection;
use crate::rules::{PAGE_COUNTERS, check_collection, check_name, refusal};

/// A missing counter has no cells.
pub fn get(state: &ReadTxn, collection: &str, name: &str) -> Result<Counter, LayerError> {
    check_collection(collection)?;
    check_name("name", name)?;
    let Some(Collection { tree, .. }) = Collection::find(state, collection)? else {
        return Ok(Cells::default().describe(name));
    };
    let stored = state.value(&tree, name.as_bytes())?;
    Ok(Cells::read(&tree, stored.as_deref())?.describe(name))
}

/// One page, without its read point.
pub fn list(
    state: &ReadTxn,
    request: &ListCountersRequest,
) -> Result<ListCountersResponse, LayerError> {
    let limit = check_list(request)?;
    let mut page = ListCountersResponse::default();
    let Some(Collection { tree, .. }) = Collection::find(state, &request.collection)? else {
        return Ok(page);
    };
    let Some(mut cursor) = state.cursor(&tree)? else {
        return Ok(page);
    };

    let prefix = request.prefix.as_bytes();
    let after = request.after.as_bytes();
    let mut at_entry = cursor.seek(prefix.max(after))?;
    if at_entry && cursor.key() == after {
        at_entry = cursor.next()?;
    }
    let mut bytes = 0;
    while at_entry && cursor.key().starts_with(prefix) {
        if page.counters.len() == limit || bytes >= PAGE_BYTES {
            page.more = true;
            break;
        }
        let name = String::from_utf8_lossy(cursor.key());
        let stored = cursor.value().to_vec()?;
        let counter = Cells::read(&tree, Some(&stored))?.describe(&name);
        bytes += counter.encoded_len();
        page.counters.push(counter);
        at_entry = cursor.next()?;
    }
    Ok(page)
}

/// Returns the most counters of the page.
fn check_list(request: &ListCountersRequest) -> Result<usize, LayerError> {
    check_collection(&request.collection)?;
    for (field, name) in [("prefix", &request.prefix), ("after", &request.after)] {
        if !name.is_empty() {
            check_name(field, name)?;
        }
    }
    match request.limit as usize {
        0 => Ok(PAGE_COUNTERS),
        limit @ 1..=PAGE_COUNTERS => Ok(limit),
        _ => {
            let text = format!("limit: a page has at most {PAGE_COUNTERS} counters; ask for fewer");
            Err(refusal(reason::BAD_QUERY, text))
        }
    }
}
