//! How many keys are left in the lists that clients read in pages.
//!
//! Each page of a list has the count of all remaining keys. To count them, a node visits all their
//! leaves and all changes since the list's revision, so a long list would take quadratic time. But the
//! keys of a revision never change. The next page's count is therefore this page's, less its keys.

use std::collections::VecDeque;

use bytes::Bytes;
use calamus_proto::etcd::etcdserverpb::{RangeRequest, RangeResponse};
use parking_lot::Mutex;

use crate::span::after;
use crate::store::layout::key_fits;
use crate::store::{State, has_filter};

/// A list that is forgotten is counted again.
const MAX_LISTS: usize = 64;

/// The unfinished lists of a node, from the least recently read.
#[derive(Default)]
pub(crate) struct Lists(Mutex<VecDeque<Rest>>);

struct Rest {
    key: Bytes,
    range_end: Bytes,
    timeline: u64,
    revision: i64,
    count: i64,
}

impl Rest {
    fn is_range_of(&self, request: &RangeRequest, state: &State) -> bool {
        self.revision == request.revision
            && self.timeline == state.timeline
            && self.key == request.key
            && self.range_end == request.range_end
    }
}

impl Lists {
    /// The number of keys in the request's range, if it continues a known list.
    pub fn count(&self, request: &RangeRequest, state: &State) -> Option<i64> {
        if request.revision <= 0 {
            return None;
        }
        let lists = self.0.lock();
        let rest = lists.iter().find(|rest| rest.is_range_of(request, state))?;
        Some(rest.count)
    }

    /// Remembers what is left after a page of so many `pairs`, in the order of their keys.
    pub fn note(
        &self,
        request: &RangeRequest,
        state: &State,
        last_key: &[u8],
        pairs: usize,
        page: &RangeResponse,
    ) {
        if !page.more || has_filter(request) || !key_fits(&request.range_end) {
            return;
        }
        let revision = if request.revision > 0 {
            request.revision
        } else {
            state.revision
        };
        let rest = Rest {
            key: after(last_key),
            // A slice would keep the whole request in memory.
            range_end: Bytes::copy_from_slice(&request.range_end),
            timeline: state.timeline,
            revision,
            count: page.count - pairs as i64,
        };
        let mut lists = self.0.lock();
        lists.retain(|earlier| !earlier.is_range_of(request, state));
        if lists.len() == MAX_LISTS {
            lists.pop_front();
        }
        lists.push_back(rest);
    }
}
