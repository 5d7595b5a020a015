//! The creation, the history, the relations and the trims of topics. Only the client's own tests grow a topic.

use busbar_proto::{
    Reason, Refusal, TopicSelection,
    derived::origin_of_dead_letters,
    ops::{
        AnnounceDiscardRequest, AnnounceDiscardResponse, CreateTopicWithDefaultsRequest, GetPartitionCountsRequest,
        GetPartitionCountsResponse, LinkTopicRequest, LinkTopicResponse, ListPartitionSetsRequest,
        ListPartitionSetsResponse, ListTopicAncestorsRequest, ListTopicAncestorsResponse, ListTopicLinksRequest,
        ListTopicLinksResponse, PartitionSet, TopicConfigChange, TopicLink, TopicRole, TrimTopicRequest,
        TrimTopicResponse, TrimmedPartition, WatchTopicsRequest, WatchTopicsResponse, topics_server::Topics,
    },
    topic_configs::{KEY_INDEX, LOCAL_RETENTION_BYTES, LOCAL_RETENTION_MS},
    v1,
};
use tonic::{Request, Response, Status, codegen::BoxStream};

use super::{access::unsupported, matching, service::Service, state::State};

/// The configs that change what clients see. The others concern only storage, so an application's code runs unchanged.
const UNSUPPORTED_CONFIG_PREFIXES: [&str; 4] = ["busbar.match.", "cleanup.", "max.message.", "message."];

#[tonic::async_trait]
impl Topics for Service {
    /// The fake has no defaults.
    async fn create_topic_with_defaults(
        &self,
        request: Request<CreateTopicWithDefaultsRequest>,
    ) -> Result<Response<v1::CreateTopicResponse>, Status> {
        let CreateTopicWithDefaultsRequest { create, configs, .. } = request.into_inner();
        let is_unsupported = |name: &str| UNSUPPORTED_CONFIG_PREFIXES.iter().any(|prefix| name.starts_with(prefix));
        if let Some(config) = configs.iter().find(|config| is_unsupported(&config.name)) {
            return Err(unsupported(&format!("the topic config {}", config.name)).into());
        }

        let request = create.and_then(|create| create.topic).unwrap_or_default();
        let key_index = states_key_index(&request, &configs)?;
        let create = |state: &mut State| state.create_checked(&request, key_index).map(|()| state.topic(&request.name));
        let topic = self.shared.edit(create)?;
        if self.shared.state.lock().disconnects_after_create {
            self.shared.disconnect.send_modify(|times| *times += 1);
            return std::future::pending().await;
        }
        Ok(Response::new(v1::CreateTopicResponse { topic }))
    }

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
        Ok(Response::new(response))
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

    async fn trim_topic(&self, request: Request<TrimTopicRequest>) -> Result<Response<TrimTopicResponse>, Status> {
        Ok(Response::new(self.shared.edit(|state| trim(state, request.get_ref()))?))
    }

    async fn list_topic_ancestors(
        &self,
        _: Request<ListTopicAncestorsRequest>,
    ) -> Result<Response<ListTopicAncestorsResponse>, Status> {
        let mut response = ListTopicAncestorsResponse::default();
        response.ancestors.clone_from(&self.shared.state.lock().ancestors);
        Ok(Response::new(response))
    }

    /// The fake has no audit log.
    async fn announce_discard(
        &self,
        _: Request<AnnounceDiscardRequest>,
    ) -> Result<Response<AnnounceDiscardResponse>, Status> {
        Ok(Response::new(AnnounceDiscardResponse::default()))
    }

    /// The fake has no backups, and no shadow's target is hidden from its patterns.
    async fn link_topic(&self, request: Request<LinkTopicRequest>) -> Result<Response<LinkTopicResponse>, Status> {
        let request = request.into_inner();
        let mut response = LinkTopicResponse::default();
        response.still_matches =
            request.role() != TopicRole::Shadow && !self.shared.edit(|state| state.exclude_if_empty(&request.topic));
        Ok(Response::new(response))
    }

    /// The fake knows only the owners of default dead-letter topics.
    async fn list_topic_links(
        &self,
        request: Request<ListTopicLinksRequest>,
    ) -> Result<Response<ListTopicLinksResponse>, Status> {
        let wanted = request.into_inner().topic;
        let state = self.shared.state.lock();
        let mut response = ListTopicLinksResponse::default();
        for name in state.topics.keys() {
            let Some(owner) = origin_of_dead_letters(name) else { continue };
            let mut link = TopicLink::default();
            link.topic.clone_from(name);
            link.moves_with_owner = state.topics.contains_key(owner);
            link.owner = if link.moves_with_owner { owner.to_owned() } else { String::new() };
            link.set_role(TopicRole::DeadLetters);
            if wanted.is_empty() || wanted == link.topic || wanted == link.owner {
                response.links.push(link);
            }
        }
        Ok(Response::new(response))
    }

    async fn watch_topics(
        &self,
        request: Request<WatchTopicsRequest>,
    ) -> Result<Response<BoxStream<WatchTopicsResponse>>, Status> {
        let selection = TopicSelection::parse(&request.get_ref().topics)?;
        Ok(Response::new(Box::pin(matching::watch(self.shared.clone(), selection))))
    }
}

/// Whether a new topic gets a key index. Refuses what a broker does not combine with one.
fn states_key_index(request: &v1::CreateTopicRequest, configs: &[TopicConfigChange]) -> Result<bool, Refusal> {
    let value = |name: &str| configs.iter().rfind(|config| config.name == name)?.value.as_deref().map(str::trim);
    if !value(KEY_INDEX).is_some_and(|value| value.eq_ignore_ascii_case("true")) {
        return Ok(false);
    }

    let is_limit = |name: &str| value(name).is_some_and(|value| value.parse::<u64>().is_ok());
    let rule = if request.config.unwrap_or_default().durability() == v1::Durability::Replicated {
        "needs durability fsync"
    } else if is_limit(LOCAL_RETENTION_BYTES) || is_limit(LOCAL_RETENTION_MS) {
        "can have no local retention"
    } else {
        return Ok(true);
    };
    Err(Refusal::new(Reason::InvalidArgument, format!("a topic with a key index {rule}")))
}

fn trim(state: &mut State, request: &TrimTopicRequest) -> Result<TrimTopicResponse, Refusal> {
    let topic = state.topics.values().find(|topic| topic.id == request.topic_id);
    if topic.is_some_and(|topic| topic.config().cleanup() == v1::Cleanup::Compact) {
        return Err(Refusal::new(Reason::FailedPrecondition, "the topic is compacted: publish tombstones instead"));
    }

    let mut response = TrimTopicResponse::default();
    for &partition in &request.partitions {
        let log = &mut state.by_id(&request.topic_id, partition)?.log;
        let wanted = match request.before_offset {
            Some(offset) if offset > log.end() => {
                return Err(Refusal::new(Reason::OffsetOutOfRange, "the offset is beyond the partition's end"));
            }
            Some(offset) if offset > log.stable_end() => {
                return Err(Refusal::new(Reason::FailedPrecondition, "a transaction is open below the offset"));
            }
            Some(offset) => offset,
            None => request.before_time_ms.and_then(|time_ms| log.first_record_at(time_ms)).unwrap_or(log.end()),
        };

        let mut trimmed = TrimmedPartition::default();
        trimmed.partition = partition;
        trimmed.previous_start = log.start;
        trimmed.log_start = wanted.min(log.stable_end()).max(log.start);
        trimmed.held_back = wanted > log.stable_end();
        if !request.dry_run {
            log.start = trimmed.log_start;
        }
        response.partitions.push(trimmed);
    }
    Ok(response)
}
