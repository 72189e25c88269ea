//! Sockets on both sides of a proxy, for tests.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::timeout;

use super::FaultProxy;
use crate::LIMIT;

/// How long to watch for an event that must not happen. A short time can miss a bug, but cannot
/// fail a correct proxy.
const SILENCE: Duration = Duration::from_millis(50);

/// The server that a proxy relays to.
pub(super) struct Target {
    listener: TcpListener,
    pub(super) address: SocketAddr,
}

impl Target {
    pub(super) async fn start() -> Target {
        let address = crate::ports::free_address().expect("a free port");
        let listener = TcpListener::bind(address)
            .await
            .expect("there is a free port");
        let address = listener.local_addr().expect("it is bound");
        Target { listener, address }
    }

    pub(super) async fn accept(&self) -> TcpStream {
        soon(self.listener.accept())
            .await
            .expect("a connection is accepted")
            .0
    }

    pub(super) async fn accepts_nothing(&self) {
        let accepted = timeout(SILENCE, self.listener.accept()).await;
        assert!(accepted.is_err(), "a connection came through: {accepted:?}");
    }
}

/// Starts a target and a proxy in front of it.
pub(super) async fn proxy_and_target() -> (FaultProxy, Target) {
    let target = Target::start().await;
    (
        FaultProxy::start(target.address)
            .await
            .expect("there is a free port"),
        target,
    )
}

/// Awaits an expected event, with a timeout.
#[track_caller]
pub(super) fn soon<T>(what: impl Future<Output = T>) -> impl Future<Output = T> {
    let caller = std::panic::Location::caller();
    async move {
        timeout(LIMIT, what)
            .await
            .unwrap_or_else(|_| panic!("{caller}: timed out after {LIMIT:?}"))
    }
}

/// Connects through a proxy and returns both ends, after they have exchanged bytes.
pub(super) async fn connected(address: SocketAddr, target: &Target) -> (TcpStream, TcpStream) {
    let mut client = soon(TcpStream::connect(address))
        .await
        .expect("the proxy accepts");
    let mut server = target.accept().await;
    passes(&mut client, &mut server).await;
    passes(&mut server, &mut client).await;
    (client, server)
}

pub(super) async fn send(to: &mut TcpStream, bytes: &[u8]) {
    soon(to.write_all(bytes)).await.expect("the write succeeds");
}

pub(super) async fn receives(from: &mut TcpStream, bytes: &[u8]) {
    let mut received = vec![0; bytes.len()];
    soon(from.read_exact(&mut received))
        .await
        .expect("the bytes arrive");
    assert!(received == bytes, "different bytes arrived");
}

/// Asserts that bytes sent by one end reach the other.
pub(super) async fn passes(from: &mut TcpStream, to: &mut TcpStream) {
    send(from, b"through?").await;
    receives(to, b"through?").await;
}

pub(super) async fn receives_nothing(from: &mut TcpStream) {
    let mut byte = [0];
    let read = timeout(SILENCE, from.read(&mut byte)).await;
    assert!(read.is_err(), "something came through: {read:?}");
}

/// Asserts that the connection was reset, not closed normally.
pub(super) async fn is_reset(socket: &mut TcpStream) {
    let read = soon(socket.read(&mut [0; 64])).await;
    assert_eq!(
        read.expect_err("a reset is an error").kind(),
        io::ErrorKind::ConnectionReset
    );
}

/// Asserts that the connection was closed normally, not reset.
pub(super) async fn is_ended(socket: &mut TcpStream) {
    assert_eq!(
        soon(socket.read(&mut [0; 64]))
            .await
            .expect("a normal close is not an error"),
        0
    );
}
