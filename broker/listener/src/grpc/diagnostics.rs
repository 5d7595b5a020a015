//! The `Diagnostics` service: translates requests for a node's clients, configuration, metrics and log.

use std::sync::Arc;

use busbar_broker::service::Broker;
use busbar_macros::grpc_service;
use busbar_proto::ops::{
    GetLogLevelRequest, GetNodeConfigRequest, GetNodeConfigResponse, GetNodeReportRequest, GetNodeReportResponse,
    ListClientsRequest, ListClientsResponse, LogLevelStatus, SetLogLevelRequest,
    diagnostics_server::{Diagnostics, DiagnosticsServer},
};
use tonic::{Request, Response, Status};

use super::convert;

const REQUEST_BYTES_MAX: usize = 64 << 10;

pub(super) struct DiagnosticsService {
    broker: Arc<Broker>,
}

pub(super) fn server(broker: Arc<Broker>) -> DiagnosticsServer<DiagnosticsService> {
    DiagnosticsServer::new(DiagnosticsService { broker }).max_decoding_message_size(REQUEST_BYTES_MAX)
}

#[grpc_service]
impl Diagnostics for DiagnosticsService {
    async fn list_clients(
        &self,
        request: Request<ListClientsRequest>,
    ) -> Result<Response<ListClientsResponse>, Status> {
        let (context, request) = convert::split(request);
        Ok(Response::new(self.broker.diagnostics.list_clients(&context, &request, &self.broker.policies).await?))
    }

    async fn get_node_config(
        &self,
        request: Request<GetNodeConfigRequest>,
    ) -> Result<Response<GetNodeConfigResponse>, Status> {
        let (context, _) = convert::split(request);
        Ok(Response::new(self.broker.diagnostics.config(&context).await?))
    }

    async fn get_node_report(
        &self,
        request: Request<GetNodeReportRequest>,
    ) -> Result<Response<GetNodeReportResponse>, Status> {
        let (context, _) = convert::split(request);
        let broker = self.broker.clone();
        Ok(Response::new(self.broker.diagnostics.report(&context, move || broker.monitoring.scrape()).await?))
    }

    async fn get_log_level(&self, request: Request<GetLogLevelRequest>) -> Result<Response<LogLevelStatus>, Status> {
        let (context, _) = convert::split(request);
        Ok(Response::new(self.broker.diagnostics.log_level(&context).await?))
    }

    async fn set_log_level(&self, request: Request<SetLogLevelRequest>) -> Result<Response<LogLevelStatus>, Status> {
        let (context, request) = convert::split(request);
        Ok(Response::new(self.broker.diagnostics.set_log_level(&context, request.raised).await?))
    }
}
