//! Reads the errors of the libraries below: why connecting failed, and whether a request was sent.

use std::error::Error;
use std::{io, iter};

use tonic::Status;

/// Begins the cause of a failure that only other credentials can mend. Only the released
/// `ConnectError`, which holds nothing but text, reads it back.
pub(crate) const REFUSED: &str = "refused: ";
/// As [`REFUSED`], for a database that does not exist.
pub(crate) const NO_DATABASE: &str = "unknown database: ";

/// Whether the peer does not speak HTTP/2. It may be a web server, another database or a TLS port.
///
/// This searches the error's text, because the HTTP libraries report it in several ways, and not
/// all of them have a type. The result only chooses the wording of a message.
pub(super) fn is_other_protocol(status: &Status) -> bool {
    const SIGNS: [&str; 4] = [
        "frame with invalid size",
        "invalid preface",
        "FRAME_SIZE_ERROR",
        "PROTOCOL_ERROR",
    ];
    let text = status.source().map(chain).unwrap_or_default();
    SIGNS.iter().any(|sign| text.contains(sign))
}

/// Whether one side of a TLS handshake rejected the other.
pub(super) fn is_rejection(error: &(dyn Error + 'static)) -> bool {
    sources(Some(error)).any(|error| error.is::<calamus_tls::Rejected>())
}

/// Explains briefly why connecting failed.
pub(super) fn cause(error: &(dyn Error + 'static)) -> String {
    for error in sources(Some(error)) {
        if error.is::<calamus_tls::Rejected>() {
            return format!("{REFUSED}{error}");
        }
        if let Some(error) = error.downcast_ref::<io::Error>() {
            return match error.kind() {
                io::ErrorKind::ConnectionRefused => {
                    "connection refused: nothing listens there".to_owned()
                }
                io::ErrorKind::TimedOut => NO_CONNECTION.to_owned(),
                _ => chain(error),
            };
        }
        if error.is::<tokio::time::error::Elapsed>() {
            return NO_CONNECTION.to_owned();
        }
    }
    chain(error)
}

const NO_CONNECTION: &str = "no connection in time: the machine is down, or a firewall blocks it";

/// Returns the error that proves a request was not sent: connecting failed, or the connection was
/// already closed.
pub(super) fn never_sent(status: &Status) -> Option<&(dyn Error + 'static)> {
    sources(status.source())
        .find(|error| error.is::<tonic::ConnectError>() || is_closed_connection(*error))
}

/// Whether the connection was already closed, so that the request was not sent.
pub(crate) fn was_closed(status: &Status) -> bool {
    sources(status.source()).any(is_closed_connection)
}

fn is_closed_connection(error: &(dyn Error + 'static)) -> bool {
    // A node that stops in order names the last request that it takes. `h2` fails only the later
    // ones with its GOAWAY.
    if let Some(error) = error.downcast_ref::<h2::Error>() {
        return error.is_go_away()
            && error.is_remote()
            && error.reason() == Some(h2::Reason::NO_ERROR);
    }
    // On HTTP/2, `hyper` reports "canceled" only for requests that it never sent.
    error
        .downcast_ref::<hyper::Error>()
        .is_some_and(hyper::Error::is_canceled)
}

/// Iterates over `first` and its chain of sources.
fn sources<'a>(
    first: Option<&'a (dyn Error + 'static)>,
) -> impl Iterator<Item = &'a (dyn Error + 'static)> {
    iter::successors(first, |&error| error.source())
}

/// Formats an error and its sources, skipping text that an outer error already includes.
fn chain(error: &dyn Error) -> String {
    let mut text = error.to_string();
    for inner in sources(error.source()).map(ToString::to_string) {
        if !text.contains(&inner) {
            text = format!("{text}: {inner}");
        }
    }
    text
}
