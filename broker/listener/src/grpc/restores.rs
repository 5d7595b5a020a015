//! The `Restores` service of `busbar.ops.v1`.
//!
//! `AdminRead` waits until this node has all committed metadata, or else marks the response as possibly stale.

use std::{sync::Arc, time::Duration};

use busbar_broker::service::Broker;
use busbar_macros::grpc_service;
use busbar_proto::{
    limits::MESSAGE_BYTES_MAX,
    ops::{
        DescribeBackupRequest, DescribeBackupResponse, ListRestoresRequest, ListRestoresResponse, PurgeDeletedRequest,
        PurgeDeletedResponse, RestoreRequest, StartRestoreResponse, TakeOverBucketRequest, TakeOverBucketResponse,
        UploadAllRequest, UploadAllResponse,
        restores_server::{Restores, RestoresServer},
    },
};
use tonic::{Request, Response, Status};

use super::{admin_read::AdminRead, convert};

/// A request holds a URL and names of topics.
const REQUEST_BYTES_MAX: usize = 1 << 20;

pub(super) fn server(broker: Arc<Broker>) -> RestoresServer<RestoresService> {
    RestoresServer::new(RestoresService { broker })
        .max_decoding_message_size(REQUEST_BYTES_MAX)
        .max_encoding_message_size(MESSAGE_BYTES_MAX)
}

pub(super) struct RestoresService {
    broker: Arc<Broker>,
}

#[grpc_service]
impl Restores for RestoresService {
    async fn restore(&self, request: Request<RestoreRequest>) -> Result<Response<StartRestoreResponse>, Status> {
        let (context, request) = convert::split(request);
        Ok(Response::new(self.broker.restores.start(&context, request).await?))
    }

    async fn purge_deleted(
        &self,
        request: Request<PurgeDeletedRequest>,
    ) -> Result<Response<PurgeDeletedResponse>, Status> {
        let (context, request) = convert::split(request);
        Ok(Response::new(self.broker.restores.purge_deleted(&context, &request.topic).await?))
    }

    async fn take_over_bucket(
        &self,
        request: Request<TakeOverBucketRequest>,
    ) -> Result<Response<TakeOverBucketResponse>, Status> {
        let (context, request) = convert::split(request);
        Ok(Response::new(self.broker.restores.take_over(&context, request.dry_run).await?))
    }

    async fn upload_all(&self, request: Request<UploadAllRequest>) -> Result<Response<UploadAllResponse>, Status> {
        let (context, request) = convert::split(request);
        let timeout = Duration::from_millis(request.timeout_ms);
        Ok(Response::new(self.broker.uploads.upload_all(&context, timeout).await?))
    }

    async fn describe_backup(
        &self,
        request: Request<DescribeBackupRequest>,
    ) -> Result<Response<DescribeBackupResponse>, Status> {
        let read = AdminRead::begin(&self.broker, request.metadata()).await;
        let (context, _) = convert::split(request);
        read.respond(self.broker.uploads.describe(&context).await)
    }

    async fn list_restores(
        &self,
        request: Request<ListRestoresRequest>,
    ) -> Result<Response<ListRestoresResponse>, Status> {
        let read = AdminRead::begin(&self.broker, request.metadata()).await;
        let (context, request) = convert::split(request);
        let restores = &self.broker.restores;
        read.respond(if request.deleted {
            restores.list_deleted(&context).await
        } else {
            restores.list(&context).await
        })
    }
}
