//! The `Topics` service of `busbar.ops.v1`: translates requests about a topic's partitions, Raft groups and configs.

use std::sync::Arc;

use busbar_broker::service::{
    self, Broker,
    loss::{Consent, TopicChange},
    validate,
};
use busbar_machine::catalog::{ConfigChange, Growth, NewTopic};
use busbar_macros::grpc_service;
use busbar_proto::{
    Refusal, TopicName, TopicSelection,
    ops::{
        AddCompanionTopicRequest, AddCompanionTopicResponse, AlterTopicConfigsRequest, AnnounceDiscardRequest,
        AnnounceDiscardResponse, CheckTopicChangeRequest, CheckTopicChangeResponse, CreateTopicRequest,
        CreateTopicWithDefaultsRequest, DescribeTopicConfigsRequest, ExcludeFromPatternsRequest,
        ExcludeFromPatternsResponse, GetPartitionCountsRequest, GetPartitionCountsResponse, GetRemoteStatusRequest,
        GetRemoteStatusResponse, GrowTopicRequest, GrowTopicResponse, LinkTopicRequest, LinkTopicResponse,
        ListPartitionSetsRequest, ListPartitionSetsResponse, ListTopicAncestorsRequest, ListTopicAncestorsResponse,
        ListTopicLinksRequest, ListTopicLinksResponse, RenameTopicRequest, RenameTopicResponse, TopicConfigList,
        TrimTopicRequest, TrimTopicResponse, WatchTopicsRequest, WatchTopicsResponse,
        topics_server::{Topics, TopicsServer},
    },
    v1::CreateTopicResponse,
};
use futures::TryStreamExt as _;
use tonic::{Request, Response, Status, codegen::BoxStream};

use super::{admin_read::AdminRead, convert};
use crate::kafka::topic_configs;

/// A request holds at most a topic's name, a few numbers and its configs, or a reader's names and patterns.
const REQUEST_BYTES_MAX: usize = 32 << 10;

pub(super) fn server(broker: Arc<Broker>) -> TopicsServer<TopicsService> {
    TopicsServer::new(TopicsService { broker }).max_decoding_message_size(REQUEST_BYTES_MAX)
}

pub(super) struct TopicsService {
    broker: Arc<Broker>,
}

#[grpc_service]
impl Topics for TopicsService {
    /// `stated` names the settings in `create` that the caller has chosen, which no default may replace.
    async fn create_topic_with_defaults(
        &self,
        request: Request<CreateTopicWithDefaultsRequest>,
    ) -> Result<Response<CreateTopicResponse>, Status> {
        let (context, CreateTopicWithDefaultsRequest { create, configs, stated, .. }) = convert::split(request);
        let (name, wanted) = new_topic(create.unwrap_or_default())?;
        let wanted =
            topic_configs::configure_with_defaults(&self.broker, &context, (&name, wanted), &configs, &stated).await?;
        let created = self.broker.topics.create_with(&context, name, wanted).await?;
        Ok(Response::new(CreateTopicResponse { topic: Some(created) }))
    }

    async fn watch_topics(
        &self,
        request: Request<WatchTopicsRequest>,
    ) -> Result<Response<BoxStream<WatchTopicsResponse>>, Status> {
        let (context, request) = convert::split(request);
        let selection = TopicSelection::parse(&request.topics)?;
        let responses = self.broker.metadata.watch_patterns(context, selection).await?.map_err(Status::from);
        Ok(Response::new(Box::pin(responses) as BoxStream<_>))
    }

    async fn describe_topic_configs(
        &self,
        request: Request<DescribeTopicConfigsRequest>,
    ) -> Result<Response<TopicConfigList>, Status> {
        let read = AdminRead::begin(&self.broker, request.metadata()).await;
        let (context, request) = convert::split(request);
        read.respond(topic_configs::describe(&self.broker, &context, &request.name).await)
    }

    async fn alter_topic_configs(
        &self,
        request: Request<AlterTopicConfigsRequest>,
    ) -> Result<Response<TopicConfigList>, Status> {
        let (context, request) = convert::split(request);
        Ok(Response::new(topic_configs::alter(&self.broker, &context, &request).await?))
    }

    async fn get_remote_status(
        &self,
        request: Request<GetRemoteStatusRequest>,
    ) -> Result<Response<GetRemoteStatusResponse>, Status> {
        let (context, request) = convert::split(request);
        Ok(Response::new(self.broker.describe.remote_status(&context, convert::topic_id(&request.topic_id)?).await?))
    }

    async fn trim_topic(&self, request: Request<TrimTopicRequest>) -> Result<Response<TrimTopicResponse>, Status> {
        let (context, request) = convert::split(request);
        let id = convert::topic_id(&request.topic_id)?;
        Ok(Response::new(service::trim_topic(&self.broker, &context, id, &request).await?))
    }

    async fn grow_topic(&self, request: Request<GrowTopicRequest>) -> Result<Response<GrowTopicResponse>, Status> {
        let (context, request) = convert::split(request);
        let partitions = request.partitions;
        let raft_groups = chosen(request.raft_groups);
        let growth = Growth { partitions, raft_groups, ..Growth::default() };
        self.broker.topics.grow(&context, request.name, growth, Consent::of(request.allow_data_loss)).await?;
        Ok(Response::new(GrowTopicResponse::default()))
    }

    async fn rename_topic(
        &self,
        request: Request<RenameTopicRequest>,
    ) -> Result<Response<RenameTopicResponse>, Status> {
        let (context, request) = convert::split(request);
        Ok(Response::new(self.broker.renames.rename(&context, &request).await?))
    }

    async fn check_topic_change(
        &self,
        request: Request<CheckTopicChangeRequest>,
    ) -> Result<Response<CheckTopicChangeResponse>, Status> {
        let (context, request) = convert::split(request);
        let CheckTopicChangeRequest { name, retention_bytes, retention_ms, partitions, replicas, .. } = request;
        let settings = ConfigChange { retention_bytes, retention_ms, max_batch_bytes: None };
        self.broker.topics.check_change(&context, &name, TopicChange { settings, partitions, replicas }).await?;
        Ok(Response::new(CheckTopicChangeResponse::default()))
    }

    async fn get_partition_counts(
        &self,
        request: Request<GetPartitionCountsRequest>,
    ) -> Result<Response<GetPartitionCountsResponse>, Status> {
        let (context, request) = convert::split(request);
        let mut response = GetPartitionCountsResponse::default();
        response.counts = self.broker.topics.partition_counts(&context, convert::topic_id(&request.topic_id)?).await?;
        Ok(Response::new(response))
    }

    async fn link_topic(&self, request: Request<LinkTopicRequest>) -> Result<Response<LinkTopicResponse>, Status> {
        let (context, request) = convert::split(request);
        Ok(Response::new(self.broker.relations.link(&context, &request).await?))
    }

    async fn list_topic_links(
        &self,
        request: Request<ListTopicLinksRequest>,
    ) -> Result<Response<ListTopicLinksResponse>, Status> {
        let read = AdminRead::begin(&self.broker, request.metadata()).await;
        let (context, request) = convert::split(request);
        read.respond(self.broker.relations.links(&context, &request.topic).await)
    }

    async fn add_companion_topic(
        &self,
        request: Request<AddCompanionTopicRequest>,
    ) -> Result<Response<AddCompanionTopicResponse>, Status> {
        let (context, request) = convert::split(request);
        let topic = validate::topic_name(&request.topic)?;
        let companion = validate::topic_name(&request.companion)?;

        let mut response = AddCompanionTopicResponse::default();
        response.without_backup =
            self.broker.relations.add_companion(&context, topic.as_str(), companion.as_str()).await?;
        Ok(Response::new(response))
    }

    async fn exclude_from_patterns(
        &self,
        request: Request<ExcludeFromPatternsRequest>,
    ) -> Result<Response<ExcludeFromPatternsResponse>, Status> {
        let (context, request) = convert::split(request);
        let topic = validate::topic_name(&request.topic)?;

        let mut response = ExcludeFromPatternsResponse::default();
        response.still_matches = self.broker.relations.exclude_from_patterns(&context, topic.as_str()).await?;
        Ok(Response::new(response))
    }

    /// Only writes the audit record for dead letters that the client is about to mark as discarded.
    async fn announce_discard(
        &self,
        request: Request<AnnounceDiscardRequest>,
    ) -> Result<Response<AnnounceDiscardResponse>, Status> {
        let (context, request) = convert::split(request);
        let topic = validate::topic_name(&request.topic)?;

        self.broker.relations.announce_discard(&context, topic.as_str(), request.letters).await?;
        Ok(Response::new(AnnounceDiscardResponse::default()))
    }

    async fn list_topic_ancestors(
        &self,
        request: Request<ListTopicAncestorsRequest>,
    ) -> Result<Response<ListTopicAncestorsResponse>, Status> {
        let (context, request) = convert::split(request);
        let mut response = ListTopicAncestorsResponse::default();
        response.ancestors = self.broker.relations.ancestors(&context, convert::topic_id(&request.topic_id)?).await?;
        Ok(Response::new(response))
    }

    async fn list_partition_sets(
        &self,
        request: Request<ListPartitionSetsRequest>,
    ) -> Result<Response<ListPartitionSetsResponse>, Status> {
        let read = AdminRead::begin(&self.broker, request.metadata()).await;
        let (context, request) = convert::split(request);
        read.respond(self.broker.describe.partition_sets(&context, &request.name).await.map(|sets| {
            let mut response = ListPartitionSetsResponse::default();
            response.sets = sets;
            response
        }))
    }
}

fn new_topic(request: CreateTopicRequest) -> Result<(TopicName, NewTopic), Refusal> {
    let topic = request.topic.unwrap_or_default();
    let raft_groups = chosen(request.raft_groups);
    let name = validate::topic_name(&topic.name)?;
    let config = convert::topic_config(topic.config.as_ref())?;
    Ok((name, NewTopic { partitions: topic.partitions, config, raft_groups, ..NewTopic::default() }))
}

/// 0 leaves the number of Raft groups to the node.
fn chosen(raft_groups: u32) -> Option<u32> {
    (raft_groups > 0).then_some(raft_groups)
}
