//! A node's service `Admin`. A topic may have any number of replicas, so that an application's code runs unchanged.

use busbar_delivery::dead_letter::batch_limit_for;
use busbar_proto::{
    Reason, Refusal, TopicName,
    derived::DerivedTopic,
    limits,
    v1::{self, admin_server::Admin},
};
use tonic::{Request, Response, Status};

use super::{
    NAME, State,
    access::unsupported,
    service::Service,
    state::{Topic, unknown_topic},
};

impl State {
    pub(super) fn create_checked(&mut self, request: &v1::CreateTopicRequest, key_index: bool) -> Result<(), Refusal> {
        let v1::CreateTopicRequest { name, partitions, config } = request;
        name.parse::<TopicName>().map_err(|error| Refusal::new(Reason::InvalidName, error.to_string()))?;
        if !(1..=limits::PARTITIONS_PER_TOPIC_MAX).contains(partitions) {
            let message = format!("a topic has 1 to {} partitions, not {partitions}", limits::PARTITIONS_PER_TOPIC_MAX);
            return Err(Refusal::new(Reason::InvalidArgument, message));
        }

        if self.topics.contains_key(name) {
            return Err(Refusal::new(Reason::TopicExists, format!("topic {name:?} exists")));
        }

        if let Some(refusal) = &self.creation_refusal
            && config.is_some_and(|config| config.replicas > 1)
        {
            return Err(refusal.clone());
        }

        self.create(name, *partitions, config.unwrap_or_default()).key_index = key_index;
        self.follow_patterns();
        // Members outlive the deletion of their topic, and read the next one with its name.
        for group in Vec::from_iter(self.coordinator.groups.keys().cloned()) {
            if self.group(&group).members.values().any(|member| member.topics.contains(name)) {
                self.rebalance(&group);
            }
        }

        Ok(())
    }

    fn delete(&mut self, name: &str) -> Result<(), Refusal> {
        self.topics.remove(name).ok_or_else(|| unknown_topic(name))?;
        // A new topic with that name must not inherit the offsets.
        for group in Vec::from_iter(self.coordinator.groups.keys().cloned()) {
            self.group(&group).committed.retain(|(topic, _), _| topic != name);
            self.rebalance(&group);
        }
        for queue in self.queues.values_mut() {
            queue.has_begun |= queue.partitions.keys().any(|(topic, _)| topic == name);
            queue.partitions.retain(|(topic, _), _| topic != name);
        }
        self.follow_patterns();
        Ok(())
    }

    fn alter(&mut self, request: &v1::AlterTopicRequest) -> Result<Option<v1::Topic>, Refusal> {
        let topic = self.topics.get_mut(&request.name).ok_or_else(|| unknown_topic(&request.name))?;
        topic.limit_batches(request.max_batch_bytes.unwrap_or(topic.max_batch_bytes));
        topic.config.retention_bytes = request.retention_bytes.unwrap_or(topic.config.retention_bytes);
        topic.config.retention_ms = request.retention_ms.unwrap_or(topic.config.retention_ms);
        topic.changes += 1;

        if let Some(bytes) = request.max_batch_bytes {
            self.raise_batch_limits(&request.name, batch_limit_for(bytes));
        }
        Ok(self.topic(&request.name))
    }

    /// Makes room in the default dead-letter topic and the replay topics of `origin`.
    fn raise_batch_limits(&mut self, origin: &str, needed: u32) {
        for (name, topic) in &mut self.topics {
            let has_its_records = matches!(
                DerivedTopic::of(name),
                Some(DerivedTopic::DeadLetters { origin: of } | DerivedTopic::Replays { origin: of, .. }) if of == origin
            );
            if has_its_records && topic.config().max_batch_bytes < needed {
                topic.limit_batches(needed);
                topic.changes += 1;
            }
        }
    }

    fn partition_states(&self, topic: &Topic) -> impl Iterator<Item = v1::PartitionState> {
        (0..).zip(&topic.partitions).map(|(number, partition)| v1::PartitionState {
            partition: number,
            leader: partition.leader,
            epoch: partition.epoch,
            replicas: self.replicas(),
            in_sync: self.replicas(),
            log_start: partition.log.start,
            high_watermark: partition.log.end(),
            tombstone_horizon: partition.log.tombstone_horizon,
            ..Default::default()
        })
    }

    fn describe_cluster(&self) -> v1::DescribeClusterResponse {
        let states = || self.topics.values().flat_map(|topic| self.partition_states(topic));
        let nodes = self.nodes().map(|node| v1::NodeState {
            leaders: states().filter(|state| state.leader == node.id).count() as u32,
            replicas: states().filter(|state| state.replicas.contains(&node.id)).count() as u32,
            answered: true,
            node: Some(node),
        });

        let partitions = self.topics.iter().flat_map(|(name, topic)| {
            self.partition_states(topic)
                .map(|state| v1::TopicPartitionState { topic: name.clone(), state: Some(state) })
        });

        v1::DescribeClusterResponse {
            cluster: NAME.to_owned(),
            catalog_leader: 1,
            nodes: nodes.collect(),
            partitions: partitions.collect(),
            version: env!("CARGO_PKG_VERSION").to_owned(),
        }
    }
}

#[tonic::async_trait]
impl Admin for Service {
    async fn create_topic(
        &self,
        _: Request<v1::CreateTopicRequest>,
    ) -> Result<Response<v1::CreateTopicResponse>, Status> {
        Err(unsupported("creating a topic without the cluster's defaults").into())
    }

    async fn delete_topic(
        &self,
        request: Request<v1::DeleteTopicRequest>,
    ) -> Result<Response<v1::DeleteTopicResponse>, Status> {
        self.shared.edit(|state| state.delete(&request.get_ref().name))?;
        Ok(Response::new(v1::DeleteTopicResponse::default()))
    }

    async fn alter_topic(
        &self,
        request: Request<v1::AlterTopicRequest>,
    ) -> Result<Response<v1::AlterTopicResponse>, Status> {
        let topic = self.shared.edit(|state| state.alter(request.get_ref()))?;
        Ok(Response::new(v1::AlterTopicResponse { topic }))
    }

    async fn list_topics(&self, _: Request<v1::ListTopicsRequest>) -> Result<Response<v1::ListTopicsResponse>, Status> {
        let state = self.shared.state.lock();
        let topics = state.topics.keys().filter_map(|name| state.topic(name)).collect();
        Ok(Response::new(v1::ListTopicsResponse { topics }))
    }

    async fn describe_topic(
        &self,
        request: Request<v1::DescribeTopicRequest>,
    ) -> Result<Response<v1::DescribeTopicResponse>, Status> {
        let name = request.into_inner().name;
        let state = self.shared.state.lock();
        let topic = state.topics.get(&name).ok_or_else(|| unknown_topic(&name))?;
        let partitions = state.partition_states(topic).collect();

        Ok(Response::new(v1::DescribeTopicResponse {
            name,
            id: topic.id.clone(),
            config: Some(topic.config()),
            partitions,
            key_index: topic.key_index,
            group_retention: None,
        }))
    }

    async fn describe_cluster(
        &self,
        _: Request<v1::DescribeClusterRequest>,
    ) -> Result<Response<v1::DescribeClusterResponse>, Status> {
        Ok(Response::new(self.shared.state.lock().describe_cluster()))
    }

    async fn describe_replicas(
        &self,
        _: Request<v1::DescribeReplicasRequest>,
    ) -> Result<Response<v1::DescribeReplicasResponse>, Status> {
        let state = self.shared.state.lock();
        let replicas = state.topics.values().flat_map(|topic| {
            let here = state.partition_states(topic).filter(|partition| partition.replicas.contains(&self.node));
            here.map(|partition| v1::ReplicaState {
                topic_id: topic.id.clone(),
                partition: partition.partition,
                is_leader: partition.leader == self.node,
                leader: partition.leader,
                epoch: partition.epoch,
                log_start: partition.log_start,
                high_watermark: partition.high_watermark,
                in_sync: partition.in_sync,
                ..Default::default()
            })
        });
        Ok(Response::new(v1::DescribeReplicasResponse { replicas: replicas.collect() }))
    }

    async fn move_partition(
        &self,
        _: Request<v1::MovePartitionRequest>,
    ) -> Result<Response<v1::MovePartitionResponse>, Status> {
        Err(unsupported("moving partitions").into())
    }

    async fn drain_node(&self, _: Request<v1::DrainNodeRequest>) -> Result<Response<v1::DrainNodeResponse>, Status> {
        Err(unsupported("draining nodes").into())
    }

    async fn remove_node(&self, _: Request<v1::RemoveNodeRequest>) -> Result<Response<v1::RemoveNodeResponse>, Status> {
        Err(unsupported("removing nodes").into())
    }
}
