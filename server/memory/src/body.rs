//! Encodes a stream of gRPC messages without keeping a buffer.
//!
//! tonic's encoder keeps its buffer, at the size of the largest message so far, for as long as the
//! stream lives. A thousand idle watches that once caught up would hold gigabytes. So a lasting
//! stream returns an [`OwnBody`] beside an empty stream, and the host sends that body instead.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use bytes::Bytes;
use futures::stream::BoxStream;
use futures::{Stream, StreamExt};
use http_body::Frame;
use parking_lot::Mutex;
use prost::Message;
use tokio::sync::OwnedSemaphorePermit;
use tonic::body::Body;
use tonic::codegen::http::HeaderMap;
use tonic::{Response, Status};

/// A frame takes further messages that are ready while it is smaller than this.
const FRAME_BYTES: usize = 32 << 10;

/// The five bytes that gRPC puts before an uncompressed message of `bytes`. `None` if no message
/// can be so large.
#[must_use]
pub fn message_header(bytes: usize) -> Option<[u8; 5]> {
    let [a, b, c, d] = u32::try_from(bytes).ok()?.to_be_bytes();
    Some([0, a, b, c, d])
}

/// Some bytes of a stream of messages, with their headers.
pub struct Piece {
    bytes: Vec<u8>,
    permit: OwnedSemaphorePermit,
}

impl Piece {
    /// The permit is returned when the transport drops the bytes. All pieces of a stream must use
    /// one semaphore.
    #[must_use]
    pub fn new(bytes: Vec<u8>, permit: OwnedSemaphorePermit) -> Piece {
        Piece { bytes, permit }
    }
}

/// The body of a streamed response, as an extension of that response.
#[derive(Clone)]
pub struct OwnBody {
    body: Arc<Mutex<Option<Body>>>,
    is_paced: bool,
}

impl OwnBody {
    /// A body of whole messages.
    pub fn of_messages<M: Message + 'static>(
        messages: impl Stream<Item = Result<M, Status>> + Send + 'static,
    ) -> OwnBody {
        OwnBody::new(messages.boxed(), append_message, false)
    }

    /// The body of a single message, which this call encodes. It blocks for a large one.
    ///
    /// # Errors
    /// If the message exceeds 4 GiB.
    pub fn of_encoded(message: impl Message) -> Result<OwnBody, Status> {
        let mut encoded = Filled::default();
        append_message(message, &mut encoded)?;
        let only_item = futures::stream::iter([Ok(encoded)]);
        let replace = |encoded, frame: &mut Filled| {
            *frame = encoded;
            Ok(())
        };
        Ok(OwnBody::new(only_item.boxed(), replace, false))
    }

    /// A body of whole messages that are already encoded, each after its [`message_header`].
    pub fn of_framed(
        messages: impl Stream<Item = Result<Vec<u8>, Status>> + Send + 'static,
    ) -> OwnBody {
        OwnBody::new(messages.boxed(), append_framed, false)
    }

    /// A body whose producer limits the bytes in flight itself.
    pub fn of_pieces(
        pieces: impl Stream<Item = Result<Piece, Status>> + Send + 'static,
    ) -> OwnBody {
        OwnBody::new(pieces.boxed(), append_piece, true)
    }

    fn new<T: 'static>(
        items: BoxStream<'static, Result<T, Status>>,
        append: Append<T>,
        is_paced: bool,
    ) -> OwnBody {
        let frames = Frames {
            items: Some(items),
            append,
            end: None,
        };
        OwnBody {
            body: Arc::new(Mutex::new(Some(Body::new(frames)))),
            is_paced,
        }
    }

    /// The response of a handler. `empty` is a stream without messages or an empty message, of the
    /// type that the handler must return.
    pub fn respond<S>(self, empty: S) -> Response<S> {
        let mut response = Response::new(empty);
        response.extensions_mut().insert(self);
        response
    }

    /// Whether it was made of pieces. Its frames then need no counting.
    #[must_use]
    pub fn is_paced(&self) -> bool {
        self.is_paced
    }

    /// Takes the body. A second clone gets an empty one.
    #[must_use]
    pub fn into_body(self) -> Body {
        self.body.lock().take().unwrap_or_default()
    }
}

/// A frame that is being filled.
#[derive(Default)]
struct Filled {
    bytes: Vec<u8>,
    permit: Option<OwnedSemaphorePermit>,
}

impl AsRef<[u8]> for Filled {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

type Append<T> = fn(T, &mut Filled) -> Result<(), Status>;

fn append_message<M: Message>(message: M, frame: &mut Filled) -> Result<(), Status> {
    let length = message.encoded_len();
    let header = message_header(length)
        .ok_or_else(|| Status::resource_exhausted("the message exceeds 4 GiB"))?;
    frame.bytes.reserve(header.len() + length);
    frame.bytes.extend_from_slice(&header);
    message.encode(&mut frame.bytes).expect("a vector grows");
    Ok(())
}

fn append_framed(message: Vec<u8>, frame: &mut Filled) -> Result<(), Status> {
    if frame.bytes.is_empty() {
        frame.bytes = message;
    } else {
        frame.bytes.extend_from_slice(&message);
    }
    Ok(())
}

fn append_piece(Piece { bytes, permit }: Piece, frame: &mut Filled) -> Result<(), Status> {
    match &mut frame.permit {
        Some(earlier) => {
            earlier.merge(permit);
            frame.bytes.extend_from_slice(&bytes);
        }
        None => {
            *frame = Filled {
                bytes,
                permit: Some(permit),
            }
        }
    }
    Ok(())
}

struct Frames<T> {
    /// `None` once it has ended.
    items: Option<BoxStream<'static, Result<T, Status>>>,
    append: Append<T>,
    /// The status for the trailers, until they are sent.
    end: Option<Status>,
}

impl<T> http_body::Body for Frames<T> {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let this = self.get_mut();
        let mut frame = Filled::default();
        while frame.bytes.len() < FRAME_BYTES
            && let Some(items) = &mut this.items
            && let Poll::Ready(item) = items.poll_next_unpin(cx)
        {
            let appended = match item {
                Some(item) => item.and_then(|item| (this.append)(item, &mut frame)),
                None => Err(Status::ok("")),
            };
            if let Err(status) = appended {
                this.items = None;
                this.end = Some(status);
            }
        }
        if !frame.bytes.is_empty() {
            let bytes = if frame.permit.is_some() {
                Bytes::from_owner(frame)
            } else {
                frame.bytes.into()
            };
            return Poll::Ready(Some(Ok(Frame::data(bytes))));
        }
        if this.items.is_some() {
            return Poll::Pending;
        }
        let Some(status) = this.end.take() else {
            return Poll::Ready(None);
        };
        let mut trailers = HeaderMap::new();
        let added = status.add_header(&mut trailers);
        Poll::Ready(Some(added.map(|()| Frame::trailers(trailers))))
    }

    fn is_end_stream(&self) -> bool {
        self.items.is_none() && self.end.is_none()
    }
}
