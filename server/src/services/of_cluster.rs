//! Calls that are meant for another cluster: refused before a service sees them.
//!
//! Addresses are given again: where a client's cluster was yesterday, another one may answer today. So a client may say in
//! the metadata of each call which cluster it means, by the id that `calamus cluster status` shows. Where that is another
//! one, the call is refused with the reason `other_cluster`, and nothing has happened. A call without it is taken.
//!
//! Every service that clients use is wrapped in [`OfCluster`]. It looks up one header and compares 32 bytes; nothing is
//! allocated for a call that passes.

use std::future::{Ready, ready};
use std::task::{Context, Poll};

use calamus_engine::ids::ClusterId;
use calamus_proto::CLUSTER_METADATA;
use calamus_proto::v1::ErrorDetail;
use calamus_proto::v1::error_detail::OutcomeClass;
use calamus_replication::error::reason;
use futures::future::Either;
use tonic::codegen::{Service, http};
use tonic::server::NamedService;
use tonic::{Code, Status};

use crate::services::status::with_detail;

/// A service that takes only calls which mean this cluster, or name none.
#[derive(Clone)]
pub struct OfCluster<S> {
    inner: S,
    /// As it is shown: 32 hex digits.
    cluster: [u8; 32],
}

impl<S> OfCluster<S> {
    /// Guards `inner`, which belongs to `cluster`.
    pub fn new(cluster: ClusterId, inner: S) -> Self {
        let text = cluster.to_string();
        Self { inner, cluster: text.as_bytes().try_into().expect("a cluster id is shown as 32 digits") }
    }

    fn refusal(&self, headers: &http::HeaderMap) -> Option<Status> {
        let meant = headers.get_all(CLUSTER_METADATA).iter().map(http::HeaderValue::as_bytes);
        let other = meant.into_iter().find(|meant| !meant.is_empty() && !meant.eq_ignore_ascii_case(&self.cluster))?;
        let message = format!(
            "this node belongs to cluster {}, and the call is for cluster {}: another cluster has taken over this address; \
             nothing was changed; give the addresses of your cluster, or start your program again if this is the one you want",
            String::from_utf8_lossy(&self.cluster),
            String::from_utf8_lossy(other).escape_debug().take(64).collect::<String>(),
        );
        let detail = ErrorDetail {
            outcome: OutcomeClass::NotCommitted.into(),
            message,
            reason: reason::OTHER_CLUSTER.to_owned(),
            leader: String::new(),
            retryable: false,
        };
        Some(with_detail(Code::FailedPrecondition, detail))
    }
}

impl<S: NamedService> NamedService for OfCluster<S> {
    const NAME: &'static str = S::NAME;
}

impl<S, Asked, Answer> Service<http::Request<Asked>> for OfCluster<S>
where
    S: Service<http::Request<Asked>, Response = http::Response<Answer>>,
    Answer: Default,
{
    type Response = S::Response;
    type Error = S::Error;
    type Future = Either<Ready<Result<S::Response, S::Error>>, S::Future>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.inner.poll_ready(context)
    }

    fn call(&mut self, request: http::Request<Asked>) -> Self::Future {
        match self.refusal(request.headers()) {
            Some(status) => Either::Left(ready(Ok(status.into_http()))),
            None => Either::Right(self.inner.call(request)),
        }
    }
}

#[cfg(test)]
mod tests {
    use calamus_proto::ERROR_DETAIL_METADATA;
    use prost::Message;

    use super::*;

    #[test]
    fn only_a_call_that_names_another_cluster_is_refused_and_it_says_that_nothing_happened() {
        let guard = OfCluster::new(ClusterId(0xabc), ());
        let refusal = |names: &[&'static str]| {
            let mut headers = http::HeaderMap::new();
            for name in names {
                headers.append(CLUSTER_METADATA, http::HeaderValue::from_static(name));
            }
            guard.refusal(&headers)
        };
        let (ours, theirs) = ("00000000000000000000000000000abc", "00000000000000000000000000000abd");
        for taken in [&[][..], &[""], &[ours], &["00000000000000000000000000000ABC"]] {
            assert!(refusal(taken).is_none(), "{taken:?}");
        }
        for refused in [&[theirs][..], &["abc"], &[ours, theirs]] {
            let status = refusal(refused).expect("another cluster");
            assert_eq!(status.code(), Code::FailedPrecondition);
            let detail =
                status.metadata().get_bin(ERROR_DETAIL_METADATA).expect("a detail").to_bytes().expect("base64");
            let detail = ErrorDetail::decode(detail).expect("a detail");
            assert_eq!((detail.outcome(), detail.reason.as_str()), (OutcomeClass::NotCommitted, "other_cluster"));
            assert!(detail.message.contains(ours) && !detail.retryable, "{}", detail.message);
        }
    }
}
