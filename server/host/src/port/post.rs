//! Calls that programs without gRPC make as a plain HTTP POST.
//!
//! Within the node, such a call is a gRPC call like any other. Its message is the body of the POST,
//! and its query is the name in the POST's path. So the admission, the limits, the memory budget,
//! the metrics, the audit log and a replica's way to a member all apply to it unchanged.
//!
//! ```text
//! POST /PREFIX/NAME/SUFFIX -> `answer` -> /SERVICE/METHOD?NAME -> admission -> `serve` -> handler
//! ```
//!
//! # Why no page in a browser can make such a call
//!
//! A browser adds the header `Origin` to every POST, and a page cannot remove it. A request with
//! that header is refused. This also covers a site that points its own name at the node.

use bytes::{Buf, BufMut, Bytes};
use calamus_memory::message_header;
use futures::{StreamExt, stream};
use http_body::Frame;
use http_body_util::{BodyExt, BodyStream, Full, StreamBody};
use hyper::header::{ALLOW, CONTENT_LENGTH, HeaderValue, ORIGIN};
use hyper::{HeaderMap, Method, Request, Response, StatusCode};
use percent_encoding::percent_decode_str;
use tonic::body::Body;
use tonic::codec::{Codec, DecodeBuf, Decoder, EncodeBuf, Encoder};
use tonic::{Code, Status};
use tower::{Service, ServiceExt, service_fn};

use super::bodies::ResponseBody;
use super::page_response;
use crate::access::calls::{Call, Post};
use crate::service::Reply;

/// gRPC puts a flag and a length before each message.
const HEADER_BYTES: usize = 5;

/// The request of a call that came as a POST.
pub struct Posted {
    /// The name in the path, with its percent signs decoded.
    pub name: String,
    pub body: Bytes,
}

/// Answers a POST by making its call.
pub(super) async fn answer<S>(
    call: &'static Call,
    post: &'static Post,
    request: Request<Body>,
    grpc: S,
) -> Response<Body>
where
    S: Service<Request<Body>, Response = Response<ResponseBody>, Error = !>,
{
    let request = match to_grpc(call, post, request) {
        Ok(request) => request,
        Err((status, why)) => return error_page(status, &why),
    };
    let Ok(response) = grpc.oneshot(request).await;
    let mut page = match message_of(response).await {
        Ok(message) => Response::new(message),
        Err(error) => return error_page((post.status_of)(&error), error.message()),
    };
    for (name, value) in post.answer_headers {
        let value = HeaderValue::from_static(value);
        page.headers_mut().insert(*name, value);
    }
    page
}

fn to_grpc(
    call: &Call,
    post: &Post,
    mut request: Request<Body>,
) -> Result<Request<Body>, (StatusCode, String)> {
    if request.method() != Method::POST {
        let why = "this path takes only POST";
        return Err((StatusCode::METHOD_NOT_ALLOWED, why.to_owned()));
    }
    let headers = request.headers();
    if headers.contains_key(ORIGIN) {
        let why = "this path takes no request from a browser; send it without the header Origin";
        return Err((StatusCode::FORBIDDEN, why.to_owned()));
    }
    (post.check_format)(headers).map_err(|why| (StatusCode::UNSUPPORTED_MEDIA_TYPE, why))?;
    let Some(length) = content_length(headers) else {
        let why = "the header Content-Length is missing; send the body whole, and not in chunks";
        return Err((StatusCode::LENGTH_REQUIRED, why.to_owned()));
    };
    if length > post.max_body_bytes {
        let limit = post.max_body_bytes;
        let why = format!("the body has {length} bytes, and the limit is {limit}; split it");
        return Err((StatusCode::PAYLOAD_TOO_LARGE, why));
    }

    let name = post.name_in(request.uri().path()).unwrap_or_default();
    let Ok(uri) = format!("{}?{name}", call.path).parse() else {
        let why = "the name in the path must be short and percent-encoded";
        return Err((StatusCode::BAD_REQUEST, why.to_owned()));
    };
    *request.uri_mut() = uri;
    let header = message_header(length).expect("the limit is less than 4 GiB");
    let header = Frame::data(Bytes::copy_from_slice(&header));
    Ok(request.map(|body| {
        let frames = stream::iter([Ok(header)]).chain(BodyStream::new(body));
        Body::new(StreamBody::new(frames))
    }))
}

fn content_length(headers: &HeaderMap) -> Option<usize> {
    headers.get(CONTENT_LENGTH)?.to_str().ok()?.parse().ok()
}

/// The one message of a gRPC response. An error after its first byte breaks the body off.
async fn message_of(response: Response<ResponseBody>) -> Result<Body, Status> {
    check_status(response.headers())?;
    let mut body = response.into_body();
    let mut header_left = HEADER_BYTES;
    let mut first = Bytes::new();
    while first.is_empty()
        && let Some(frame) = body.frame().await
    {
        first = data_of(frame?)?;
        let skipped = header_left.min(first.len());
        first.advance(skipped);
        header_left -= skipped;
    }
    if header_left > 0 {
        return Err(Status::unknown("the call has ended without an answer"));
    }
    if first.is_empty() {
        return Ok(Body::empty());
    }
    let later = BodyStream::new(body).map(|frame| data_of(frame?));
    let pieces = stream::iter([Ok(first)]).chain(later);
    let frames = pieces.map(|piece| piece.map(Frame::data));
    Ok(Body::new(StreamBody::new(frames)))
}

/// Trailers have no data, but may have an error.
fn data_of(frame: Frame<Bytes>) -> Result<Bytes, Status> {
    if let Some(trailers) = frame.trailers_ref() {
        check_status(trailers)?;
    }
    Ok(frame.into_data().unwrap_or_default())
}

fn check_status(headers: &HeaderMap) -> Result<(), Status> {
    match Status::from_header_map(headers) {
        Some(status) if status.code() != Code::Ok => Err(status),
        _ => Ok(()),
    }
}

fn error_page(status: StatusCode, why: &str) -> Response<Body> {
    let mut page = page_response::text(status, why);
    page.headers_mut()
        .insert(ALLOW, HeaderValue::from_static("POST"));
    page.map(|content| Body::new(Full::new(content)))
}

/// Hands an admitted call to its handler.
pub async fn serve<B, F>(
    post: &'static Post,
    request: Request<B>,
    handler: impl Fn(tonic::Request<Posted>) -> F,
) -> Result<Response<Body>, !>
where
    B: http_body::Body<Error: Into<tower::BoxError> + Send> + Send + 'static,
    F: Future<Output = Reply<Bytes>>,
{
    let query = request.uri().query().unwrap_or_default();
    let Ok(name) = percent_decode_str(query).decode_utf8().map(String::from) else {
        return Ok(Status::invalid_argument("the name in the path is not UTF-8").into_http());
    };
    let service = service_fn(move |request: tonic::Request<Bytes>| {
        let name = name.clone();
        handler(request.map(|body| Posted { name, body }))
    });
    let mut grpc =
        tonic::server::Grpc::new(Verbatim).max_decoding_message_size(post.max_body_bytes);
    Ok(grpc.unary(service, request).await)
}

/// The codec of messages that are only bytes.
struct Verbatim;

impl Codec for Verbatim {
    type Encode = Bytes;
    type Decode = Bytes;
    type Encoder = Self;
    type Decoder = Self;

    fn encoder(&mut self) -> Self {
        Verbatim
    }

    fn decoder(&mut self) -> Self {
        Verbatim
    }
}

impl Encoder for Verbatim {
    type Item = Bytes;
    type Error = Status;

    fn encode(&mut self, message: Bytes, buffer: &mut EncodeBuf<'_>) -> Result<(), Status> {
        buffer.put(message);
        Ok(())
    }
}

impl Decoder for Verbatim {
    type Item = Bytes;
    type Error = Status;

    fn decode(&mut self, buffer: &mut DecodeBuf<'_>) -> Result<Option<Bytes>, Status> {
        Ok(Some(buffer.copy_to_bytes(buffer.remaining())))
    }
}
