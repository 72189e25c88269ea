//! Gets, and lists at old revisions: whole, in pages and streamed.

use calamus_proto::etcd::etcdserverpb::kv_client::KvClient;
use calamus_proto::etcd::etcdserverpb::range_request::SortOrder;
use calamus_proto::etcd::etcdserverpb::{RangeRequest, RangeResponse};
use tokio::time::sleep;
use tonic::transport::Channel;
use tonic::{Code, Response, Status};

use super::{Load, all_keys, check_error, draw_span, is_compacted, key};
use crate::load::nodes::endpoint_of;
use crate::plan::{one_of, time_between};
use crate::trace::{self, require};

/// With this window of HTTP/2, a node reads a part of a stream only when the client has taken the last.
const SMALL_WINDOW_BYTES: u32 = 1024;

pub struct Read {
    pub request: RangeRequest,
    /// The revision that it has read.
    pub revision: i64,
    /// Without its header.
    pub response: RangeResponse,
}

#[derive(Clone, Copy)]
enum Way {
    Whole,
    Streamed,
    StreamedSlowly,
}

impl Load {
    pub async fn get(&self, address: &str) -> Result<(), Status> {
        let request = RangeRequest {
            key: key(rand::random_range(0..3)),
            ..RangeRequest::default()
        };
        self.read(address, request, Way::Whole).await.map(drop)
    }

    pub async fn read_anything(&self, address: &str) -> Result<(), Status> {
        let (key, range_end) = draw_span();
        let past = self.records.lock().draw_past_revision();
        let mut request = RangeRequest {
            key,
            range_end,
            revision: one_of(&[0, past, past]),
            limit: one_of(&[0, 0, 1, 5]),
            serializable: rand::random_bool(0.2),
            keys_only: rand::random_bool(0.25),
            ..RangeRequest::default()
        };
        let mut way = Way::Whole;
        match rand::random_range(0..12) {
            0 => request.count_only = true,
            1 => request.sort_order = SortOrder::Descend.into(),
            2 => request.min_mod_revision = past - 5,
            3 | 4 => way = Way::Streamed,
            5 => way = Way::StreamedSlowly,
            6..9 => return self.list_in_pages(address, request).await,
            _ => {}
        }
        self.read(address, request, way).await.map(drop)
    }

    /// As Kubernetes does, each page continues after the last key, at the revision of the first page.
    async fn list_in_pages(&self, address: &str, mut request: RangeRequest) -> Result<(), Status> {
        (request.key, request.range_end) = all_keys();
        request.limit = one_of(&[4, 8]);
        let way = one_of(&[Way::Whole, Way::Whole, Way::Streamed]);
        loop {
            let (revision, page) = self.read(address, request.clone(), way).await?;
            let Some(last) = page.kvs.last().filter(|_| page.more) else {
                trace::count("etcd's lists in pages", 1);
                return Ok(());
            };
            request.key = [&last.key[..], &[0]].concat().into();
            request.revision = revision;
            sleep(time_between(1.0, 200.0)).await;
        }
    }

    /// Returns the revision that it has read, and the response.
    async fn read(
        &self,
        address: &str,
        request: RangeRequest,
        way: Way,
    ) -> Result<(i64, RangeResponse), Status> {
        let seen_before = self.records.lock().newest;
        let compacted_before = self.records.lock().surely_compacted;
        let call = |channel| send(address, channel, request.clone(), way);
        let answered = self.nodes.call(address, call).await;
        let mut response = answered.inspect_err(|status| self.check_refusal(&request, status))?;

        let present = response.header.take().expect("it has a header").revision;
        let revision = match request.revision {
            0 => present,
            past => past,
        };
        let is_current = present >= seen_before && revision >= compacted_before;
        require!(
            revision <= present && (is_current || request.serializable),
            "etcd's API has answered {request:?} at revision {present}, after {seen_before} was \
             seen and {compacted_before} compacted"
        );
        trace::count("etcd's reads in the past", u64::from(revision < present));
        let mut records = self.records.lock();
        records.note_revision(present);
        records.reads.push(Read {
            request,
            revision,
            response: response.clone(),
        });
        Ok((revision, response))
    }

    /// The load reads only revisions that it has seen.
    fn check_refusal(&self, request: &RangeRequest, status: &Status) {
        check_error(status);
        if is_compacted(status) {
            let compacted = self.records.lock().perhaps_compacted();
            require!(
                request.revision < compacted,
                "etcd's API has refused {request:?}, but no compaction has passed {compacted}"
            );
            trace::count("etcd's reads that were compacted", 1);
        } else if status.code() == Code::OutOfRange {
            require!(
                request.serializable,
                "etcd's API has refused {request:?}: {status}"
            );
        }
    }
}

async fn send(
    address: &str,
    channel: Channel,
    request: RangeRequest,
    way: Way,
) -> Result<Response<RangeResponse>, Status> {
    let channel = match way {
        Way::Whole => return KvClient::new(channel).range(request).await,
        Way::Streamed => channel,
        Way::StreamedSlowly => endpoint_of(address)
            .initial_stream_window_size(SMALL_WINDOW_BYTES)
            .connect_lazy(),
    };
    let mut node = KvClient::new(channel);
    let mut parts = node.range_stream(request).await?.into_inner();
    if matches!(way, Way::StreamedSlowly) {
        sleep(time_between(200.0, 1000.0)).await;
    }
    let mut whole = RangeResponse::default();
    while let Some(part) = parts.message().await? {
        let mut part = part.range_response.expect("each part has one");
        whole.kvs.append(&mut part.kvs);
        whole = RangeResponse {
            kvs: whole.kvs,
            ..part
        };
    }
    // Only the last part has the header. A stream can also end early because its connection has.
    if whole.header.is_none() {
        return Err(Status::unavailable("the stream has ended early"));
    }
    Ok(Response::new(whole))
}
