//! A connection, and the errors of opening one.

use tokio::io::{AsyncRead, AsyncWrite, BufReader};

/// A connection, with or without TLS.
pub trait Transport: AsyncRead + AsyncWrite + Send + Unpin {}
impl<T: AsyncRead + AsyncWrite + Send + Unpin> Transport for T {}

/// Buffers the reads of a socket below TLS. rustls alone would make a system call for every 4 KiB.
pub fn buffered<T: AsyncRead>(socket: T) -> BufReader<T> {
    BufReader::with_capacity(32 << 10, socket)
}

/// The source of a connection error that a retry cannot mend: the other side has no acceptable
/// certificate.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct Rejected(pub(crate) String);

pub(crate) type BoxError = Box<dyn std::error::Error + Send + Sync>;
