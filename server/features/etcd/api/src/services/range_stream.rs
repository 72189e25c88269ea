//! The parts of a `RangeStream`.
//!
//! A part is read only when the transport asks for it, so a stream holds one or two parts, and no
//! snapshot while it waits for its client. As in etcd, only the last part has the header, the count
//! and `more`. The count is that of the keys sent, plus those after the limit.

use bytes::Bytes;
use calamus_memory::Account;
use calamus_proto::etcd::etcdserverpb::range_request::SortTarget;
use calamus_proto::etcd::etcdserverpb::{RangeRequest, RangeResponse};
use calamus_proto::etcd::mvccpb::KeyValue;
use futures::Stream;
use tonic::Status;

use super::pages::{PAGE_BYTES, Pages};
use crate::front::Etcd;
use crate::span::Span;
use crate::store::{EncodedPairs, State, is_sorted, memory_of, order_by};

pub(super) struct Parts {
    etcd: Etcd,
    request: RangeRequest,
    /// The state in which the stream has begun.
    state: State,
    pages: Pages,
}

impl Parts {
    /// The parts for a request that is checked against `state`.
    pub fn new(etcd: &Etcd, mut request: RangeRequest, state: State) -> Parts {
        request.keys_only |= request.count_only;
        let revision = if request.revision > 0 {
            request.revision
        } else {
            state.revision
        };
        let limit = if request.count_only {
            0
        } else if request.limit > 0 {
            request.limit
        } else {
            i64::MAX
        };
        let span = Span::new(&request.key, &request.range_end);
        let known_count = etcd.lists().count(&request, &state);
        Parts {
            etcd: etcd.clone(),
            request,
            state,
            pages: Pages::new(span, revision, limit).with_count(known_count),
        }
    }

    /// The encoded messages, each with its gRPC header.
    pub fn into_stream(self, account: Account) -> impl Stream<Item = Result<Vec<u8>, Status>> {
        futures::stream::try_unfold(self, move |parts| parts.next(account.clone()))
    }

    async fn next(mut self, account: Account) -> Result<Option<(Vec<u8>, Parts)>, Status> {
        if self.pages.is_done() {
            return Ok(None);
        }
        let etcd = self.etcd.clone();
        // A pair that is larger than a page is sent alone.
        let largest_pair = memory_of(1, etcd.options().max_request_bytes);
        let mut memory = account.wait_for(PAGE_BYTES + largest_pair).await;
        let read = move || Ok((self.read()?, self));
        let (message, parts) = etcd.on_thread(read).await?;

        memory.shrink(message.capacity());
        account.queue(memory, || message.len());
        Ok(Some((message, parts)))
    }

    /// Blocks.
    fn read(&mut self) -> Result<Vec<u8>, Status> {
        let is_in_key_order = !is_sorted(&self.request);
        let mut encoded = EncodedPairs::for_part(PAGE_BYTES / 2);
        let mut rest = RangeResponse::default();
        if is_in_key_order {
            let with_values = !self.request.keys_only;
            self.pages
                .next_into(&self.etcd, with_values, &mut encoded)?;
        } else {
            rest.kvs = self.read_sorted()?;
        }
        if !self.pages.is_done() {
            return Ok(encoded.finish(&rest));
        }

        rest.header = self.etcd.header(self.state.revision);
        rest.count = self.pages.count();
        rest.more = self.pages.has_more();
        if is_in_key_order && rest.more {
            let pairs = self.request.limit as usize;
            let lists = self.etcd.lists();
            lists.note(&self.request, &self.state, encoded.last_key(), pairs, &rest);
        }
        Ok(encoded.finish(&rest))
    }

    /// As in etcd, a target sorts only within a part.
    fn read_sorted(&mut self) -> Result<Vec<KeyValue>, Status> {
        let target = self.request.sort_target();
        let with_values = !self.request.keys_only || target == SortTarget::Value;
        let mut pairs = Vec::<KeyValue>::new();
        self.pages.next_into(&self.etcd, with_values, &mut pairs)?;
        pairs.sort_by(|a, b| order_by(target, a, b));
        if self.request.keys_only {
            for pair in &mut pairs {
                pair.value = Bytes::new();
            }
        }
        Ok(pairs)
    }
}
