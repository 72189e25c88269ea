//! The bodies of an admitted call. They count its bytes for the limits, and end a read whose right is taken away.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use calamus_proto::ERROR_DETAIL_METADATA;
use calamus_proto::v1::ErrorDetail;
use calamus_replication::error::{TxnError, reason};
use http_body::{Body as HttpBody, Frame, SizeHint};
use prost::Message;
use tokio::sync::futures::OwnedNotified;
use tonic::body::Body;
use tonic::codegen::http::{HeaderMap, Response};
use tonic::{Code, Status};

use super::connections::InFlight;
use super::limits::Ticket;
use super::status::of_txn_error;
use crate::access::Caller;
use crate::access::calls::Call;
use crate::monitor::calls::{CallTimer, Ending};

/// What a call holds from its admission to the end of its answer.
pub struct Admitted {
    pub call: &'static Call,
    pub caller: Caller,
    /// `None` for a node.
    pub ticket: Option<Arc<Ticket>>,
    pub timer: Option<CallTimer>,
    pub _in_flight: InFlight,
}

impl Admitted {
    /// Takes over the handler's response. A call that has failed has its status in the headers.
    pub fn answer(mut self, response: Response<Body>) -> Response<ResponseBody> {
        self.note_status(response.headers());
        if self.call.is_audited {
            match Status::from_header_map(response.headers()) {
                None if self.call.is_stream => self.caller.record_start(),
                status => self.finish(status),
            }
        }
        response.map(|body| ResponseBody { body, admitted: Some(self), changed: None })
    }

    /// Tells the timer how the call has ended, if these headers or trailers say so.
    fn note_status(&mut self, headers: &HeaderMap) {
        if let Some(timer) = &mut self.timer
            && let Some(code) = headers.get(Status::GRPC_STATUS)
        {
            timer.ending = Ending::of(Code::from_bytes(code.as_bytes()));
        }
    }

    fn finish(&self, status: Option<Status>) {
        self.caller
            .finish(status.filter(|status| status.code() != Code::Ok).map(error_of).as_ref().map_or(Ok(()), Err));
    }

    /// Checks a message that is about to be sent.
    fn pass(&self, message: Bytes) -> Result<Bytes, TxnError> {
        if self.call.is_read {
            self.caller.check_again()?;
        }
        if let Some(timer) = &self.timer {
            timer.count_sent(message.len());
        }
        let Some(ticket) = &self.ticket else { return Ok(message) };
        // The answer to a write must not be lost.
        ticket.send(message, self.call.is_read).map_err(|error| self.caller.refuse(error))
    }
}

impl Drop for Admitted {
    fn drop(&mut self) {
        if self.call.is_audited {
            self.caller.finish(Err(&TxnError::unknown("cancelled", "")));
        }
    }
}

fn error_of(status: Status) -> TxnError {
    let encoded = status.metadata().get_bin(ERROR_DETAIL_METADATA).and_then(|value| value.to_bytes().ok());
    let detail = encoded.and_then(|bytes| ErrorDetail::decode(bytes).ok());
    detail.map_or_else(|| TxnError::invalid(reason::OTHER, ""), TxnError::from_detail)
}

/// Fails as soon as its client has too many bytes waiting, or if the caller has held it back until its right was gone.
pub struct RequestBody {
    pub body: Body,
    pub ticket: Arc<Ticket>,
    pub caller: Caller,
}

impl HttpBody for RequestBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let frame = ready!(Pin::new(&mut self.body).poll_frame(cx)?);
        if let Some(data) = frame.as_ref().and_then(Frame::data_ref) {
            self.ticket.receive(data.len()).map_err(|error| of_txn_error(&self.caller.refuse(error)))?;
        }
        if frame.as_ref().is_none_or(Frame::is_trailers) {
            self.caller.check_privilege().map_err(|error| of_txn_error(&error))?;
        }
        Poll::Ready(frame.map(Ok))
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }
}

/// Keeps its call in flight until it is dropped. The default is the empty body of a rejection.
#[derive(Default)]
pub struct ResponseBody {
    body: Body,
    admitted: Option<Admitted>,
    changed: Option<Pin<Box<OwnedNotified>>>,
}

impl From<Body> for ResponseBody {
    fn from(body: Body) -> ResponseBody {
        ResponseBody { body, ..ResponseBody::default() }
    }
}

impl HttpBody for ResponseBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let Self { body, admitted, changed } = self.get_mut();
        let polled = Pin::new(&mut *body).poll_frame(cx)?;
        let Some(admitted) = admitted else { return polled.map(|frame| frame.map(Ok)) };
        // A data frame holds whole messages, so trailers may follow any of them.
        let passed = match polled {
            Poll::Ready(Some(frame)) => match frame.into_data() {
                Ok(message) => admitted.pass(message).map(|message| Poll::Ready(Some(Ok(Frame::data(message))))),
                Err(trailers) => {
                    trailers.trailers_ref().inspect(|trailers| admitted.note_status(trailers));
                    if admitted.call.is_audited {
                        admitted.finish(trailers.trailers_ref().and_then(Status::from_header_map));
                    }
                    Ok(Poll::Ready(Some(Ok(trailers))))
                }
            },
            Poll::Ready(None) => Ok(Poll::Ready(None)),
            Poll::Pending if admitted.call.is_read && admitted.call.is_stream => {
                admitted.caller.poll_again(changed, cx).map(|()| Poll::Pending)
            }
            Poll::Pending => Ok(Poll::Pending),
        };
        passed.unwrap_or_else(|error| {
            *body = Body::empty();
            let mut trailers = HeaderMap::new();
            let added = of_txn_error(&error).add_header(&mut trailers);
            admitted.note_status(&trailers);
            Poll::Ready(Some(added.map(|()| Frame::trailers(trailers))))
        })
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}
