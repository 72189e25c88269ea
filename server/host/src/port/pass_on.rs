//! Passes the writes that reach a replica on to a member.
//!
//! # Why a write has only its caller's rights
//!
//! The replica repeats the client's call with the client's token, and a member checks it like any
//! other. The call is marked, so that the member ignores the certificate of the connection. It goes
//! to the member at the top of the tree, which feeds replicas and so knows that mark. A client's
//! certificate cannot be repeated, so its holder is referred to the leader.

use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll};
use std::time::Duration;

use calamus_proto::{CLUSTER_METADATA, ERA_METADATA, TOKEN_METADATA};
use calamus_relay::follow::Follower;
use calamus_relay::links::Links;
use calamus_relay::tree::Address;
use calamus_replication::Node;
use calamus_replication::error::{TxnError, reason};
use http_body_util::BodyExt;
use hyper::header::{CONTENT_TYPE, HeaderValue, TE};
use hyper::{HeaderMap, Request, Response};
use tokio::sync::Mutex;
use tokio::time::timeout;
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::BoxFuture;
use tonic::transport::Channel;
use tower::{Service, ServiceExt};

use crate::access::Caller;
use crate::access::caller::PASSED_ON_METADATA;
use crate::access::calls::Call;
use crate::access::who::Who;
use crate::database::Database;
use crate::status::of_txn_error;

/// How long a write waits for a way to a member. The tree is mended in less.
const WAY_LIMIT: Duration = Duration::from_secs(4);
const REPEATED_HEADERS: [&str; 5] = [
    TOKEN_METADATA,
    "token",
    "hasleader",
    "grpc-timeout",
    ERA_METADATA,
];

/// A replica's connection to a member.
pub(super) struct WayUp {
    node: Node,
    /// Each call names it, because another database may have taken the name that this one follows.
    cluster_id: HeaderValue,
    follower: Arc<Follower>,
    open: Mutex<Option<(Address, Channel)>>,
}

impl WayUp {
    /// `None` on a member.
    pub fn of(database: &Database) -> Option<Arc<WayUp>> {
        let cluster_id = database.node.engine().identity().cluster_id.to_string();
        Some(Arc::new(WayUp {
            cluster_id: cluster_id.try_into().expect("hex digits are ASCII"),
            node: database.node.clone(),
            follower: database.follower()?.clone(),
            open: Mutex::default(),
        }))
    }

    async fn channel(&self) -> Option<Channel> {
        let member = self.follower.root().await?;
        let mut open = self.open.lock().await;
        if let Some((address, channel)) = &*open
            && *address == member
        {
            return Some(channel.clone());
        }
        let channel = Links::to_nodes(self.node.dialer().clone())
            .channel(&member)
            .await
            .ok()?;
        *open = Some((member, channel.clone()));
        Some(channel)
    }
}

/// Passes the calls of one caller on. A replica's admission puts it into the request's extensions.
#[derive(Clone)]
pub struct Passage {
    way: Arc<WayUp>,
    pub(super) call: &'static Call,
    /// `None` if the caller must ask a member itself.
    headers: Option<HeaderMap>,
}

impl Passage {
    pub(super) fn new(
        way: &Arc<WayUp>,
        call: &'static Call,
        caller: &Caller,
        given: &HeaderMap,
    ) -> Passage {
        let mut headers = HeaderMap::new();
        for name in REPEATED_HEADERS {
            if let Some(value) = given.get(name) {
                headers.insert(name, value.clone());
            }
        }
        headers.insert(CLUSTER_METADATA, way.cluster_id.clone());
        headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
        headers.insert(TE, HeaderValue::from_static("trailers"));
        headers.insert(PASSED_ON_METADATA, HeaderValue::from_static("1"));
        let can_be_repeated = matches!(caller.who(), Who::Anonymous | Who::Token(_))
            && !given.contains_key(PASSED_ON_METADATA);
        Passage {
            way: way.clone(),
            call,
            headers: can_be_repeated.then_some(headers),
        }
    }

    async fn send(self, request: Request<Body>) -> Result<Response<Body>, TxnError> {
        if self.way.follower.is_delayed() {
            let text = "this replica lags on purpose, and takes no writes; send them to a member";
            return Err(TxnError::invalid(reason::BEHIND, text));
        }
        let Some(headers) = self.headers else {
            // The sender of a POST follows no referral, and would repeat it here for ever.
            if self.call.post.is_some() {
                let text = "a replica cannot pass on a write that comes with a certificate; \
                            nothing was changed; name a member, or use a token";
                return Err(TxnError::invalid(reason::BAD_OPERATION, text));
            }
            return Err(self.way.node.refer_to_members());
        };
        let Ok(Some(channel)) = timeout(WAY_LIMIT, self.way.channel()).await else {
            let text =
                "this replica reaches no member with a leader; nothing was changed, send it again";
            return Err(TxnError::not_committed(reason::NO_LEADER, text));
        };
        let (parts, body) = request.into_parts();
        let (body, refusal) = noting_error(body);
        let mut repeated = Request::new(body);
        *repeated.method_mut() = hyper::Method::POST;
        *repeated.uri_mut() = parts.uri;
        *repeated.headers_mut() = headers;
        let error = match channel.oneshot(repeated).await {
            Ok(response) => return Ok(response),
            Err(error) => crate::peer::innermost(&error),
        };
        // A member runs a single call only after the end of its body, so this one has not run.
        if let Some(refusal) = refusal.get()
            && !self.call.is_stream
        {
            return Ok(refusal.clone().into_http());
        }
        *self.way.open.lock().await = None;
        let text = format!(
            "this replica has passed the call on, and got no answer: {error}; read to see its effect"
        );
        Err(TxnError::unknown(reason::LEADER_LOST, text))
    }
}

/// Keeps the error with which this node refuses a body. The channel would report only a reset.
fn noting_error(body: Body) -> (Body, Arc<OnceLock<Status>>) {
    let error = Arc::new(OnceLock::new());
    let noted = error.clone();
    let body = body.map_err(move |status| noted.get_or_init(|| status).clone());
    (Body::new(body), error)
}

impl Service<Request<Body>> for Passage {
    type Response = Response<Body>;
    type Error = !;
    type Future = BoxFuture<Response<Body>, !>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), !>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        let api = self.call.api;
        let sending = self.clone().send(request);
        Box::pin(async move {
            let status = match (sending.await, api) {
                (Ok(response), _) => return Ok(response),
                // The other system's words would hide that no retry here can help.
                (Err(error), Some(api)) if error.reason != reason::NOT_LEADER => {
                    (api.status_of)(error)
                }
                (Err(error), _) => of_txn_error(&error),
            };
            Ok(status.into_http())
        })
    }
}
