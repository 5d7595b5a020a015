//! Implements a gRPC service's trait with async methods, at a fraction of `#[tonic::async_trait]`'s time to compile.
//!
//! Each method of such a trait has lifetime bounds. Under these bounds, the compiler can't cache its proof that a future
//! is `Send`, and a handler's future has thousands of types. So each body becomes an inherent method, and a function
//! without bounds boxes its future.

/// Use it as `#[apply(grpc_service)]` on the `impl` block. Associated types must come before the methods.
macro_rules! grpc_service {
    (
        impl $($trait:ident)::+ for $service:ident {
            $(type $stream:ident = $stream_type:ty;)*
            $(
                $(#[$attribute:meta])*
                async fn $method:ident(&$self:ident, $request:tt: $request_type:ty $(,)?) -> $result:ty $body:block
            )+
        }
    ) => {
        impl $service {
            $(
                $(#[$attribute])*
                async fn $method(&$self, $request: $request_type) -> $result $body
            )+
        }

        #[tonic::async_trait]
        impl $($trait)::+ for $service {
            $(type $stream = $stream_type;)*
            $(
                async fn $method(&self, request: $request_type) -> $result {
                    fn boxed(service: &$service, request: $request_type) -> futures::future::BoxFuture<'_, $result> {
                        Box::pin(service.$method(request))
                    }
                    boxed(self, request).await
                }
            )+
        }
    };
}

pub(super) use grpc_service;
