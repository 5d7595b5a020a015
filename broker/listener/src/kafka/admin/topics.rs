//! Creating, growing and deleting topics.

use busbar_broker::service::{loss::Consent, topic_configs::TopicConfigs, validate};
use busbar_kafka::{
    ErrorCode, Uuid,
    messages::{
        create_partitions::{
            CreatePartitionsRequest, CreatePartitionsResponse, CreatePartitionsTopic, CreatePartitionsTopicResult,
        },
        create_topics::{
            CreatableTopic, CreatableTopicConfigs, CreatableTopicResult, CreateTopicsRequest, CreateTopicsResponse,
        },
        delete_topics::{DeletableTopicResult, DeleteTopicState, DeleteTopicsRequest, DeleteTopicsResponse},
    },
};
use busbar_machine::catalog::{Access, Growth, NewTopic, Operation, Topic, TopicConfig};
use busbar_proto::{NodeId, Reason, Refusal, TopicId, limits};

use super::{Failure, check_described, configs, distinct, error_fields, for_each, nodes};
use crate::kafka::Call;

/// Java's admin client has no backoff for a change above a quota: only the response's throttle time spaces the retries.
/// That time holds up the whole connection, so it is short.
const QUOTA_THROTTLE_MS: i32 = 1000;

pub(in crate::kafka) async fn create(call: &Call, request: CreateTopicsRequest) -> CreateTopicsResponse {
    let validate_only = request.validate_only;
    let topics = distinct(request.topics, |topic| topic.name.clone());
    let count = topics.len();
    let topics = for_each(topics, |(topic, is_unique)| async move {
        let is_valid = check_described(count).and(is_unique);
        let created = async {
            is_valid?;
            create_one(call, &topic, validate_only).await
        };
        created.await.unwrap_or_else(|Failure { code, message }| CreatableTopicResult {
            name: topic.name.clone(),
            error_code: code,
            error_message: Some(message),
            ..Default::default()
        })
    });

    let topics = topics.await;
    CreateTopicsResponse { throttle_time_ms: throttle_time_ms(topics.iter().map(|topic| topic.error_code)), topics }
}

fn throttle_time_ms(mut codes: impl Iterator<Item = ErrorCode>) -> i32 {
    if codes.any(|code| code == ErrorCode::THROTTLING_QUOTA_EXCEEDED) { QUOTA_THROTTLE_MS } else { 0 }
}

/// Creates one topic, or only checks that it could be created. The result shows the topic's layout and configs to a
/// caller that may describe them.
async fn create_one(call: &Call, topic: &CreatableTopic, validate_only: bool) -> Result<CreatableTopicResult, Failure> {
    let topics = &call.broker.topics;
    // A denial comes before any fault of the request.
    let access = Access::CreateTopic(&topic.name);
    if !call.allows(access) {
        call.broker.authorizer.require(&call.context, access).await.map_err(Failure::of_topic)?;
    }

    let name = validate::topic_name(&topic.name).map_err(Failure::of_topic)?;
    let mut wanted = layout(topic, call.broker.config().kafka.default_partitions)?;
    let defaults = topics.defaults(&call.context, &name).await.map_err(Failure::of_topic)?;

    // 0 replicas stands for the default, and may remain in `wanted`. The checks and the response need an actual count.
    if wanted.config.replicas == 0 {
        wanted.config.replicas = topics.unstated_replicas(&name, defaults.replicas().unwrap_or(0));
    }
    let replicas = if wanted.config.replicas > 0 { wanted.config.replicas } else { topics.default_replicas() };

    let base = TopicConfig { replicas, ..TopicConfig::default() };
    let mut configs = TopicConfigs::new(call.broker.config(), base);
    let entries = topic.configs.iter().map(|entry| (entry.name.as_str(), entry.value.as_deref()));
    let invalid_config = |refusal| Failure::of_topic_or(ErrorCode::INVALID_CONFIG, refusal);
    configs.replace(entries).map_err(invalid_config)?;
    // The topic's properties are its explicit configs, so they are taken before the defaults are filled in.
    wanted.properties = configs.overrides().clone();
    defaults.fill(name.as_str(), &mut configs, &[]).map_err(invalid_config)?;
    let config = configs.checked_settings().map_err(invalid_config)?;
    wanted.config = TopicConfig { replicas: wanted.config.replicas, ..config };

    // All else that could be invalid was checked above.
    let invalid = invalid_replicas_code(&wanted.assignments);
    let partitions = wanted.partitions;
    let created = if validate_only {
        let checked = topics.check_creation(&call.context, &name, &wanted).await;
        checked.and_then(|()| topics.check_quota(&name, wanted.partitions)).map(|()| None)
    } else {
        topics.create_with(&call.context, name, wanted).await.map(Some)
    };
    let created = created.map_err(|refusal| Failure::of_topic_or(invalid, refusal))?;

    let id = created.and_then(|created| TopicId::from_slice(&created.id));
    let shown = configs::topic_entries(&configs).into_iter().map(|entry| CreatableTopicConfigs {
        name: entry.name.to_owned(),
        config_source: entry.source as i8,
        read_only: entry.is_read_only,
        value: entry.value,
        is_sensitive: false,
    });
    let result = CreatableTopicResult {
        name: topic.name.clone(),
        topic_id: id.map_or(Uuid::ZERO, |id| Uuid(*id.as_bytes())),
        error_message: configs::report_change(&topic.name, &configs, configs.cap_warning(), validate_only),
        ..Default::default()
    };
    if !call.allows(Access::OnTopic(Operation::DescribeConfigs, &topic.name)) {
        return Ok(CreatableTopicResult { topic_config_error_code: ErrorCode::TOPIC_AUTHORIZATION_FAILED, ..result });
    }
    Ok(CreatableTopicResult {
        num_partitions: partitions as i32,
        replication_factor: replicas as i16,
        configs: Some(shown.collect()),
        ..result
    })
}

/// The code for replicas that can't be placed, which depends on whether the request has assigned them itself.
fn invalid_replicas_code(assignments: &[Vec<NodeId>]) -> ErrorCode {
    if assignments.is_empty() { ErrorCode::INVALID_REPLICATION_FACTOR } else { ErrorCode::INVALID_REPLICA_ASSIGNMENT }
}

/// The partitions and replicas that a request asks for: by number, where -1 is the default, or by assignments.
fn layout(topic: &CreatableTopic, default_partitions: u32) -> Result<NewTopic, Failure> {
    let mut assigned: Vec<_> = topic.assignments.iter().collect();
    assigned.sort_by_key(|assignment| assignment.partition_index);
    let (partitions, replicas) = match (assigned.first(), topic.num_partitions, topic.replication_factor) {
        (None, partitions, replicas) => (i64::from(partitions), i64::from(replicas)),
        (Some(first), -1, -1) => (assigned.len() as i64, first.broker_ids.len() as i64),
        (Some(_), ..) => {
            return Err(Failure::invalid_request(
                "with assignments, the partitions and the replication factor must be -1",
            ));
        }
    };
    if !assigned.iter().zip(0..).all(|(it, index)| it.partition_index == index && !it.broker_ids.is_empty()) {
        let message = "assign nodes to each partition once, from partition 0 and without gaps";
        return Err(Failure::new(ErrorCode::INVALID_REPLICA_ASSIGNMENT, message));
    }

    let count = |what: &str, found: i64, default: u32, max: u32, code: ErrorCode| match u32::try_from(found) {
        Ok(count) if (1..=max).contains(&count) => Ok(count),
        _ if found == -1 => Ok(default),
        _ => Err(Failure::new(code, format!("{what} is {found}: it may be 1 to {max}, or -1 for the default"))),
    };
    let partitions_max = limits::PARTITIONS_PER_TOPIC_MAX;
    let replicas_max = limits::REPLICAS_MAX;
    let replicas = count("the replication factor", replicas, 0, replicas_max, ErrorCode::INVALID_REPLICATION_FACTOR)?;
    let invalid = ErrorCode::INVALID_PARTITIONS;
    Ok(NewTopic {
        partitions: count("the number of partitions", partitions, default_partitions, partitions_max, invalid)?,
        config: TopicConfig { replicas, ..TopicConfig::default() },
        assignments: assigned.iter().map(|assignment| nodes(&assignment.broker_ids)).collect(),
        ..NewTopic::default()
    })
}

pub(in crate::kafka) async fn grow(call: &Call, request: CreatePartitionsRequest) -> CreatePartitionsResponse {
    let validate_only = request.validate_only;
    let results = for_each(distinct(request.topics, |topic| topic.name.clone()), |(topic, is_unique)| async move {
        let grown = async {
            is_unique?;
            grow_one(call, &topic, validate_only).await
        };
        let (error_code, error_message) = error_fields(grown.await);
        CreatePartitionsTopicResult { name: topic.name, error_code, error_message }
    });

    let results = results.await;
    let throttle_time_ms = throttle_time_ms(results.iter().map(|result| result.error_code));
    CreatePartitionsResponse { throttle_time_ms, results }
}

async fn grow_one(call: &Call, wanted: &CreatePartitionsTopic, validate_only: bool) -> Result<(), Failure> {
    let topics = &call.broker.topics;
    let topic = topics.get(&call.context, &wanted.name, |name| Access::OnTopic(Operation::Alter, name)).await;
    let topic = topic.map_err(Failure::of_topic)?;
    let before = topic.partition_count();
    let max = limits::PARTITIONS_PER_TOPIC_MAX;
    let Some(partitions) = u32::try_from(wanted.count).ok().filter(|&count| count > before && count <= max) else {
        let message = format!("topic '{}' has {before} partitions: ask for more, and at most {max}", topic.name);
        return Err(Failure::new(ErrorCode::INVALID_PARTITIONS, message));
    };

    let assignments = wanted.assignments.iter().flatten().map(|assignment| nodes(&assignment.broker_ids)).collect();
    let growth = Growth { partitions, assignments, raft_groups: None };
    let invalid = invalid_replicas_code(&growth.assignments);

    let grown = if validate_only {
        topics.check_growth(&topic, growth).await
    } else {
        topics.grow(&call.context, wanted.name.clone(), growth, Consent::Given).await
    };
    grown.map_err(|refusal| Failure::of_topic_or(invalid, refusal))
}

pub(in crate::kafka) async fn delete(call: &Call, request: DeleteTopicsRequest) -> DeleteTopicsResponse {
    let named = request.topic_names.into_iter().map(|name| DeleteTopicState { name: Some(name), topic_id: Uuid::ZERO });
    let wanted = distinct(named.chain(request.topics).collect(), |topic| (topic.name.clone(), topic.topic_id));
    let responses = for_each(wanted, |(wanted, is_unique)| async move {
        let deleted = async {
            is_unique?;
            delete_one(call, &wanted).await
        };
        let deleted = deleted.await;
        let (name, topic_id) = match &deleted {
            Ok(topic) => (Some(topic.name.as_str().to_owned()), Uuid(*topic.id.as_bytes())),
            Err(_) => (wanted.name, wanted.topic_id),
        };
        let (error_code, error_message) = error_fields(deleted);
        DeletableTopicResult { name, topic_id, error_code, error_message }
    });
    DeleteTopicsResponse { responses: responses.await, ..Default::default() }
}

async fn delete_one(call: &Call, wanted: &DeleteTopicState) -> Result<Topic, Failure> {
    let topics = &call.broker.topics;
    let context = &call.context;
    let id = TopicId::from_bytes(wanted.topic_id.0);
    let found = match (&wanted.name, wanted.topic_id.is_zero()) {
        // In Kafka, a caller that may see a topic learns that it is missing, even if it may not delete it.
        (Some(name), true)
            if call.broker.authorizer.is_kafka_only(context) && !call.allows(Access::OnCluster(Operation::Delete)) =>
        {
            topics.get(context, name, |name| Access::DescribeTopic(name)).await
        }
        (Some(name), true) => topics.get(context, name, |name| Access::DeleteTopic(name)).await,
        (None, false) => topics.get_by_id(context, id, |name| Access::DeleteTopic(name)).await,
        _ => return Err(Failure::invalid_request("give either the topic's name or its id")),
    };

    let failure = |refusal: Refusal| match refusal.reason {
        Reason::UnknownTopic if wanted.name.is_none() => Failure::new(ErrorCode::UNKNOWN_TOPIC_ID, refusal.message),
        // A policy depends on the topic.
        _ => Failure::of_topic_or(ErrorCode::POLICY_VIOLATION, refusal),
    };
    // A request may name a topic and its dead letters, which have gone into the trash with it.
    let is_named = |topic: &Topic| wanted.name.as_ref().map_or(topic.id == id, |name| topic.name.as_str() == name);
    let found = found.or_else(|refusal| topics.deleted_with_owner(context, is_named).ok_or(refusal));
    let topic = found.map_err(failure)?;
    topics.delete_exactly(context, &topic).await.map_err(failure)?;
    Ok(topic)
}
