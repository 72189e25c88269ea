//! From an accepted socket to a connection that HTTP can serve: the limit of its address, TLS, and
//! the time for both.
//!
//! The first byte tells TLS from plain HTTP. A node that requires TLS serves plain connections too,
//! but only to say why it refuses them and, with `--certs`, to answer health checks.

use std::collections::HashMap;
use std::io::{self, IoSlice};
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use calamus_replication::error::{TxnError, reason};
use calamus_tls::rustls::ServerConfig;
use calamus_tls::{Certificate, RENEW, Transport, choice};
use futures::{Stream, StreamExt};
use parking_lot::Mutex;
use tokio::io::{AsyncBufReadExt, AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, ReadBuf};
use tokio::task::JoinSet;
use tokio::time::timeout_at;
use tokio_rustls::TlsAcceptor;
use tokio_rustls::server::TlsStream;
use tonic::transport::server::Connected;

use super::connections::{Connection, Connections, Socket, cut_soon};
use super::entrance::{self, Entrance, Origin, Port};
use super::failed_handshakes::{self, Ends};
use super::limits::{ConnectionSlot, Limits};
use super::routes;
use crate::access::caller::client_address;
use crate::access::ports::PortRules;
use crate::access::proof::{Chain, Proof};
use crate::access::who::Who;
use crate::access::{Access, Event};
use crate::catalog::Catalog;
use crate::database::{Database, Host};

/// The first byte of a TLS connection.
const TLS_HANDSHAKE: u8 = 0x16;
/// The first bytes of an HTTP/2 connection.
const GREETING: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
const WARN_INTERVAL: Duration = Duration::from_secs(86_400);

/// What a caller has shown in the TLS handshake; nothing without TLS.
#[derive(Default)]
struct Shown {
    chain: Option<Chain>,
    server_name: Option<String>,
}

pub struct Handshakes {
    access: Arc<Access>,
    host: Arc<Host>,
    port: Port,
    rules: Arc<PortRules>,
    limits: Arc<Limits>,
    /// When each user's expiring certificate was last reported.
    warned: Mutex<HashMap<String, Instant>>,
}

impl Handshakes {
    pub fn new(
        default: &Database,
        port: Port,
        rules: Arc<PortRules>,
        limits: Arc<Limits>,
    ) -> Arc<Handshakes> {
        Arc::new(Handshakes {
            access: default.access.clone(),
            host: default.host.clone(),
            port,
            rules,
            limits,
            warned: Mutex::default(),
        })
    }

    /// Runs the handshakes of all sockets concurrently, and yields the connections that complete
    /// theirs in time.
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
                            if let Ok(Ok(greeted)) = done {
                                return Some((Ok(greeted), (this, sockets, running)));
                            }
                        }
                        socket = sockets.next() => {
                            if let Ok(socket) = socket? {
                                let deadline = tokio::time::Instant::now() + limit;
                                running.spawn(this.clone().greet(socket, deadline));
                            }
                        }
                    }
                }
            },
        )
    }

    async fn greet(
        self: Arc<Self>,
        socket: Socket,
        deadline: tokio::time::Instant,
    ) -> io::Result<Greeted> {
        let (address, port) = socket.stream().ends()?;
        let connection = socket.connect_info();
        let ends = Ends {
            from: address,
            at: port,
            kind: self.rules.kind(),
        };
        let report = |why: &str| failed_handshakes::report(ends, why);
        let mut slot = self
            .limits
            .connect(client_address(address))
            .ok_or(io::ErrorKind::ConnectionRefused)?;
        self.limits.note_arrival(&connection, &slot);
        if slot.is_surplus {
            cut_soon(&connection, |connection| {
                !connection.is_peer.load(Ordering::Relaxed)
            });
        }

        let (mut transport, shown) = self.secure(socket, ends, deadline).await?;
        let mut chain = shown.chain.clone().unwrap_or_default();
        let proof =
            match timeout_at(deadline, Proof::at(&self.rules, shown.chain, address.ip())).await {
                Ok(proof) => proof,
                Err(elapsed) => {
                    report("the host names of the caller's certificate do not resolve in time");
                    return Err(elapsed.into());
                }
            };
        let entrance = Entrance {
            port: self.port,
            port_number: port.port(),
            server_name: shown.server_name,
            database: None,
            is_forwarded: false,
            forwarded_lookup: None,
            has_asked_for_routing: false.into(),
            ways: Default::default(),
        };
        let mut origin = Origin {
            address,
            proof,
            usage: slot.usage.clone(),
            is_surplus: slot.is_surplus,
            entrance,
        };
        let greeting = async {
            let greeting = timeout_at(deadline, read_greeting(&mut transport)).await??;
            if greeting.first() != Some(&choice::MARK) {
                return Ok::<_, io::Error>(greeting);
            }
            let choosing = self.take_choice(&mut transport, greeting, &mut origin, &mut slot);
            let forwarded_chain = timeout_at(deadline, choosing)
                .await?
                .inspect_err(|error| report(&error.to_string()))?;
            if let Some(forwarded_chain) = forwarded_chain {
                chain = forwarded_chain;
            }
            timeout_at(deadline, read_greeting(&mut transport)).await?
        };
        let greeting = greeting.await;

        let has_certificate = !chain.is_empty();
        self.judge_by_database(&mut origin, chain);
        match origin.proof.refusal() {
            Some(why) if has_certificate => {
                report(&format!("client certificate authentication failed: {why}"))
            }
            Some(why) => report(why),
            None => {}
        }
        let greeting = greeting?;
        if !origin.proof.has_tls() && greeting.first() == Some(&TLS_HANDSHAKE) {
            report("the caller speaks TLS, and this port has no certificate");
        }
        if matches!(origin.proof, Proof::Barred(_)) {
            cut_soon(&connection, |_| true);
        }
        if !origin.entrance.is_forwarded {
            self.record(&origin.proof, address);
        }
        if matches!(
            origin.proof,
            Proof::Certificate {
                who: Who::Node(_),
                ..
            }
        ) {
            connection.leave_arrivals();
        }
        let _ = connection.origin.set(origin);
        // The files may have changed on another thread since the check.
        cut_if_distrusted(&connection);
        Ok(Greeted {
            transport,
            greeting,
            connection,
            _slot: slot,
        })
    }

    /// The catalog, if this port leads to named databases.
    fn catalog(&self) -> Option<Arc<Catalog>> {
        if self.port == Port::Foreign {
            return None;
        }
        Some(self.host.named()?.store().applied())
    }

    /// Lets the authorities of the chosen database judge a certificate that is no node's.
    fn judge_by_database(&self, origin: &mut Origin, chain: Chain) {
        let Some(first) = chain.first() else { return };
        let Some(catalog) = self.catalog() else {
            return;
        };
        let claimed = Certificate::parse(first);
        let claimed_name = claimed.as_ref().map(|claimed| claimed.holder.name());
        let Some(entry) = routes::chosen_by(&catalog, &origin.entrance, claimed_name) else {
            return;
        };
        if entry.client_authorities.is_empty() || origin.proof.is_of_cluster() {
            return;
        }
        match Proof::in_database(&entry.client_authorities, chain) {
            Ok(proof) => origin.proof = proof,
            // The node's own files have trusted it, so it may be an operator's.
            Err(_) if origin.proof.checked().is_some() => {}
            Err(why) => {
                let text = format!("{why}; use a certificate of this database's authority");
                origin.proof = Proof::Barred(TxnError::invalid(reason::BAD_CERTIFICATE, text));
            }
        }
    }

    /// Takes the line that chooses a database. A client that a node forwards becomes the origin, and
    /// its certificates are returned.
    async fn take_choice(
        &self,
        transport: &mut Box<dyn Transport>,
        begun: Vec<u8>,
        origin: &mut Origin,
        slot: &mut ConnectionSlot,
    ) -> io::Result<Option<Chain>> {
        if self.port != Port::Own {
            return Err(io::Error::other(
                "the caller names a database, which only the node's own port allows",
            ));
        }
        let ports = self.access.ports();
        let may_send_identity = entrance::may_send_identity(&origin.proof, ports);
        let (database, identity) = entrance::read_line(transport, begun, may_send_identity).await?;
        origin.entrance.database = Some(database);
        let mut chain = None;
        if let Some(identity) = identity {
            chain = Some(identity.chain()?.unwrap_or_default());
            *slot = self
                .limits
                .connect(client_address(identity.from))
                .ok_or(io::ErrorKind::ConnectionRefused)?;
            origin.usage = slot.usage.clone();
            origin.is_surplus = slot.is_surplus;
            origin.address = identity.from;
            origin.proof = identity.proof(ports).await?;
            origin.entrance.port = identity.port();
            origin.entrance.is_forwarded = true;
            origin.entrance.forwarded_lookup = identity.lookup;
        }
        transport.write_all(&choice::ACCEPTED).await?;
        transport.flush().await?;
        Ok(chain)
    }

    /// Runs the TLS handshake, if the caller begins one.
    async fn secure(
        &self,
        socket: Socket,
        ends: Ends,
        deadline: tokio::time::Instant,
    ) -> io::Result<(Box<dyn Transport>, Shown)> {
        let Some(tls) = self.rules.tls() else {
            return Ok((Box::new(socket), Shown::default()));
        };
        let mut socket = calamus_tls::buffered(socket);
        match timeout_at(deadline, socket.fill_buf()).await??.first() {
            // A probe that only connects has begun no handshake.
            None => return Err(io::ErrorKind::UnexpectedEof.into()),
            Some(&TLS_HANDSHAKE) => {}
            Some(_) => return Ok((Box::new(socket), Shown::default())),
        }
        let material = tls.current();
        let has_further_authorities = self.catalog().is_some_and(|catalog| {
            let mut entries = catalog.entries();
            entries.any(|entry| !entry.client_authorities.is_empty())
        });
        let config = if has_further_authorities {
            material.server_config_for_any_authority()
        } else {
            material.server_config()
        };
        let config = config.expect("a port with TLS has a certificate");
        let stream = accept_tls(config, socket, ends, deadline).await?;
        let (_, session) = stream.get_ref();
        let chain = session.peer_certificates().unwrap_or_default().to_vec();
        let shown = Shown {
            chain: Some(chain),
            server_name: session.server_name().map(str::to_ascii_lowercase),
        };
        Ok((Box::new(stream), shown))
    }

    /// Records that a user has connected with a certificate.
    fn record(&self, proof: &Proof, from: SocketAddr) {
        let Some((who, checked)) = proof.user().zip(proof.checked()) else {
            return;
        };
        let event = Event {
            who,
            by: "certificate",
            from,
            call: "connect",
            what: "",
            outcome: "ok",
            reason: "",
        };
        self.access.audit().record(event);
        self.warn_of_expiry(who, &checked.certificate);
    }

    fn warn_of_expiry(&self, name: &str, certificate: &Certificate) {
        let mut warned = self.warned.lock();
        if !certificate.needs_renewal() {
            return;
        }
        let is_reported = warned
            .get(name)
            .is_some_and(|at| at.elapsed() < WARN_INTERVAL);
        if is_reported {
            return;
        }

        warned.retain(|_, at| at.elapsed() < WARN_INTERVAL);
        warned.insert(name.to_owned(), Instant::now());
        tracing::warn!(
            "the certificate of {} {}; {RENEW}",
            certificate.holder,
            certificate.expiry()
        );
    }
}

/// Runs the server's side of a TLS handshake, and logs why if it fails.
pub(super) async fn accept_tls<S: Transport>(
    config: Arc<ServerConfig>,
    socket: S,
    ends: Ends,
    deadline: tokio::time::Instant,
) -> io::Result<TlsStream<S>> {
    let accepted = timeout_at(deadline, TlsAcceptor::from(config).accept(socket)).await;
    match accepted {
        Ok(Ok(stream)) => Ok(stream),
        Ok(Err(error)) => {
            failed_handshakes::report(ends, &failed_handshakes::explain(&error));
            Err(error)
        }
        Err(elapsed) => {
            failed_handshakes::report(ends, "the caller has not finished in time");
            Err(elapsed.into())
        }
    }
}

/// Reads the greeting of HTTP/2, or enough to see that the client sends something else.
async fn read_greeting(transport: &mut Box<dyn Transport>) -> io::Result<Vec<u8>> {
    let mut greeting = Vec::with_capacity(GREETING.len());
    // Anything else is HTTP/1.1, or gets the error of that server.
    while greeting.len() < GREETING.len() && GREETING.starts_with(&greeting) {
        if transport.read_buf(&mut greeting).await? == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
    }
    Ok(greeting)
}

/// Ends the connections whose certificate is revoked, or whose authority is no longer trusted.
/// Renewal and expiry end none.
pub fn cut_distrusted(connections: &Connections) {
    for connection in &connections.all() {
        cut_if_distrusted(connection);
    }
}

fn cut_if_distrusted(connection: &Connection) {
    if let Some(Origin { address, proof, .. }) = connection.origin.get()
        && let Some(checked) = proof.checked()
        && let Err(why) = checked.check_again()
    {
        tracing::info!(%address, why, "ending a connection");
        connection.cut();
    }
}

/// A connection after its handshake.
pub struct Greeted {
    transport: Box<dyn Transport>,
    /// Bytes that were read, and that the server has yet to read.
    greeting: Vec<u8>,
    connection: Arc<Connection>,
    _slot: ConnectionSlot,
}

impl Connected for Greeted {
    type ConnectInfo = Arc<Connection>;

    fn connect_info(&self) -> Arc<Connection> {
        self.connection.clone()
    }
}

impl AsyncRead for Greeted {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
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
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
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
