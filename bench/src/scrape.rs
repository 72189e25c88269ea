//! Reads the metrics of a node without TLS.

use anyhow::{Context, Result};
use calamus_harness::Node;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use crate::report::mib;

/// The whole response to `GET /metrics`, with its head.
pub async fn response(address: &str) -> Result<String> {
    let mut socket = TcpStream::connect(address).await.context("cannot scrape")?;
    let mut answer = String::new();
    socket
        .write_all(b"GET /metrics HTTP/1.1\r\nHost: node\r\nConnection: close\r\n\r\n")
        .await?;
    socket.read_to_string(&mut answer).await?;
    Ok(answer)
}

/// The value of a metric without labels.
pub async fn value(node: &Node, name: &str) -> Result<f64> {
    let page = response(node.address()).await?;
    let prefix = format!("{name} ");
    let found = page.lines().find_map(|line| line.strip_prefix(&prefix));
    let text = found.with_context(|| format!("{} has no metric {name}", node.name()))?;
    Ok(text.parse()?)
}

pub async fn budget_mib(node: &Node) -> Result<f64> {
    let bytes = value(node, "calamus_memory_budget_bytes").await?;
    Ok(mib(bytes as u64))
}

/// The bytes that the node has written to its journal, without the zeros of new segments.
pub async fn journal_bytes(node: &Node) -> Result<f64> {
    value(node, "calamus_journal_written_bytes_total").await
}
