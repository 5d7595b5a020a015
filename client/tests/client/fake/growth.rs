//! Growing topics. Only tests grow them: to a client's `GrowTopic` the fake responds like the first release.

use busbar_client::{Reason, Refusal};
use busbar_proto::ops::{
    GetPartitionCountsRequest, GetPartitionCountsResponse, ListPartitionSetsRequest, ListPartitionSetsResponse,
    PartitionSet, topics_server::Topics,
};
use tonic::{Request, Response, Status};

use super::{Cluster, Partition, service::Service};

impl Cluster {
    /// Adds partitions to a topic until it has `partitions`. Node 1 leads them.
    pub(crate) fn grow(&self, name: &str, partitions: usize) {
        self.edit_all(|state| {
            let topic = state.topics.get_mut(name).expect("the topic");
            topic.earlier_counts.push(topic.partitions.len() as u32);
            topic.partitions.resize_with(partitions, || Partition { leader: 1, epoch: 1, ..Default::default() });
        });
    }

    /// The values stored in each partition of a topic.
    pub(crate) fn values_by_partition(&self, name: &str) -> Vec<Vec<String>> {
        self.edit_all(|state| state.topics[name].partitions.iter().map(|partition| partition.log.values()).collect())
    }
}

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
        let topic = state.topics.values().find(|topic| topic.id[..] == request.get_ref().topic_id);
        let topic = topic.ok_or_else(|| Refusal::new(Reason::UnknownTopic, "no topic of that id"))?;
        let mut response = GetPartitionCountsResponse::default();
        response.counts = topic.earlier_counts.iter().copied().chain([topic.partitions.len() as u32]).collect();
        Ok(Response::new(response))
    }
}
