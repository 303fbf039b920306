//! A codec for Prost messages whose buffers suit small messages, and which checks requests before it decodes them.

use std::fmt;
use std::marker::PhantomData;

use bytes::Buf as _;
use prost::Message;
use tonic::Status;
use tonic::codec::{BufferSettings, Codec, DecodeBuf, Decoder, EncodeBuf, Encoder};
use tonic_prost::ProstDecoder;

use super::{lists, unknown_fields};
use crate::error::to_status;

/// The initial size of the buffers for a request and its response, in bytes. Most messages are smaller. With tonic's
/// default of 8 KiB, these buffers were half of the memory that a get allocated.
///
/// If a stream continues with a buffer of at least this size, `bytes` remembers how large it was.
const BUFFER_BYTES: usize = 1024;

/// The number of bytes of a stream that are encoded before they are sent. This is tonic's default.
const YIELD_BYTES: usize = 32 * 1024;

/// Like tonic's codec for Prost messages, but with smaller buffers.
pub struct ProstCodec<T, U>(PhantomData<(T, U)>);

impl<T, U> Default for ProstCodec<T, U> {
    fn default() -> ProstCodec<T, U> {
        ProstCodec(PhantomData)
    }
}

impl<T, U> fmt::Debug for ProstCodec<T, U> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("ProstCodec")
    }
}

impl<T, U> Codec for ProstCodec<T, U>
where
    T: Message + Send + 'static,
    U: Message + Default + Send + 'static,
{
    type Encode = T;
    type Decode = U;
    type Encoder = ExactEncoder<T>;
    type Decoder = LimitedDecoder<U>;

    fn encoder(&mut self) -> ExactEncoder<T> {
        ExactEncoder(PhantomData)
    }

    fn decoder(&mut self) -> LimitedDecoder<U> {
        LimitedDecoder(ProstDecoder::new(BufferSettings::new(BUFFER_BYTES, YIELD_BYTES)))
    }
}

/// Makes room for a whole message before it encodes it. A buffer that grows field by field is copied again and again.
#[derive(Debug)]
pub struct ExactEncoder<T>(PhantomData<T>);

impl<T: Message> Encoder for ExactEncoder<T> {
    type Item = T;
    type Error = Status;

    fn encode(&mut self, message: T, buffer: &mut EncodeBuf<'_>) -> Result<(), Status> {
        buffer.reserve(message.encoded_len());
        // `encode` would compute the length again.
        message.encode_raw(buffer);
        Ok(())
    }

    fn buffer_settings(&self) -> BufferSettings {
        BufferSettings::new(BUFFER_BYTES, YIELD_BYTES)
    }
}

/// Checks the fields of a message, and the lengths of its lists, before it decodes the message.
#[derive(Debug)]
pub struct LimitedDecoder<U>(ProstDecoder<U>);

impl<U: Message + Default + 'static> Decoder for LimitedDecoder<U> {
    type Item = U;
    type Error = Status;

    fn decode(&mut self, buffer: &mut DecodeBuf<'_>) -> Result<Option<U>, Status> {
        // tonic passes each message as a single chunk.
        lists::check::<U>(buffer.chunk()).map_err(|error| to_status(&error))?;
        unknown_fields::check::<U>(buffer.chunk()).map_err(|error| to_status(&error))?;
        self.0.decode(buffer)
    }

    fn buffer_settings(&self) -> BufferSettings {
        self.0.buffer_settings()
    }
}
