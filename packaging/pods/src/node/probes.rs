//! The probes of the kubelet, which a node answers on its port for metrics.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use anyhow::Result;
use futures::future::join_all;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::{TcpStream, lookup_host};
use tokio::task::JoinHandle;
use tokio::time::timeout;

use super::listener;

const PROBE_PORT: u16 = 9701;
const NODE_PORT: u16 = 7001;
const PROBE_LIMIT: Duration = Duration::from_secs(2);
const HEAD_BYTES: u64 = 4096;

/// Answers in place of the node: the pod is alive, and not ready. Otherwise the kubelet would end a
/// long restore.
pub struct StandIn(JoinHandle<()>);

impl StandIn {
    pub async fn start() -> Result<StandIn> {
        let listener = listener::bind(PROBE_PORT).await?;
        Ok(StandIn(tokio::spawn(async move {
            loop {
                let socket = listener::accept(&listener).await;
                tokio::spawn(timeout(PROBE_LIMIT, answer(socket)));
            }
        })))
    }

    /// The port is free on return.
    pub async fn stop(self) {
        self.0.abort();
        let _ = self.0.await;
    }
}

async fn answer(mut socket: TcpStream) -> io::Result<()> {
    let status = if first_line(&mut socket).await?.starts_with("GET /livez") {
        "200 OK"
    } else {
        "503 Service Unavailable"
    };
    let response = format!("HTTP/1.1 {status}\r\nContent-Length: 0\r\nConnection: close\r\n\r\n");
    socket.write_all(response.as_bytes()).await
}

/// Reads the head of a request or a response, and returns its first line.
async fn first_line(socket: &mut TcpStream) -> io::Result<String> {
    let mut lines = BufReader::new(socket.take(HEAD_BYTES)).lines();
    let first = lines.next_line().await?.unwrap_or_default();
    while lines
        .next_line()
        .await?
        .is_some_and(|line| !line.is_empty())
    {}
    Ok(first)
}

/// The addresses of the nodes that are ready, among the pods with this DNS name.
pub async fn ready_peers(name: &str) -> Vec<String> {
    // The name does not exist until a pod has an address.
    let Ok(pods) = lookup_host((name, PROBE_PORT)).await else {
        return Vec::new();
    };
    let probe = async |pod: SocketAddr| {
        let is_ready = timeout(PROBE_LIMIT, is_ready(pod)).await.ok()?.ok()?;
        is_ready.then(|| SocketAddr::new(pod.ip(), NODE_PORT).to_string())
    };
    let found = join_all(pods.map(probe)).await;
    found.into_iter().flatten().collect()
}

async fn is_ready(pod: SocketAddr) -> io::Result<bool> {
    let mut socket = TcpStream::connect(pod).await?;
    let request = b"GET /readyz HTTP/1.1\r\nHost: calamus\r\nConnection: close\r\n\r\n";
    socket.write_all(request).await?;
    Ok(first_line(&mut socket).await?.starts_with("HTTP/1.1 200"))
}
