//! The line by which a connection chooses its database.
//!
//! After TLS and before HTTP/2, the caller sends `@NAME` and a line feed. The node answers with
//! [`ACCEPTED`], and then gives every call of the connection to that database.
//!
//! A node that knows only one database takes the line for bad HTTP. So it never gets a call, even
//! when a channel connects again by itself. It would ignore a header, and serve the call.
//!
//! A proxy of HTTP/2 does not take the line either. The dialer then uses `path_prefix`.

use tokio::io::{AsyncReadExt, AsyncWriteExt};

use crate::transport::{BoxError, Rejected, Transport};

/// The first byte of the line. No request of HTTP begins with it.
pub const MARK: u8 = b'@';
/// The node's answer. It does not say that the database exists.
pub const ACCEPTED: [u8; 2] = *b"@\n";

/// Sends the line, and returns whether the other side has accepted it.
pub(crate) async fn choose(connection: &mut impl Transport, name: &str) -> Result<bool, BoxError> {
    if name.is_empty() || name.contains(char::is_control) {
        return Err(Rejected(format!("{name:?} is not the name of a database")).into());
    }
    let line = [&[MARK], name.as_bytes(), b"\n"].concat();
    connection.write_all(&line).await?;
    connection.flush().await?;

    let mut answer = [0; ACCEPTED.len()];
    connection.read_exact(&mut answer).await?;
    Ok(answer == ACCEPTED)
}
