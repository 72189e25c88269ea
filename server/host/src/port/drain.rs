//! Serves the connections of a port, and lets clients leave before the node stops.
//!
//! A client must move to another node while this one still works, or the calls that it makes on its
//! way fail. Peers share the port, and the node needs them until it stops. So each connection has a
//! server of its own, which can be ended alone.
//!
//! | phase | listener | a client's connection | a peer's connection |
//! | --- | --- | --- | --- |
//! | serving | open | | |
//! | draining | closed | gets GOAWAY; its calls finish, and `resume.rs` ends those that would last | continues |
//! | stopped | closed | | gets GOAWAY |

use std::io::{self, IoSlice};
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll, ready};
use std::time::{Duration, Instant};

use calamus_replication::error::{TxnError, reason};
use futures::{Stream, StreamExt};
use hyper::{Request, Response};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::{oneshot, watch};
use tokio::task::JoinSet;
use tonic::body::Body;
use tonic::transport::Server;
use tonic::transport::server::Connected;
use tower::Service;

use super::authority::Mender;
use super::bodies::ResponseBody;
use super::connections::{Connection, Connections};
use super::handshake::Greeted;

/// How long the calls of clients may take to finish. An idle `Kv.TxnStream` of the Rust client ends
/// within 2 s.
const DRAIN_LIMIT: Duration = Duration::from_secs(3);
/// How long an idle connection may still bring a call that was sent before the client saw the
/// GOAWAY.
const LATE_CALLS: Duration = Duration::from_millis(200);
const POLL_INTERVAL: Duration = Duration::from_millis(5);

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Phase {
    Serving,
    Draining,
    Stopped,
}

/// How far a node's shutdown has come. Clones share it.
#[derive(Clone)]
pub struct Drain(watch::Sender<Phase>);

impl Default for Drain {
    fn default() -> Drain {
        Drain(watch::Sender::new(Phase::Serving))
    }
}

impl Drain {
    /// Sends the clients away, and waits a limited time for their calls.
    pub async fn finish_calls(&self, connections: &Connections) {
        self.0.send_replace(Phase::Draining);
        let began = Instant::now();
        loop {
            let mut clients = connections.all();
            clients.retain(|connection| !connection.is_peer.load(Ordering::Relaxed));
            let busy = clients
                .iter()
                .filter(|connection| connection.has_calls())
                .count();
            let are_all_done = busy == 0 && began.elapsed() >= LATE_CALLS;
            if clients.is_empty() || are_all_done {
                return;
            }
            if began.elapsed() >= DRAIN_LIMIT {
                tracing::info!(
                    connections = busy,
                    "some calls have not finished; the node stops without them"
                );
                return;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Ends the remaining connections as soon as their calls have ended.
    pub fn stop(&self) {
        self.0.send_replace(Phase::Stopped);
    }

    pub fn has_begun(&self) -> bool {
        *self.0.borrow() >= Phase::Draining
    }

    /// Resolves when the clients must leave.
    pub async fn begun(&self) {
        self.reached(Phase::Draining).await;
    }

    async fn reached(&self, phase: Phase) {
        let mut phases = self.0.subscribe();
        phases
            .wait_for(|now| *now >= phase)
            .await
            .expect("`self` is the sender");
    }

    /// Resolves when `connection` must get GOAWAY.
    async fn ends(&self, connection: &Connection) {
        self.begun().await;
        if connection.is_peer.load(Ordering::Relaxed) {
            self.reached(Phase::Stopped).await;
        }
    }

    /// Accepts connections until the drain begins, and returns when all of them have closed.
    pub async fn serve<S>(
        self,
        server: Server,
        service: S,
        incoming: impl Stream<Item = io::Result<Greeted>>,
    ) where
        S: Service<Request<Body>, Response = Response<ResponseBody>, Error = !>
            + Clone
            + Send
            + 'static,
        S::Future: Send,
    {
        let mut open = JoinSet::new();
        let mut incoming = Box::pin(incoming);
        let mut begun = pin!(self.begun());
        loop {
            tokio::select! {
                () = &mut begun => break,
                Some(_) = open.join_next() => {}
                greeted = incoming.next() => match greeted {
                    Some(Ok(greeted)) => {
                        let drain = self.clone();
                        open.spawn(drain.serve_one(server.clone(), service.clone(), greeted));
                    }
                    Some(Err(_)) => {}
                    None => break,
                },
            }
        }
        drop(incoming);
        while open.join_next().await.is_some() {}
    }

    async fn serve_one<S>(self, server: Server, service: S, greeted: Greeted)
    where
        S: Service<Request<Body>, Response = Response<ResponseBody>, Error = !>
            + Clone
            + Send
            + 'static,
        S::Future: Send,
    {
        let connection = greeted.connect_info();
        let (is_open, closed) = oneshot::channel();
        let served = Served {
            greeted,
            mender: Mender::default(),
            _is_open: is_open,
        };
        // The end of this stream would end the connection.
        let only = futures::stream::iter([Ok::<_, !>(served)]).chain(futures::stream::pending());
        let end = async {
            tokio::select! {
                _ = closed => {}
                () = self.ends(&connection) => {}
            }
        };
        let served = server
            .serve_with_incoming_shutdown(service, only, end)
            .await;
        if let Err(error) = served {
            tracing::debug!(%error, "cannot serve a connection");
        }
    }
}

/// The refusal of a call, or the end of a stream, during the drain.
pub fn shutting_down() -> TxnError {
    TxnError::not_committed(
        reason::STOPPING,
        "this node is shutting down; nothing was changed; use another node",
    )
}

/// A connection as the HTTP server sees it.
struct Served {
    greeted: Greeted,
    mender: Mender,
    /// Dropped with the connection.
    _is_open: oneshot::Sender<!>,
}

impl Connected for Served {
    type ConnectInfo = Arc<Connection>;

    fn connect_info(&self) -> Arc<Connection> {
        self.greeted.connect_info()
    }
}

impl AsyncRead for Served {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let before = buffer.filled().len();
        while !self.mender.take_ready(buffer) {
            ready!(Pin::new(&mut self.greeted).poll_read(cx, buffer))?;
            let received = &buffer.filled()[before..];
            if received.is_empty() {
                break;
            }
            let in_place = self.mender.mend(received)?;
            buffer.set_filled(before + in_place);
            if in_place > 0 {
                break;
            }
        }
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for Served {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.greeted).poll_write(cx, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        parts: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.greeted).poll_write_vectored(cx, parts)
    }

    fn is_write_vectored(&self) -> bool {
        self.greeted.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.greeted).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.greeted).poll_shutdown(cx)
    }
}
