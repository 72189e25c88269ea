//! Unary calls, compiled once and not once for each type of message.
//!
//! tonic's way of a call is generic in its messages, and has about 25 KB of code. Here it sees only
//! boxed messages, so all calls share one copy. The boxes cost each side of a call a few small
//! allocations. `build.rs` makes the generated code use this module.

use std::any::Any;

use prost::Message;
use tonic::body::Body;
use tonic::client::{Grpc, GrpcService};
use tonic::codec::{BufferSettings, Codec, DecodeBuf, Decoder, EncodeBuf, Encoder};
use tonic::codegen::http::uri::PathAndQuery;
use tonic::codegen::{Body as HttpBody, BoxFuture, StdError};
use tonic::server::UnaryService;
use tonic::{Request, Response, Status};

use crate::codec::{buffers, decode, encode};

/// A message that is about to be sent.
pub trait Sendable: Send + Sync {
    fn encode_into(&self, buffer: &mut EncodeBuf<'_>) -> Result<(), Status>;
}

impl<M: Message> Sendable for M {
    fn encode_into(&self, buffer: &mut EncodeBuf<'_>) -> Result<(), Status> {
        encode(self, buffer)
    }
}

type Sent = Box<dyn Sendable>;
type Received = Box<dyn Any + Send + Sync>;

/// Encodes any message, and decodes those of one type.
#[derive(Clone, Copy)]
pub struct BoxCodec {
    decode: fn(&mut DecodeBuf<'_>) -> Result<Received, Status>,
}

impl BoxCodec {
    fn receiving<M: Message + Default + 'static>() -> BoxCodec {
        BoxCodec {
            decode: |buffer| Ok(Box::new(decode::<M>(buffer)?)),
        }
    }
}

fn unbox<M: 'static>(message: Received) -> M {
    *message.downcast().expect("the codec decodes this type")
}

impl Codec for BoxCodec {
    type Encode = Sent;
    type Decode = Received;
    type Encoder = BoxCodec;
    type Decoder = BoxCodec;

    fn encoder(&mut self) -> BoxCodec {
        *self
    }

    fn decoder(&mut self) -> BoxCodec {
        *self
    }
}

impl Encoder for BoxCodec {
    type Item = Sent;
    type Error = Status;

    fn encode(&mut self, message: Sent, buffer: &mut EncodeBuf<'_>) -> Result<(), Status> {
        (*message).encode_into(buffer)
    }

    fn buffer_settings(&self) -> BufferSettings {
        buffers()
    }
}

impl Decoder for BoxCodec {
    type Item = Received;
    type Error = Status;

    fn decode(&mut self, buffer: &mut DecodeBuf<'_>) -> Result<Option<Received>, Status> {
        (self.decode)(buffer).map(Some)
    }

    fn buffer_settings(&self) -> BufferSettings {
        buffers()
    }
}

/// Makes a call, for a generated client.
pub async fn call<T, Q, A>(
    grpc: &mut Grpc<T>,
    request: Request<Q>,
    path: PathAndQuery,
) -> Result<Response<A>, Status>
where
    T: GrpcService<Body, ResponseBody: HttpBody<Error: Into<StdError>> + Send + 'static>,
    Q: Message + 'static,
    A: Message + Default + 'static,
{
    let request = request.map(|message| Box::new(message) as Sent);
    let response = grpc.unary(request, path, BoxCodec::receiving::<A>()).await;
    response.map(|response| response.map(unbox))
}

type Answer = BoxFuture<Response<Sent>, Status>;

/// One method of a generated server, with boxed messages.
pub struct BoxMethod(Box<dyn FnMut(Request<Received>) -> Answer + Send>);

/// Boxes a method of a generated server, and returns it with its codec.
pub fn serve<Q, S>(mut method: S) -> (BoxMethod, BoxCodec)
where
    Q: Message + Default + 'static,
    S: UnaryService<Q, Response: Message + 'static, Future: Send + 'static> + Send + 'static,
{
    let boxed = move |request: Request<Received>| -> Answer {
        let answer = method.call(request.map(unbox));
        Box::pin(async move {
            let response = answer.await;
            response.map(|response| response.map(|message| Box::new(message) as Sent))
        })
    };
    (BoxMethod(Box::new(boxed)), BoxCodec::receiving::<Q>())
}

impl UnaryService<Received> for BoxMethod {
    type Response = Sent;
    type Future = Answer;

    fn call(&mut self, request: Request<Received>) -> Answer {
        (self.0)(request)
    }
}
