//! Reaches a named database through a proxy of HTTP/2, which does not take the line of `choice`.
//!
//! Such a proxy passes on a path that begins with `/databases/NAME`, but a tonic channel cannot add
//! one. So the channel connects to a task in this process, which adds the prefix to each request.
//!
//! A node that knows only one database has no such path, so it serves no call either. If one of the
//! two connections ends, the task ends the other, and the channel connects again.

use std::io;
use std::time::Duration;

use hyper::body::Incoming;
use hyper::client::conn::http2::{Builder, SendRequest};
use hyper::header::CONTENT_TYPE;
use hyper::{Request, Response, Uri};
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use tonic::body::Body;
use tonic::{Code, Status};

use crate::transport::{BoxError, Transport};

/// A call that every node has, and that changes nothing.
const STATUS_CALL: &str = "/calamus.v1.Cluster/Status";
/// The task answers the channel's own pings, so it must notice a dead proxy itself.
const PING_INTERVAL: Duration = Duration::from_secs(10);
/// The buffer between the channel and the task, in each direction.
const PIPE_BYTES: usize = 256 << 10;
/// The flow-control windows of the channel are the ones that count.
const CONNECTION_WINDOW_BYTES: u32 = 1 << 30;

/// Whether a path can hold this text. A line with the identity of a forwarded client has a space.
pub(crate) fn can_name(database: &str) -> bool {
    let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || byte == b'-';
    database.bytes().all(is_plain)
}

pub(crate) fn only_default() -> BoxError {
    let why = "it serves only the default database; upgrade that node, or use another";
    io::Error::other(why).into()
}

/// Returns a connection whose requests all go to `database`, through the new connection `proxy`.
/// `origin` has the scheme and the address of the proxy.
pub(crate) async fn relay(
    proxy: Box<dyn Transport>,
    origin: Uri,
    database: &str,
) -> Result<Box<dyn Transport>, BoxError> {
    let (sender, to_proxy) = Builder::new(TokioExecutor::new())
        .timer(TokioTimer::new())
        .keep_alive_interval(PING_INTERVAL)
        .keep_alive_timeout(PING_INTERVAL)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
        .handshake(TokioIo::new(proxy))
        .await?;
    let mut to_proxy = Box::pin(to_proxy);
    let prefix = format!("/databases/{database}");

    let mut probe = Request::post(with_path(origin, STATUS_CALL)?).body(Body::empty())?;
    let grpc = "application/grpc".parse()?;
    probe.headers_mut().insert(CONTENT_TYPE, grpc);
    let answer = tokio::select! {
        biased;
        answer = forward(sender.clone(), prefix.clone(), probe) => answer?,
        _ = &mut to_proxy => return Err(io::Error::from(io::ErrorKind::UnexpectedEof).into()),
    };
    let status = Status::from_header_map(answer.headers());
    if status.is_some_and(|status| status.code() == Code::Unimplemented) {
        return Err(only_default());
    }

    let (of_channel, of_task) = tokio::io::duplex(PIPE_BYTES);
    let service = hyper::service::service_fn(move |request: Request<Incoming>| {
        forward(sender.clone(), prefix.clone(), request.map(Body::new))
    });
    let from_channel = hyper::server::conn::http2::Builder::new(TokioExecutor::new())
        .max_concurrent_streams(None)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
        .serve_connection(TokioIo::new(of_task), service);
    tokio::spawn(async move {
        tokio::select! {
            _ = from_channel => {}
            _ = to_proxy => {}
        }
    });
    Ok(Box::new(of_channel))
}

async fn forward(
    mut sender: SendRequest<Body>,
    prefix: String,
    mut request: Request<Body>,
) -> Result<Response<Incoming>, BoxError> {
    let path = prefix + request.uri().path();
    *request.uri_mut() = with_path(request.uri().clone(), &path)?;
    Ok(sender.send_request(request).await?)
}

fn with_path(uri: Uri, path: &str) -> Result<Uri, BoxError> {
    let mut parts = uri.into_parts();
    parts.path_and_query = Some(path.parse()?);
    Ok(Uri::from_parts(parts)?)
}
