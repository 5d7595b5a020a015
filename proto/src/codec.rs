//! The gRPC message codec: prost's codec with three changes.
//!
//! The encoder reserves the whole message at once. A message can have a megabyte batch followed by more fields, and
//! growing the buffer for those would copy the batch again.
//!
//! The decoder does not copy `bytes` fields, so the smallest of them keeps the whole receive buffer alive. If most of a
//! message is unknown fields, the decoder copies the known ones. Otherwise a few bytes could retain as much memory as
//! the largest message.
//!
//! The decoder first limits the elements of the message's lists.

use std::{any::TypeId, marker::PhantomData};

use bytes::{Buf as _, Bytes};
use prost::Message;
use tonic::{
    Status,
    codec::{Codec, DecodeBuf, Decoder, EncodeBuf, Encoder},
};

use crate::elements;

/// Messages up to this size are never compacted.
const SMALL_BYTES: usize = 4 << 10;

/// Encodes `T` and decodes `U`; the generated clients and servers use it.
#[derive(Clone, Debug)]
pub struct PreallocCodec<T, U>(PhantomData<(T, U)>);

impl<T, U> Default for PreallocCodec<T, U> {
    fn default() -> Self {
        Self(PhantomData)
    }
}

impl<T: Message + 'static, U: Message + Default + 'static> Codec for PreallocCodec<T, U> {
    type Encode = T;
    type Decode = U;
    type Encoder = PreallocEncoder<T>;
    type Decoder = CompactingDecoder<U>;

    fn encoder(&mut self) -> Self::Encoder {
        PreallocEncoder::new()
    }

    fn decoder(&mut self) -> Self::Decoder {
        CompactingDecoder::new()
    }
}

/// Decodes `U`, and copies a message that is mostly unknown fields to release its receive buffer.
#[derive(Clone, Debug)]
pub struct CompactingDecoder<U>(TypeId, PhantomData<U>);

impl<U: 'static> CompactingDecoder<U> {
    pub(crate) fn new() -> Self {
        Self(TypeId::of::<U>(), PhantomData)
    }
}

impl<U: Message + Default> Decoder for CompactingDecoder<U> {
    type Item = U;
    type Error = Status;

    fn decode(&mut self, buffer: &mut DecodeBuf<'_>) -> Result<Option<U>, Status> {
        let bytes = buffer.remaining();
        let to_error = |error: prost::DecodeError| Status::internal(error.to_string());
        // tonic gathers a message in one chunk.
        // An empty list element takes 2 bytes on the wire and about 100 in memory, so the size limit is not enough.
        elements::check(self.0, buffer.chunk())?;

        // This takes the bytes without a copy. A second type of buffer would double the code of every decoder.
        let item = U::decode(buffer.copy_to_bytes(bytes)).map_err(to_error)?;
        if bytes > SMALL_BYTES && item.encoded_len() < bytes / 2 {
            return U::decode(Bytes::from(item.encode_to_vec())).map(Some).map_err(to_error);
        }
        Ok(Some(item))
    }
}

/// Encodes `T` into a buffer that is reserved at its full size.
#[derive(Clone, Debug)]
pub struct PreallocEncoder<T>(PhantomData<T>);

impl<T> PreallocEncoder<T> {
    pub(crate) fn new() -> Self {
        Self(PhantomData)
    }
}

impl<T: Message> Encoder for PreallocEncoder<T> {
    type Item = T;
    type Error = Status;

    fn encode(&mut self, item: T, buffer: &mut EncodeBuf<'_>) -> Result<(), Status> {
        buffer.reserve(item.encoded_len());
        item.encode(buffer).map_err(|error| Status::internal(error.to_string()))
    }
}
