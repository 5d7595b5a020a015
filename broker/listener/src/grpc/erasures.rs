//! The `Erasures` service of `busbar.ops.v1`.

use std::sync::Arc;

use busbar_broker::service::Broker;
use busbar_macros::grpc_service;
use busbar_proto::{
    limits::{ERASE_KEY_BYTES_MAX, MESSAGE_BYTES_MAX},
    ops::{
        EraseRequest, EraseResponse, ErasureReceipt, GetErasureRequest, ListErasuresRequest, ListErasuresResponse,
        erasures_server::{Erasures, ErasuresServer},
    },
};
use tonic::{Request, Response, Status};

use super::{admin_read::AdminRead, convert};

/// Above the limit on keys, so that the handler's error names that limit.
const REQUEST_BYTES_MAX: usize = 2 * ERASE_KEY_BYTES_MAX;

pub(super) fn server(broker: Arc<Broker>) -> ErasuresServer<ErasuresService> {
    ErasuresServer::new(ErasuresService { broker })
        .max_decoding_message_size(REQUEST_BYTES_MAX)
        .max_encoding_message_size(MESSAGE_BYTES_MAX)
}

pub(super) struct ErasuresService {
    broker: Arc<Broker>,
}

#[grpc_service]
impl Erasures for ErasuresService {
    async fn erase(&self, request: Request<EraseRequest>) -> Result<Response<EraseResponse>, Status> {
        let (context, request) = convert::split(request);
        Ok(Response::new(self.broker.erasures.erase(&context, &request).await?))
    }

    async fn get_erasure(&self, request: Request<GetErasureRequest>) -> Result<Response<ErasureReceipt>, Status> {
        let read = AdminRead::begin(&self.broker, request.metadata()).await;
        let (context, request) = convert::split(request);
        read.respond(self.broker.erasures.receipt(&context, request.id).await)
    }

    async fn list_erasures(
        &self,
        request: Request<ListErasuresRequest>,
    ) -> Result<Response<ListErasuresResponse>, Status> {
        let read = AdminRead::begin(&self.broker, request.metadata()).await;
        let (context, request) = convert::split(request);
        read.respond(self.broker.erasures.list(&context, &request.topic_id).await)
    }
}
