//! The codec of streams: tonic's protobuf codec with buffers that fit their messages.
//!
//! tonic starts each call with two buffers of 8 KiB, and doubles the send buffer while it encodes.
//! That copies a large message about twice.

use std::marker::PhantomData;

use prost::Message;
use prost::bytes::Buf;
use tonic::Status;
use tonic::codec::{BufferSettings, Codec, DecodeBuf, Decoder, EncodeBuf, Encoder};

pub fn buffers() -> BufferSettings {
    BufferSettings::new(512, 32 << 10)
}

pub fn encode(message: &impl Message, buffer: &mut EncodeBuf<'_>) -> Result<(), Status> {
    buffer.reserve(message.encoded_len());
    message
        .encode(buffer)
        .map_err(|error| Status::internal(error.to_string()))
}

/// Takes the message out of the buffer first. That copies nothing, and makes each step to the next
/// field cheaper.
pub fn decode<M: Message + Default>(buffer: &mut DecodeBuf<'_>) -> Result<M, Status> {
    let bytes = buffer.copy_to_bytes(buffer.remaining());
    M::decode(bytes).map_err(|error| Status::internal(error.to_string()))
}

pub struct FittedCodec<Sent, Received>(PhantomData<(Sent, Received)>);

impl<Sent, Received> Default for FittedCodec<Sent, Received> {
    fn default() -> Self {
        Self(PhantomData)
    }
}

impl<Sent: Message + 'static, Received: Message + Default + 'static> Codec
    for FittedCodec<Sent, Received>
{
    type Encode = Sent;
    type Decode = Received;
    type Encoder = FittedEncoder<Sent>;
    type Decoder = FittedDecoder<Received>;

    fn encoder(&mut self) -> Self::Encoder {
        FittedEncoder(PhantomData)
    }

    fn decoder(&mut self) -> Self::Decoder {
        FittedDecoder(PhantomData)
    }
}

pub struct FittedEncoder<Sent>(PhantomData<Sent>);

impl<Sent: Message> Encoder for FittedEncoder<Sent> {
    type Item = Sent;
    type Error = Status;

    fn encode(&mut self, message: Sent, buffer: &mut EncodeBuf<'_>) -> Result<(), Status> {
        encode(&message, buffer)
    }

    fn buffer_settings(&self) -> BufferSettings {
        buffers()
    }
}

pub struct FittedDecoder<Received>(PhantomData<Received>);

impl<Received: Message + Default> Decoder for FittedDecoder<Received> {
    type Item = Received;
    type Error = Status;

    fn decode(&mut self, buffer: &mut DecodeBuf<'_>) -> Result<Option<Received>, Status> {
        decode(buffer).map(Some)
    }

    fn buffer_settings(&self) -> BufferSettings {
        buffers()
    }
}
