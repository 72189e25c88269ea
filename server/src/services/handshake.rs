//! From an accepted socket to a connection that HTTP can serve: the limit of its address, TLS, and the time for both.
//!
//! The first byte tells TLS from plain HTTP. A node that requires TLS serves plain connections too, but only to
//! answer health checks and to say why it refuses everything else.

use std::collections::HashMap;
use std::io::{self, IoSlice};
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll};
use std::time::{Duration, Instant, SystemTime};

use calamus_tls::rustls::pki_types::CertificateDer;
use calamus_tls::{Certificate, Material, Transport};
use futures::{Stream, StreamExt};
use parking_lot::Mutex;
use tokio::io::{AsyncBufReadExt, AsyncRead, AsyncReadExt, AsyncWrite, ReadBuf};
use tokio::task::JoinSet;
use tokio_rustls::TlsAcceptor;
use tonic::transport::server::Connected;

use super::connections::{Connection, Connections, Socket};
use super::limits::{Limits, Place, Usage};
use crate::access::caller::{Proof, Who, client_address};
use crate::access::{Access, Event};

/// The first byte of a TLS connection.
const TLS_HANDSHAKE: u8 = 0x16;
/// The first bytes of an HTTP/2 connection.
const GREETING: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
/// How long a refused connection stays, so that its first calls are told why.
const GRACE: Duration = Duration::from_secs(2);
const WARN_INTERVAL: Duration = Duration::from_secs(86_400);

/// Where a connection comes from, and what it has proved.
pub struct Origin {
    pub address: SocketAddr,
    pub proof: Proof,
    pub usage: Arc<Usage>,
    /// It came beyond the limit of its address.
    pub is_surplus: bool,
}

pub struct Handshakes {
    access: Arc<Access>,
    limits: Arc<Limits>,
    /// When each user's expiring certificate was last reported.
    warned: Mutex<HashMap<String, Instant>>,
}

impl Handshakes {
    pub fn new(access: Arc<Access>, limits: Arc<Limits>) -> Arc<Handshakes> {
        Arc::new(Handshakes { access, limits, warned: Mutex::default() })
    }

    /// Runs the handshakes of all sockets concurrently, and yields the connections that complete theirs in time.
    pub fn run(
        self: Arc<Self>,
        sockets: impl Stream<Item = io::Result<Socket>>,
    ) -> impl Stream<Item = io::Result<Greeted>> {
        let limit = Duration::from_millis(self.limits.config.handshake_ms.into());
        futures::stream::unfold(
            (self, Box::pin(sockets), JoinSet::new()),
            move |(this, mut sockets, mut running)| async move {
                loop {
                    tokio::select! {
                        biased;
                        Some(done) = running.join_next() => {
                            if let Ok(Ok(Ok(greeted))) = done {
                                return Some((Ok(greeted), (this, sockets, running)));
                            }
                        }
                        socket = sockets.next() => {
                            if let Ok(socket) = socket? {
                                running.spawn(tokio::time::timeout(limit, this.clone().greet(socket)));
                            }
                        }
                    }
                }
            },
        )
    }

    async fn greet(self: Arc<Self>, socket: Socket) -> io::Result<Greeted> {
        let (address, connection) = (socket.tcp().peer_addr()?, socket.connect_info());
        let place = self.limits.connect(client_address(address)).ok_or(io::ErrorKind::ConnectionRefused)?;
        if place.is_surplus {
            cut_soon(&connection, |connection| !connection.is_peer.load(Ordering::Relaxed));
        }
        let (mut transport, chain) = self.secure(socket).await?;
        let mut greeting = Vec::with_capacity(GREETING.len());
        // Anything else is HTTP/1.1, or gets the error of that server.
        while greeting.len() < GREETING.len() && GREETING.starts_with(&greeting) {
            if transport.read_buf(&mut greeting).await? == 0 {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
        }
        let proof = chain.map_or(Proof::Plain, |chain| self.check(chain, address));
        let _ =
            connection.origin.set(Origin { address, proof, usage: place.usage.clone(), is_surplus: place.is_surplus });
        if let Some(tls) = self.access.tls() {
            // The files may have changed on another thread since the check.
            cut_if_distrusted(&connection, &tls.current());
        }
        Ok(Greeted { transport, greeting, connection, _place: place })
    }

    /// Returns the connection and, if it has TLS, the certificates that the client has presented.
    async fn secure(&self, socket: Socket) -> io::Result<(Box<dyn Transport>, Option<Vec<CertificateDer<'static>>>)> {
        let Some(tls) = self.access.tls() else { return Ok((Box::new(socket), None)) };
        let mut socket = calamus_tls::buffered(socket);
        if socket.fill_buf().await?.first() != Some(&TLS_HANDSHAKE) {
            return Ok((Box::new(socket), None));
        }
        let config = tls.current().server_config().expect("a node has a certificate");
        let stream = TlsAcceptor::from(config).accept(socket).await?;
        let chain = stream.get_ref().1.peer_certificates().unwrap_or_default().to_vec();
        Ok((Box::new(stream), Some(chain)))
    }

    fn check(&self, chain: Vec<CertificateDer<'static>>, from: SocketAddr) -> Proof {
        let (at, Some(tls), false) = (SystemTime::now(), self.access.tls(), chain.is_empty()) else {
            return Proof::NoCertificate;
        };
        let certificate = match tls.current().check_client(&chain, at) {
            Ok(certificate) => certificate,
            Err(why) => return Proof::BadCertificate(why),
        };
        let who = Who::from(&certificate.holder);
        if let Who::Certificate(name) = &who {
            let event =
                Event { who: name, by: "certificate", from, call: "connect", what: "", outcome: "ok", reason: "" };
            self.access.audit().record(event);
            self.warn_of_expiry(name, &certificate);
        }
        Proof::Certificate { who, chain, at }
    }

    fn warn_of_expiry(&self, name: &str, certificate: &Certificate) {
        let mut warned = self.warned.lock();
        if certificate.expires_soon() && warned.get(name).is_none_or(|at| at.elapsed() >= WARN_INTERVAL) {
            warned.retain(|_, at| at.elapsed() < WARN_INTERVAL);
            warned.insert(name.to_owned(), Instant::now());
            tracing::warn!(
                "the certificate of {} {}; see `calamus pki renew`",
                certificate.holder,
                certificate.expiry()
            );
        }
    }
}

/// Ends the connections whose authority is no longer trusted. Renewal and expiry end none.
pub fn cut_distrusted(connections: &Connections, material: Arc<Material>) {
    connections.all().iter().for_each(|connection| cut_if_distrusted(connection, &material));
}

fn cut_if_distrusted(connection: &Connection, material: &Material) {
    if let Some(Origin { address, proof: Proof::Certificate { chain, at, .. }, .. }) = connection.origin.get()
        && let Err(why) = material.check_client(chain, *at)
    {
        tracing::info!(%address, why, "ending a connection");
        connection.cut();
    }
}

/// Ends a connection after [`GRACE`], if `still` holds then.
pub fn cut_soon(connection: &Arc<Connection>, still: fn(&Connection) -> bool) {
    let connection = Arc::downgrade(connection);
    tokio::spawn(async move {
        tokio::time::sleep(GRACE).await;
        connection.upgrade().filter(|connection| still(connection)).inspect(|connection| connection.cut());
    });
}

/// A connection after its handshake.
pub struct Greeted {
    transport: Box<dyn Transport>,
    /// Bytes that were read, and that the server has yet to read.
    greeting: Vec<u8>,
    connection: Arc<Connection>,
    _place: Place,
}

impl Connected for Greeted {
    type ConnectInfo = Arc<Connection>;

    fn connect_info(&self) -> Arc<Connection> {
        self.connection.clone()
    }
}

impl AsyncRead for Greeted {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        if self.greeting.is_empty() {
            std::task::ready!(Pin::new(&mut self.transport).poll_read(cx, buffer))?;
        } else {
            let count = self.greeting.len().min(buffer.remaining());
            buffer.put_slice(self.greeting.drain(..count).as_slice());
        }
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for Greeted {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.transport).poll_write(cx, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        parts: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.transport).poll_write_vectored(cx, parts)
    }

    fn is_write_vectored(&self) -> bool {
        self.transport.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.transport).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.transport).poll_shutdown(cx)
    }
}
