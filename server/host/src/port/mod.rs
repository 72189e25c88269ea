//! The way of a request, from the socket to its service.
//!
//! ```text
//! connections   accepts a connection, within the limit of open files
//! handshake     TLS, and the greeting of HTTP/2; `authority` and `hpack` mend its headers
//! entrance      where the connection comes from, and its database; `copies/switch.rs` decides
//! routes        the database that a name or a route leads to
//! drain         serves the connection, until a shutdown ends it
//! front         tells gRPC from pages: `pages`, `probes`, `gateway`, `post`
//! resume        ends a call so that its client resumes it
//! admission     checks the call, its caller and its `limits`; `bodies` count its `usage`
//! seats         divides the node's connections and streams between databases
//! gzip          decompresses its messages, before they are counted
//! router        hands it to its service, or on a replica to a member: `pass_on`
//! ```
//!
//! `listeners` and `metrics_listener` bind the addresses besides the node's own, and `health`
//! reports whether the node reaches a quorum. `page_response` gives each page its headers.

pub mod admission;
mod authority;
mod bodies;
pub mod connections;
pub mod drain;
pub mod entrance;
mod failed_handshakes;
mod front;
mod gateway;
mod gzip;
pub mod handshake;
pub mod health;
mod hpack;
mod incoming;
pub mod limits;
pub mod listeners;
pub mod metrics_listener;
mod page_response;
mod pages;
pub mod pass_on;
pub mod post;
pub(crate) mod probes;
mod resume;
pub mod router;
pub(crate) mod routes;
mod seats;
pub mod usage;

use std::sync::Arc;
use std::time::Duration;

use hyper::{Request, Response};
use tokio::task::JoinHandle;
use tonic::body::Body;
use tonic::transport::Server;
use tower::{Service, ServiceExt};

use self::admission::Admission;
pub use self::bodies::ResponseBody;
use self::connections::Connections;
use self::drain::Drain;
use self::entrance::Port;
use self::front::Front;
pub(crate) use self::front::{is_called_by_own_name, text_page};
use self::gateway::Gateway;
use self::handshake::Handshakes;
use self::limits::Limits;
use self::resume::Resumable;
use self::router::Router;
use crate::access::ports::PortRules;
use crate::database::{Database, Grpc};
use crate::failure::Failure;
use crate::sockets::Listener;

/// The idle time before a keep-alive ping, and the timeout for its response. It tolerates a briefly
/// suspended process.
const KEEPALIVE: Duration = Duration::from_secs(30);

/// The HTTP/2 flow control window per stream; a connection gets four times as much. Values reach
/// 8 MiB, and hundreds of clients must not exhaust the memory.
const STREAM_WINDOW_BYTES: u32 = 2 << 20;

/// The maximum size of an incoming HTTP/2 frame. The default of 16 KiB splits large values and
/// batches into many frames, each with its own overhead.
const FRAME_BYTES: u32 = 256 << 10;

/// The way from one kind of port to the services of one database.
pub type Stack = Front<Resumable<Admission<Router>>>;

pub(crate) fn stack(
    database: &Arc<Database>,
    router: &Router,
    limits: &Arc<Limits>,
    drain: &Drain,
    port: Port,
) -> Stack {
    let grpc = Admission::new(database, limits.clone(), port, router.clone());
    let grpc = Resumable::new(grpc, drain.clone(), database.clone());
    let for_pages = grpc
        .clone()
        .map_response(|response: Response<_>| response.map(Body::new));
    let gateway = Gateway::new(database, Grpc::new(for_pages), limits.clone());
    Front {
        database: database.clone(),
        grpc,
        gateway,
    }
}

/// What all ports of a node share.
pub struct Servers {
    pub database: Arc<Database>,
    pub router: Router,
    pub connections: Arc<Connections>,
    pub limits: Arc<Limits>,
    pub drain: Drain,
}

impl Servers {
    /// Serves a port until the drain ends it. `switch` puts the other databases beside this one.
    pub fn start<S>(
        &self,
        socket: Listener,
        port: Port,
        rules: Arc<PortRules>,
        switch: impl FnOnce(Stack) -> S,
    ) -> Result<JoinHandle<()>, Failure>
    where
        S: Service<Request<Body>, Response = Response<ResponseBody>, Error = !, Future: Send>
            + Clone
            + Send
            + 'static,
    {
        let Servers {
            database,
            limits,
            drain,
            ..
        } = self;
        let unusable = |error| Failure::resource_limit("cannot use the socket", error);
        let socket = socket.into_acceptor().map_err(unusable)?;
        let accepted = self.connections.clone().accept(socket);
        let incoming = Handshakes::new(database, port, rules, limits.clone()).run(accepted);

        let front = switch(stack(database, &self.router, limits, drain, port));
        let most_calls = if port == Port::Own {
            None
        } else {
            database.config.ports.calls_per_connection
        };
        let server = Server::builder()
            .accept_http1(true)
            .max_concurrent_streams(most_calls)
            .initial_stream_window_size(STREAM_WINDOW_BYTES)
            .initial_connection_window_size(4 * STREAM_WINDOW_BYTES)
            .max_frame_size(FRAME_BYTES)
            // Detects clients that vanish without closing their connection, and frees their resources.
            .http2_keepalive_interval(Some(KEEPALIVE))
            .http2_keepalive_timeout(Some(KEEPALIVE))
            // Cancelled calls never end a connection. They cannot pile up: the server takes all new
            // calls after each turn of reading, and tokio bounds that turn.
            .http2_max_pending_accept_reset_streams(Some(usize::MAX))
            .http2_max_local_error_reset_streams(Some(usize::MAX));

        let serving = drain.clone().serve(server, front, incoming);
        let preparation = database.preparation.clone();
        Ok(tokio::spawn(async move {
            if port != Port::Own {
                preparation.ended().await;
            }
            serving.await;
        }))
    }
}
