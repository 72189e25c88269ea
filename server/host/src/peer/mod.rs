//! One-shot calls, with timeouts, to other nodes, and two background tasks built on them.

pub mod address;
pub mod clock;
pub mod membership;

use std::error::Error;
use std::fmt;
use std::time::Duration;

use calamus_client::Credentials;
use calamus_proto::v1::cluster_client::ClusterClient;
use calamus_proto::v1::monitor_client::MonitorClient;
use calamus_proto::v1::{
    AcceptLossRequest, AcceptLossResponse, ActivityRequest, ActivityResponse, AddRequest,
    AddResponse, Aim, FreezeRequest, FreezeResponse, HealthRequest, HealthResponse,
    SeedFromRequest, SeedFromResponse, StatusRequest, StatusResponse,
};
use calamus_replication::Node;
use calamus_tls::Rejected;
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Request, Response, Status};

/// The metadata key that marks a forwarded call. The receiver handles or rejects it, and never
/// forwards it again.
pub const FORWARDED_METADATA: &str = "calamus-forwarded";

/// The connect timeout. Within a machine or data centre, connecting takes milliseconds.
const CONNECT: Duration = Duration::from_secs(2);
/// The silence before a ping.
const PING_AFTER: Duration = Duration::from_secs(10);
/// The wait for a ping's answer. As at a node's port, a briefly suspended process keeps its calls,
/// which may be backups of many hours.
const PING_LIMIT: Duration = Duration::from_secs(30);

/// Calls nodes with the credentials of one node or one user. The default has no TLS.
#[derive(Clone, Default)]
pub struct Peers {
    credentials: Credentials,
}

impl Peers {
    pub fn new(credentials: Credentials) -> Peers {
        Peers { credentials }
    }

    /// Calls others as `node` does.
    pub fn of(node: &Node) -> Peers {
        Peers::new(node.dialer().clone().into())
    }

    pub fn credentials(&self) -> &Credentials {
        &self.credentials
    }

    /// Connects to the `Cluster` service at `address` (HOST:PORT).
    pub async fn connect(
        &self,
        address: &str,
        within: Duration,
    ) -> Result<ClusterClient<Channel>, Status> {
        let channel = self.channel(address, within).await?;
        Ok(ClusterClient::new(channel).max_decoding_message_size(calamus_proto::MAX_MESSAGE_BYTES))
    }

    /// Opens a channel to the node at `address` (HOST:PORT).
    ///
    /// A machine that loses its power closes no connection. So a call on the channel fails when the
    /// node is silent, and then answers no ping.
    #[calamus_proto::compiled_once]
    pub async fn channel(&self, address: &str, within: Duration) -> Result<Channel, Status> {
        let endpoint = Endpoint::from_shared(format!("http://{address}"))
            .map_err(|error| {
                Status::invalid_argument(format!("{address} is not HOST:PORT: {error}"))
            })?
            .connect_timeout(within.min(CONNECT))
            .tcp_nodelay(true)
            .http2_keep_alive_interval(PING_AFTER)
            .keep_alive_timeout(PING_LIMIT)
            // hyper takes a connection for idle if only a response's stream outlives its channel.
            .keep_alive_while_idle(true);
        let connecting = self.credentials.dialer().connect(endpoint).await;
        connecting.map_err(|error| {
            let mut causes = std::iter::successors(error.source(), |&cause| cause.source());
            let code = if causes.any(|cause| cause.is::<Rejected>()) {
                Code::Unauthenticated
            } else {
                Code::Unavailable
            };
            Status::new(
                code,
                format!("no connection to {address}: {}", innermost(&error)),
            )
        })
    }

    /// Connects and makes one call, both within `limit`.
    pub async fn call_on<M, T, F>(
        &self,
        address: &str,
        limit: Duration,
        message: M,
        send: impl FnOnce(Channel, Request<M>) -> F,
    ) -> Result<T, Status>
    where
        F: Future<Output = Result<Response<T>, Status>>,
    {
        let call = async {
            let channel = self.channel(address, limit).await?;
            let request = self.credentials.request(&channel, message).await?;
            send(channel, request).await
        };
        // Boxed, so that the large connect future is not embedded in the future of every caller.
        match tokio::time::timeout(limit, Box::pin(call)).await {
            Ok(response) => response.map(Response::into_inner),
            Err(_) => Err(Status::deadline_exceeded(format!(
                "{address} did not answer within {} ms",
                limit.as_millis()
            ))),
        }
    }

    /// As [`Self::call_on`], for the `Cluster` service.
    async fn call<M, T, F>(
        &self,
        address: &str,
        limit: Duration,
        message: M,
        send: impl FnOnce(ClusterClient<Channel>, Request<M>) -> F,
    ) -> Result<T, Status>
    where
        F: Future<Output = Result<Response<T>, Status>>,
    {
        let client = |channel| {
            ClusterClient::new(channel).max_decoding_message_size(calamus_proto::MAX_MESSAGE_BYTES)
        };
        self.call_on(address, limit, message, |channel, request| {
            send(client(channel), request)
        })
        .await
    }

    /// Fetches the activity of the node at `address`, or with `all_nodes` that of every member that
    /// answers it.
    #[calamus_proto::compiled_once]
    pub async fn activity(
        &self,
        address: &str,
        all_nodes: bool,
        limit: Duration,
    ) -> Result<ActivityResponse, Status> {
        let send =
            |channel, request| async move { MonitorClient::new(channel).activity(request).await };
        self.call_on(address, limit, ActivityRequest { all_nodes }, send)
            .await
    }

    /// Fetches the status of the node at `address`, and with `all_nodes` that of every member it knows.
    #[calamus_proto::compiled_once]
    pub async fn status(
        &self,
        address: &str,
        all_nodes: bool,
        limit: Duration,
    ) -> Result<StatusResponse, Status> {
        self.call(
            address,
            limit,
            StatusRequest { all_nodes },
            |mut client, request| async move { client.status(request).await },
        )
        .await
    }

    /// Fetches the health of the databases from the member at `address`.
    pub async fn health(&self, address: &str, limit: Duration) -> Result<HealthResponse, Status> {
        let request = HealthRequest::default();
        self.call(address, limit, request, |mut client, request| async move {
            client.health(request).await
        })
        .await
    }

    /// Adds a node to the cluster of the node at `address`.
    pub async fn add(
        &self,
        address: &str,
        request: AddRequest,
        limit: Duration,
    ) -> Result<AddResponse, Status> {
        self.call(address, limit, request, |mut client, request| async move {
            client.add(request).await
        })
        .await
    }

    /// Stops or resumes the admission of transactions on the node at `address`.
    pub async fn freeze(
        &self,
        address: &str,
        request: FreezeRequest,
        limit: Duration,
    ) -> Result<FreezeResponse, Status> {
        self.call(address, limit, request, |mut client, request| async move {
            client.freeze(request).await
        })
        .await
    }

    /// Sets the preferred seeding source of the node at `address`.
    pub async fn seed_from(
        &self,
        address: &str,
        request: SeedFromRequest,
        limit: Duration,
    ) -> Result<SeedFromResponse, Status> {
        self.call(address, limit, request, |mut client, request| async move {
            client.seed_from(request).await
        })
        .await
    }

    /// Tells the node at `address` not to wait for lost nodes.
    pub async fn accept_loss(
        &self,
        address: &str,
        request: AcceptLossRequest,
        limit: Duration,
    ) -> Result<AcceptLossResponse, Status> {
        self.call(address, limit, request, |mut client, request| async move {
            client.accept_loss(request).await
        })
        .await
    }
}

impl fmt::Debug for Peers {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Peers")
    }
}

/// The root cause of an error: "Connection refused" rather than "transport error".
pub fn innermost(error: &dyn Error) -> String {
    let mut last = error;
    while let Some(deeper) = last.source() {
        last = deeper;
    }
    last.to_string()
}

/// Whether an error from [`Peers::connect`] or from a call may be transient.
#[must_use]
pub fn may_pass(error: &Status) -> bool {
    matches!(
        error.code(),
        Code::Unavailable | Code::DeadlineExceeded | Code::Cancelled
    )
}

/// Whether a node has refused the caller's credentials, or its own certificate was refused.
pub fn is_refusal(error: &Status) -> bool {
    matches!(error.code(), Code::Unauthenticated | Code::PermissionDenied)
}

/// The request that adds `node` to its cluster or updates its address.
pub fn add_request(node: &Node, aim: Aim, replace: bool) -> AddRequest {
    let identity = node.engine().identity();
    let raft_id = identity.raft_id.0;
    let cluster_id = identity.cluster_id.to_string();
    AddRequest {
        name: identity.name,
        raft_id,
        address: identity.advertise,
        aim: aim.into(),
        replace,
        cluster_id,
    }
}

/// Wraps `message` in a request that is marked with [`FORWARDED_METADATA`].
pub fn mark_forwarded<T>(message: T) -> Request<T> {
    let mut request = Request::new(message);
    request.metadata_mut().insert(
        FORWARDED_METADATA,
        tonic::metadata::MetadataValue::from_static("1"),
    );
    request
}
