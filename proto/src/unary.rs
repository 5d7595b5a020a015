//! Unary gRPC calls with the types of their messages erased. Only the generated clients and servers use this module, and
//! it is not a stable API.
//!
//! tonic compiles its framing, body and stream code again for each pair of message types, and Busbar has a hundred
//! pairs. With boxed messages, all unary calls share one copy, for a few allocations in each call. The streams that
//! publish and subscribe keep their types.

use std::any::Any;

use prost::Message;
use tonic::{
    Request, Response, Status,
    body::Body,
    client::{Grpc, GrpcService},
    codec::{Codec, DecodeBuf, Decoder, EncodeBuf, Encoder},
    codegen::{Body as HttpBody, BoxFuture, StdError, http::uri::PathAndQuery},
    server::UnaryService,
};

use crate::codec::{CompactingDecoder, PreallocCodec, PreallocEncoder};

type AnyMessage = Box<dyn Any + Send + Sync>;
type AnyResponse = BoxFuture<Response<AnyMessage>, Status>;

/// Sends one request, as [`Grpc::unary`] does.
pub async fn call<T, In, Out>(
    grpc: &mut Grpc<T>,
    request: Request<In>,
    path: PathAndQuery,
    codec: PreallocCodec<In, Out>,
) -> Result<Response<Out>, Status>
where
    T: GrpcService<Body>,
    T::ResponseBody: HttpBody + Send + 'static,
    <T::ResponseBody as HttpBody>::Error: Into<StdError>,
    In: Message + 'static,
    Out: Message + Default + 'static,
{
    let response = grpc.unary(request.map(boxed), path, ErasedCodec::of(codec)).await?;
    Ok(response.map(unboxed))
}

/// Converts a server's method and its codec, for [`tonic::server::Grpc::unary`].
pub fn erase<S, In, Out>(codec: PreallocCodec<Out, In>, mut method: S) -> (ErasedCodec, ErasedMethod)
where
    S: UnaryService<In, Response = Out, Future = BoxFuture<Response<Out>, Status>> + Send + 'static,
    In: Message + Default + 'static,
    Out: Message + 'static,
{
    let erased = move |request: Request<AnyMessage>| -> AnyResponse {
        let responding = method.call(request.map(unboxed));
        Box::pin(async move { Ok(responding.await?.map(boxed)) })
    };
    (ErasedCodec::of(codec), ErasedMethod(Box::new(erased)))
}

fn boxed<M: Message + 'static>(message: M) -> AnyMessage {
    Box::new(message)
}

fn unboxed<M: 'static>(message: AnyMessage) -> M {
    *message.downcast().expect("a call's messages have the types of its codec")
}

/// A server's method for boxed messages.
pub struct ErasedMethod(Box<dyn FnMut(Request<AnyMessage>) -> AnyResponse + Send>);

impl UnaryService<AnyMessage> for ErasedMethod {
    type Response = AnyMessage;
    type Future = AnyResponse;

    fn call(&mut self, request: Request<AnyMessage>) -> AnyResponse {
        (self.0)(request)
    }
}

/// A [`PreallocCodec`] for boxed messages.
#[derive(Clone, Copy)]
pub struct ErasedCodec {
    encode: fn(AnyMessage, &mut EncodeBuf<'_>) -> Result<(), Status>,
    decode: fn(&mut DecodeBuf<'_>) -> Result<Option<AnyMessage>, Status>,
}

impl ErasedCodec {
    fn of<E: Message + 'static, D: Message + Default + 'static>(_: PreallocCodec<E, D>) -> Self {
        Self { encode: encode::<E>, decode: decode::<D> }
    }
}

fn encode<M: Message + 'static>(message: AnyMessage, buffer: &mut EncodeBuf<'_>) -> Result<(), Status> {
    PreallocEncoder::<M>::new().encode(unboxed(message), buffer)
}

fn decode<M: Message + Default + 'static>(buffer: &mut DecodeBuf<'_>) -> Result<Option<AnyMessage>, Status> {
    let message = CompactingDecoder::<M>::new().decode(buffer)?;
    Ok(message.map(boxed))
}

impl Codec for ErasedCodec {
    type Encode = AnyMessage;
    type Decode = AnyMessage;
    type Encoder = Self;
    type Decoder = Self;

    fn encoder(&mut self) -> Self {
        *self
    }

    fn decoder(&mut self) -> Self {
        *self
    }
}

impl Encoder for ErasedCodec {
    type Item = AnyMessage;
    type Error = Status;

    fn encode(&mut self, message: AnyMessage, buffer: &mut EncodeBuf<'_>) -> Result<(), Status> {
        (self.encode)(message, buffer)
    }
}

impl Decoder for ErasedCodec {
    type Item = AnyMessage;
    type Error = Status;

    fn decode(&mut self, buffer: &mut DecodeBuf<'_>) -> Result<Option<AnyMessage>, Status> {
        (self.decode)(buffer)
    }
}

#[cfg(test)]
mod tests {
    /// Fails if a new version of tonic's generator has escaped the rewriting in `build/erase.rs`.
    #[test]
    fn every_unary_call_is_erased() {
        let v1 = include_str!(concat!(env!("OUT_DIR"), "/busbar.v1.rs"));
        let ops = include_str!(concat!(env!("OUT_DIR"), "/busbar.ops.v1.rs"));

        for code in [v1, ops] {
            let methods = code.matches("tonic::server::UnaryService<").count();
            assert!(methods > 0);
            assert_eq!(code.matches("unary::call(").count(), methods);
            assert_eq!(code.matches("unary::erase(").count(), methods);
        }
    }
}
