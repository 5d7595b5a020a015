//! Metadata: the nodes, and the leaders of topics. It also creates topics on first use.

use std::{
    collections::{BTreeSet, HashSet},
    time::Duration,
};

use busbar_broker::{
    cluster::read_barrier::ReadWait,
    service::{
        metadata::KafkaNode,
        topic_lookup::{TopicKey, TopicLookup},
        validate,
    },
};
use busbar_kafka::{ErrorCode, Uuid, messages::metadata::*};
use busbar_machine::catalog::{Access, NewTopic, RESERVED_NAMES};
use busbar_proto::{NodeId, PartitionId, Reason, Refusal, Term, TopicId, TopicName, v1};

use super::{Call, authorized, topic_configs, topic_list, topics};

/// The most topics that one request creates. A client asks again for the others.
const CREATIONS_MAX: usize = 32;
/// How long a request waits for the topics that it creates, and for their leaders.
const CREATION_WAIT: Duration = Duration::from_secs(3);

type Described = Result<v1::Topic, (TopicKey, ErrorCode)>;

pub(super) async fn metadata(call: &Call, mut request: MetadataRequest) -> MetadataResponse {
    // Version 0 has no null, and asks for all topics with an empty list.
    request.topics.take_if(|topics| call.version == 0 && topics.is_empty());
    // An admin client expects to see a topic that it has just created through another node, so this node's catalog
    // catches up first. A connection that produces or fetches is spared the wait, which would hold up its records.
    if !call.carries_records && may_be_administrative(call, &request) {
        call.broker.before_read(ReadWait::WhileLed).await;
    }
    from_this_node(call, request).await
}

/// Whether the request may come from an admin client, and so should wait for a current catalog. A request does not say
/// who sends it. Admin clients list all topics, or name some and forbid their creation. Others ask as a producer does,
/// and wait only for a topic that this node lacks.
fn may_be_administrative(call: &Call, request: &MetadataRequest) -> bool {
    let is_missing = |name: &str| call.broker.catalog().read(|catalog| catalog.topics().by_name(name).is_none());
    let is_visible = |name: &str| call.allows(Access::DescribeTopic(name));
    match &request.topics {
        None => true,
        Some(topics) if !request.allow_auto_topic_creation => !topics.is_empty(),
        Some(topics) => topics.iter().filter_map(|it| it.name.as_deref()).any(|it| is_missing(it) && is_visible(it)),
    }
}

/// The response by the catalog as this node has it now.
pub(super) async fn from_this_node(call: &Call, request: MetadataRequest) -> MetadataResponse {
    let handler = &call.broker.metadata;
    let mut internal = BTreeSet::new();
    let described: Vec<Described> = match request.topics {
        None => {
            let mut listed = handler.visible_topics(&call.context);
            internal = topic_list::conceal(call, &mut listed);
            listed.into_iter().map(Ok).collect()
        }
        Some(wanted) => {
            let may_create = request.allow_auto_topic_creation && call.broker.config().kafka.auto_create_topics;
            describe_all(call, wanted, may_create).await
        }
    };

    // A node that has just started must not name an epoch below those that it has named before.
    if described.iter().flatten().any(|topic| lacks_an_epoch(call, topic)) {
        handler.wait_for_leader_lists().await;
    }
    handler.wait_for_displaced().await;
    let nodes = handler.kafka_nodes(&call.context);
    let mut response = MetadataResponse {
        cluster_id: handler.identify().await.1,
        controller_id: handler.kafka_controller(&nodes),
        topics: described.into_iter().map(|described| topic(call, described, &nodes)).collect(),
        brokers: nodes.into_iter().map(broker).collect(),
        ..Default::default()
    };

    for topic in &mut response.topics {
        topic.is_internal = internal.contains(&TopicId::from_bytes(topic.topic_id.0));
    }
    if request.include_topic_authorized_operations {
        for topic in response.topics.iter_mut().filter(|topic| topic.error_code.is_ok()) {
            topic.topic_authorized_operations = authorized::on_topic(call, topic.name.as_deref().unwrap_or_default());
        }
    }
    if request.include_cluster_authorized_operations {
        response.cluster_authorized_operations = authorized::on_cluster(call);
    }
    response
}

async fn describe_all(call: &Call, wanted: Vec<MetadataRequestTopic>, may_create: bool) -> Vec<Described> {
    let mut lookup = call.broker.metadata.lookup(&call.context, |name| Access::DescribeTopic(name));
    let mut seen = HashSet::new();
    let mut described = Vec::new();
    for MetadataRequestTopic { topic_id, name } in wanted {
        let key = topics::key(!topic_id.is_zero(), name.as_deref().unwrap_or_default(), topic_id);
        if seen.insert(key.clone()) {
            described.push(describe(&mut lookup, key).await);
        }
    }

    if may_create {
        let creations = described.iter_mut().filter(|described| missing_name(described).is_some());
        let creations: Vec<_> = creations.take(CREATIONS_MAX).map(|missing| create(call, missing)).collect();
        futures::future::join_all(creations).await;
    }
    described
}

async fn describe(lookup: &mut TopicLookup<'_>, key: TopicKey) -> Described {
    if matches!(&key, TopicKey::Name(name) if name.parse::<TopicName>().is_err()) {
        return Err((key, ErrorCode::INVALID_TOPIC_EXCEPTION));
    }
    let deleted = || Refusal::new(Reason::UnknownTopic, "the topic was deleted");
    let found = lookup.find(&key).await.and_then(|topic| topic.describe().ok_or_else(deleted));
    found.map_err(|refusal| {
        let code = code(&refusal, &key);
        (key, code)
    })
}

fn code(refusal: &Refusal, key: &TopicKey) -> ErrorCode {
    // The code that makes every client ask again.
    if refusal.reason.is_retryable() { ErrorCode::LEADER_NOT_AVAILABLE } else { topics::code(refusal, key) }
}

/// The name of a topic that does not exist and could be created. Tools ask for Kafka's internal topics, which can't.
fn missing_name(described: &Described) -> Option<&str> {
    match described {
        Err((TopicKey::Name(name), ErrorCode::UNKNOWN_TOPIC_OR_PARTITION)) if !RESERVED_NAMES.contains(&&**name) => {
            Some(name)
        }
        _ => None,
    }
}

/// Creates a missing topic and describes it again. Waiting for its leaders saves the client a round of backoff.
async fn create(call: &Call, missing: &mut Described) {
    let Some(name) = missing_name(missing).map(str::to_owned) else { return };
    let key = TopicKey::Name(name.as_str().into());
    let created = async {
        auto_create(call, &name).await?;
        call.broker.metadata.wait_for_leaders(&name).await;
        Ok::<(), Refusal>(())
    };
    *missing = match tokio::time::timeout(CREATION_WAIT, created).await {
        Ok(Err(refusal)) => Err((key.clone(), code(&refusal, &key))),
        _ => describe(&mut call.broker.metadata.lookup(&call.context, |name| Access::DescribeTopic(name)), key).await,
    };
}

/// Succeeds also if another client was first.
async fn auto_create(call: &Call, name: &str) -> Result<(), Refusal> {
    let Call { broker, context, .. } = call;
    // A producer that has missed a rename would fill a new topic that nobody reads.
    if broker.catalog().read(|catalog| catalog.topics().renamed_from(name).is_some()) {
        return Err(Refusal::new(Reason::UnknownTopic, "the topic was renamed"));
    }

    let name = validate::topic_name(name)?;
    let wanted = NewTopic { partitions: broker.config().kafka.default_partitions, ..NewTopic::default() };
    let wanted = topic_configs::configure_with_defaults(broker, context, (&name, wanted), &[], &[]).await?;
    match broker.topics.create_with(context, name, wanted).await {
        Err(refusal) if refusal.reason != Reason::TopicExists => Err(refusal),
        _ => Ok(()),
    }
}

fn broker(KafkaNode { id, address, rack }: KafkaNode) -> MetadataResponseBroker {
    MetadataResponseBroker { node_id: id, host: address.host().to_owned(), port: address.port().into(), rack }
}

/// Whether a partition has had no leader that this node has heard of.
fn lacks_an_epoch(call: &Call, topic: &v1::Topic) -> bool {
    let Some(id) = TopicId::from_slice(&topic.id) else { return false };
    let mut leaderless = topic.partitions.iter().filter(|it| it.leader == 0);
    leaderless.any(|it| call.broker.metadata.reported_term(id, PartitionId::new(it.partition)).is_none())
}

fn topic(call: &Call, described: Described, nodes: &[KafkaNode]) -> MetadataResponseTopic {
    match described {
        Ok(mut topic) => {
            let id: [u8; 16] = topic.id.as_ref().try_into().unwrap_or_default();
            // Clients ignore an entry whose epoch has gone back, and would keep the former leader.
            for leaderless in topic.partitions.iter_mut().filter(|it| it.leader == 0) {
                let last =
                    call.broker.metadata.last_term(TopicId::from_bytes(id), PartitionId::new(leaderless.partition));
                leaderless.epoch = last.map_or(0, Term::get);
            }

            let in_sync = |number| call.broker.metadata.in_sync(TopicId::from_bytes(id), PartitionId::new(number));
            MetadataResponseTopic {
                topic_id: Uuid(id),
                partitions: topic.partitions.iter().map(|it| partition(it, &in_sync(it.partition), nodes)).collect(),
                name: Some(topic.name),
                ..Default::default()
            }
        }
        Err((TopicKey::Name(name), error_code)) => {
            MetadataResponseTopic { error_code, name: Some(name.as_ref().to_owned()), ..Default::default() }
        }
        Err((TopicKey::Id(id), error_code)) => {
            MetadataResponseTopic { error_code, name: None, topic_id: Uuid(*id.as_bytes()), ..Default::default() }
        }
    }
}

fn partition(partition: &v1::Partition, in_sync: &[NodeId], nodes: &[KafkaNode]) -> MetadataResponsePartition {
    let is_live = |id: &i32| nodes.binary_search_by_key(id, |node| node.id).is_ok();
    let replica_nodes: Vec<i32> = partition.replicas.iter().filter_map(|id| i32::try_from(*id).ok()).collect();
    let isr_nodes = in_sync.iter().filter_map(|id| i32::try_from(id.get()).ok()).filter(is_live).collect();
    let offline_replicas = replica_nodes.iter().copied().filter(|id| !is_live(id)).collect();
    let (error_code, leader_id) = match i32::try_from(partition.leader).ok().filter(is_live) {
        Some(leader) => (ErrorCode::NONE, leader),
        None => (ErrorCode::LEADER_NOT_AVAILABLE, -1),
    };

    // An unknown epoch is 0, which a client that knows more ignores. At -1, librdkafka forgets its epoch. It then
    // validates its position while a Fetch is in flight, and can read that Fetch's records twice.
    let leader_epoch = topics::epoch(Term::new(partition.epoch));
    let partition_index = partition.partition.cast_signed();
    MetadataResponsePartition {
        error_code,
        partition_index,
        leader_id,
        leader_epoch,
        replica_nodes,
        isr_nodes,
        offline_replicas,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_partition_without_a_live_leader_still_has_an_epoch() {
        for (leader, epoch) in [(0, 0), (2, 7)] {
            let described = partition(&v1::Partition { partition: 0, leader, epoch, replicas: vec![2] }, &[], &[]);
            assert_eq!((described.error_code, described.leader_id), (ErrorCode::LEADER_NOT_AVAILABLE, -1));
            assert_eq!(u64::try_from(described.leader_epoch), Ok(epoch));
        }
    }
}
