//! The history and the relations of topics. Only the client's own tests grow a topic.

use busbar_proto::{
    Reason, Refusal,
    ops::{
        AddCompanionTopicRequest, AddCompanionTopicResponse, GetPartitionCountsRequest, GetPartitionCountsResponse,
        ListPartitionSetsRequest, ListPartitionSetsResponse, ListTopicAncestorsRequest, ListTopicAncestorsResponse,
        PartitionSet, topics_server::Topics,
    },
};
use tonic::{Request, Response, Status};

use super::service::Service;

#[tonic::async_trait]
impl Topics for Service {
    async fn list_partition_sets(
        &self,
        _: Request<ListPartitionSetsRequest>,
    ) -> Result<Response<ListPartitionSetsResponse>, Status> {
        let mut response = ListPartitionSetsResponse::default();
        for partitions in &self.shared.state.lock().partition_sets {
            let mut set = PartitionSet::default();
            set.partitions.clone_from(partitions);
            response.sets.push(set);
        }
        if response.sets.is_empty() { Err(Status::unimplemented("an old broker")) } else { Ok(Response::new(response)) }
    }

    async fn get_partition_counts(
        &self,
        request: Request<GetPartitionCountsRequest>,
    ) -> Result<Response<GetPartitionCountsResponse>, Status> {
        let state = self.shared.state.lock();
        let topic = state.topics.values().find(|topic| topic.id == request.get_ref().topic_id);
        let topic = topic.ok_or_else(|| Refusal::new(Reason::UnknownTopic, "no topic of that id"))?;
        let mut response = GetPartitionCountsResponse::default();
        response.counts = topic.earlier_counts.iter().copied().chain([topic.partitions.len() as u32]).collect();
        Ok(Response::new(response))
    }

    /// The fake restores nothing, so no topic has an earlier id.
    async fn list_topic_ancestors(
        &self,
        _: Request<ListTopicAncestorsRequest>,
    ) -> Result<Response<ListTopicAncestorsResponse>, Status> {
        Ok(Response::new(ListTopicAncestorsResponse::default()))
    }

    /// Only backups read the relation, and the fake makes none.
    async fn add_companion_topic(
        &self,
        _: Request<AddCompanionTopicRequest>,
    ) -> Result<Response<AddCompanionTopicResponse>, Status> {
        Ok(Response::new(AddCompanionTopicResponse::default()))
    }
}
