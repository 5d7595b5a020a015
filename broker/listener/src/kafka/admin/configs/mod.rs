//! Describing and altering configs.
//!
//! | file | contents |
//! |---|---|
//! | `native` | a topic's configs for the native API |
//! | `broker` | this node's configuration under Kafka's names |
//! | `dynamic` | the configs of groups, and those of brokers that can be set |
//! | `queue` | the configs of a group that are the settings of its queue |
//!
//! Invariant: a config is applied, refused, or stored and reported as ignored. None is dropped.

mod broker;
mod dynamic;
pub(crate) mod native;
mod queue;

use std::collections::BTreeSet;

use self::dynamic::Edit;
use busbar_broker::service::{
    Broker,
    loss::Consent,
    topic_configs::{
        IGNORED_CONFIGS, TopicConfigs,
        defaults::{DefaultKey, TopicDefaults},
        keys::{self, KEYS, Kind},
    },
    validate,
};
use busbar_kafka::{
    ErrorCode,
    messages::{
        alter_configs as whole,
        describe_configs::{
            DescribeConfigsRequest, DescribeConfigsResource, DescribeConfigsResourceResult, DescribeConfigsResponse,
            DescribeConfigsResult, DescribeConfigsSynonym,
        },
        incremental_alter_configs as incremental,
        list_config_resources::{ConfigResource, ListConfigResourcesRequest, ListConfigResourcesResponse},
    },
};
use busbar_machine::catalog::{Access, Entity, Operation, Topic, shorten_replica_lists};
use busbar_proto::{Reason, Refusal};

use super::{Failure, check_described, distinct, error_fields, for_each};
use crate::kafka::{
    Call,
    errors::{self, Resource},
};

// Resource types.
const TOPIC: i8 = 2;
const BROKER: i8 = 4;
const GROUP: i8 = 32;

// The operations of IncrementalAlterConfigs.
const SET: i8 = 0;
const DELETE: i8 = 1;
const APPEND: i8 = 2;
const SUBTRACT: i8 = 3;

/// Where a value comes from, with Kafka's codes.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Source {
    Topic = 1,
    Broker = 2,
    AllBrokers = 3,
    StaticBroker = 4,
    Default = 5,
    Group = 8,
}

/// A config with its value.
pub(super) struct Entry {
    pub(super) name: &'static str,
    pub(super) value: Option<String>,
    pub(super) source: Source,
    pub(super) is_read_only: bool,
    kind: Kind,
    /// The broker config that has its default, and that default.
    inherited: Option<(&'static str, String)>,
    is_ignored: bool,
    note: &'static str,
}

impl Entry {
    fn read_only(name: &'static str, kind: Kind, value: Option<String>) -> Self {
        let source = Source::StaticBroker;
        let note = "from the node's configuration";
        Self { name, value, source, is_read_only: true, kind, inherited: None, is_ignored: false, note }
    }

    fn into_result(self, has_synonyms: bool, has_documentation: bool) -> DescribeConfigsResourceResult {
        let synonym =
            |name: &str, value, source| DescribeConfigsSynonym { name: name.into(), value, source: source as i8 };
        let mut synonyms = Vec::new();
        if has_synonyms {
            if self.source != Source::Default || self.is_read_only || DefaultKey::find(self.name).is_some() {
                synonyms.push(synonym(self.name, self.value.clone(), self.source));
            }
            synonyms.extend(self.inherited.map(|(name, value)| synonym(name, Some(value), Source::Default)));
        }

        let lead = if self.is_ignored { "Ignored by Busbar" } else { "In Busbar" };
        DescribeConfigsResourceResult {
            name: self.name.to_owned(),
            value: self.value,
            read_only: self.is_read_only,
            config_source: self.source as i8,
            is_sensitive: false,
            synonyms,
            config_type: self.kind.code(),
            documentation: has_documentation.then(|| format!("{lead}: {}.", self.note)),
        }
    }
}

/// A resource is described once however often it is named, so the response is bounded by the topics that exist.
pub(in crate::kafka) async fn describe(call: &Call, request: DescribeConfigsRequest) -> DescribeConfigsResponse {
    let DescribeConfigsRequest { resources, include_synonyms, include_documentation } = request;
    let resources = distinct(resources, |resource| (resource.resource_type, resource.resource_name.clone()));
    let count = resources.len();
    let results = for_each(resources, |(resource, _)| async move {
        let mut entries = async {
            check_described(count)?;
            entries(call, &resource).await
        }
        .await;

        let wanted = resource.configuration_keys.unwrap_or_default();
        let configs = entries.iter_mut().flat_map(std::mem::take);
        let configs = configs.filter(|entry| wanted.is_empty() || wanted.iter().any(|name| name == entry.name));
        let configs = configs.map(|entry| entry.into_result(include_synonyms, include_documentation)).collect();
        let (error_code, error_message) = error_fields(entries);
        let resource_type = resource.resource_type;
        let resource_name = resource.resource_name;
        DescribeConfigsResult { error_code, error_message, resource_type, resource_name, configs }
    });
    DescribeConfigsResponse { results: results.await, ..Default::default() }
}

async fn entries(call: &Call, resource: &DescribeConfigsResource) -> Result<Vec<Entry>, Failure> {
    let broker = &call.broker;
    let name = resource.resource_name.as_str();
    if resource.resource_type == TOPIC {
        validate::topic_name(name).map_err(Failure::of_topic)?;
        let topic =
            broker.topics.get(&call.context, name, |name| Access::OnTopic(Operation::DescribeConfigs, name)).await;
        return Ok(topic_entries(&configs_of(broker, &topic.map_err(Failure::of_topic)?)));
    }

    if resource.resource_type == GROUP {
        let allowed = broker.authorizer.require(&call.context, Access::OnGroup(Operation::DescribeConfigs, name)).await;
        allowed.map_err(|refusal| Failure::new(errors::code(&refusal, Resource::Group), refusal.message))?;
        return Ok(dynamic::group_entries(broker, name).into_iter().chain(queue::entries(call, name).await?).collect());
    }
    broker
        .authorizer
        .require(&call.context, Access::OnCluster(Operation::DescribeConfigs))
        .await
        .map_err(Failure::of_cluster)?;

    let (id, _) = broker.metadata.identify().await;
    match resource.resource_type {
        // The dynamic defaults of all brokers.
        BROKER if name.is_empty() => Ok(dynamic::broker_entries(broker, name)),
        BROKER if name == id.to_string() => {
            let set = dynamic::broker_entries(broker, name);
            let mut entries = broker::entries(call, id);
            entries.retain(|entry| set.iter().all(|it| it.name != entry.name));
            entries.extend(set);
            Ok(entries)
        }
        BROKER => Err(Failure::invalid_request(format!("this is node {id}: ask each node for its own configs"))),
        other => Err(no_configs(other)),
    }
}

/// Every topic config of Kafka 4, and each other config that is set.
pub(super) fn topic_entries(configs: &TopicConfigs<'_>) -> Vec<Entry> {
    // Marked as a default, so that tools which copy or compare a topic's configs leave it out.
    let ignored = configs.ignored().map(|names| Entry {
        source: Source::Default,
        note: "the configs of this topic whose values are not in force",
        ..Entry::read_only(IGNORED_CONFIGS, Kind::List, Some(names))
    });

    let keys = KEYS.iter().filter(|key| key.is_in_kafka_4() || configs.overrides().contains_key(key.name));
    let entries = keys.map(|key| {
        let set = configs.overrides().get(key.name);
        let default = configs.default_of(key);
        Entry {
            name: key.name,
            kind: key.kind,
            source: if set.is_some() { Source::Topic } else { Source::Default },
            value: Some(set.unwrap_or(&default).clone()),
            inherited: Some((key.broker_name, default)).filter(|(name, _)| !name.is_empty()),
            is_read_only: false,
            is_ignored: configs.has_no_effect(key),
            note: key.note,
        }
    });
    ignored.into_iter().chain(entries).collect()
}

fn configs_of<'a>(broker: &'a Broker, topic: &Topic) -> TopicConfigs<'a> {
    TopicConfigs::of(broker.config(), topic)
}

fn no_configs(resource_type: i8) -> Failure {
    Failure::invalid_request(format!(
        "Busbar has configs for topics, brokers and groups, not for resource type {resource_type}"
    ))
}

/// ListConfigResources. Version 0 asks only for subscriptions to client metrics, of which there are none.
pub(in crate::kafka) async fn list(call: &Call, request: ListConfigResourcesRequest) -> ListConfigResourcesResponse {
    let broker = &call.broker;
    let topics = async {
        broker.authorizer.require(&call.context, Access::OnCluster(Operation::DescribeConfigs)).await?;
        broker.topics.list(&call.context).await
    };
    let topics = match topics.await {
        Ok(listed) => listed.topics.into_iter().map(|topic| (TOPIC, topic.name)),
        Err(refusal) => {
            return ListConfigResourcesResponse { error_code: Failure::of_cluster(refusal).code, ..Default::default() };
        }
    };

    let nodes = broker.metadata.kafka_nodes(&call.context).into_iter().map(|node| (BROKER, node.id.to_string()));
    let configs = broker.entity_configs.all();
    let groups =
        configs.iter().filter_map(|(entity, _)| if let Entity::Group(name) = entity { Some(name) } else { None });
    let groups: BTreeSet<&String> = groups.chain(configs.queues().keys()).collect();
    let groups =
        groups.into_iter().filter(|name| call.allows(Access::DescribeGroup(name))).map(|it| (GROUP, it.clone()));

    let is_wanted =
        |kind| call.version > 0 && (request.resource_types.is_empty() || request.resource_types.contains(&kind));
    let wanted: Vec<i8> = [TOPIC, BROKER, GROUP].into_iter().filter(|&kind| is_wanted(kind)).collect();
    let resources = topics.chain(nodes).chain(groups).filter(|(kind, _)| wanted.contains(kind));
    let resources = resources.map(|(resource_type, resource_name)| ConfigResource { resource_name, resource_type });
    ListConfigResourcesResponse { config_resources: resources.collect(), ..Default::default() }
}

/// AlterConfigs: what a resource does not list returns to its default.
pub(in crate::kafka) async fn replace(call: &Call, request: whole::AlterConfigsRequest) -> whole::AlterConfigsResponse {
    let validate_only = request.validate_only;
    let resources = distinct(request.resources, |resource| (resource.resource_type, resource.resource_name.clone()));
    let responses = for_each(resources, |(resource, is_unique)| async move {
        let whole::AlterConfigsResource { resource_type, resource_name, configs } = resource;
        let altered = async {
            is_unique?;
            require_distinct(configs.iter().map(|entry| entry.name.as_str()))?;
            if resource_type != TOPIC {
                let configs = configs.iter().map(|it| (SET, it.name.as_str(), it.value.as_deref())).collect();
                let edit = Edit { configs, resets_others: true, validate_only };
                return dynamic::alter(call, resource_type, &resource_name, edit).await;
            }
            let edit = |topic: &mut TopicConfigs<'_>, defaults: &TopicDefaults| {
                topic.replace(configs.iter().map(|entry| (entry.name.as_str(), entry.value.as_deref())))?;
                defaults.fill_omitted(&resource_name, topic)
            };
            alter(call, &resource_name, validate_only, edit).await
        };
        let (error_code, error_message) = result_fields(altered.await);
        whole::AlterConfigsResourceResponse { error_code, error_message, resource_type, resource_name }
    });
    whole::AlterConfigsResponse { responses: responses.await, ..Default::default() }
}

/// IncrementalAlterConfigs.
pub(in crate::kafka) async fn edit(
    call: &Call,
    request: incremental::IncrementalAlterConfigsRequest,
) -> incremental::IncrementalAlterConfigsResponse {
    let validate_only = request.validate_only;
    let resources = distinct(request.resources, |resource| (resource.resource_type, resource.resource_name.clone()));
    let responses = for_each(resources, |(resource, is_unique)| async move {
        let incremental::AlterConfigsResource { resource_type, resource_name, configs } = resource;
        let altered = async {
            is_unique?;
            require_distinct(configs.iter().map(|entry| entry.name.as_str()))?;
            if !configs.iter().all(is_operation) {
                return Err(Failure::invalid_request("an operation is unknown, or lacks its value"));
            }
            if resource_type != TOPIC {
                let configs =
                    configs.iter().map(|it| (it.config_operation, it.name.as_str(), it.value.as_deref())).collect();
                let edit = Edit { configs, resets_others: false, validate_only };
                return dynamic::alter(call, resource_type, &resource_name, edit).await;
            }
            let edit = |topic: &mut TopicConfigs<'_>, defaults: &TopicDefaults| {
                configs.iter().try_for_each(|entry| apply(entry, topic))?;

                let deletions = configs.iter().filter(|entry| entry.config_operation == DELETE);
                let deleted: Vec<&str> = deletions.map(|entry| entry.name.as_str()).collect();
                defaults.fill_deleted(&resource_name, topic, &deleted)
            };
            alter(call, &resource_name, validate_only, edit).await
        };
        let (error_code, error_message) = result_fields(altered.await);
        incremental::AlterConfigsResourceResponse { error_code, error_message, resource_type, resource_name }
    });
    incremental::IncrementalAlterConfigsResponse { responses: responses.await, ..Default::default() }
}

fn is_operation(entry: &incremental::AlterableConfig) -> bool {
    matches!((entry.config_operation, &entry.value), (DELETE, _) | (SET | APPEND | SUBTRACT, Some(_)))
}

fn apply(entry: &incremental::AlterableConfig, topic: &mut TopicConfigs<'_>) -> Result<(), Refusal> {
    let name = &entry.name;
    let value = entry.value.as_deref().unwrap_or_default();
    match entry.config_operation {
        SET => topic.set_or_cap(name, value),
        DELETE => topic.reset(name),
        operation => topic.edit_list(name, value, operation == APPEND),
    }
}

fn require_distinct<'a>(mut names: impl Iterator<Item = &'a str>) -> Result<(), Failure> {
    let mut seen = BTreeSet::new();
    if names.all(|name| seen.insert(name)) { Ok(()) } else { Err(Failure::invalid_request("a config is named twice")) }
}

/// Edits the configs of one topic, all or none. Returns the notice about the configs that are capped or ignored.
///
/// The catalog stores both the *settings* that Busbar acts on, and the *properties*: the explicit configs as text,
/// which clients read back. `reconfigure` runs the closure again if another change of the topic comes first. A batch
/// limit above Busbar's maximum is *capped* to that maximum.
async fn alter(
    call: &Call,
    name: &str,
    validate_only: bool,
    edit: impl Fn(&mut TopicConfigs<'_>, &TopicDefaults) -> Result<(), Refusal>,
) -> Result<Option<String>, Failure> {
    let broker = &call.broker;
    let access = Access::OnTopic(Operation::AlterConfigs, name);
    let defaults = broker.topics.defaults_for(&call.context, access).await.map_err(Failure::of_topic)?;

    let mut cap_warning = None;
    // There are at most two attempts. If the catalog has no room for the configs, the second attempt shortens the
    // lists of throttled replicas: they have no effect, and must not fail a reassignment of many topics.
    let mut is_table_full = false;
    let topic = loop {
        let altered = broker.topics.reconfigure(&call.context, name, validate_only, Consent::Given, |topic| {
            let mut configs = configs_of(broker, topic);
            edit(&mut configs, &defaults)?;
            cap_warning = configs.cap_warning();
            let mut properties = configs.overrides().clone();
            if is_table_full {
                shorten_replica_lists(&mut properties);
            }
            Ok((configs.checked_settings()?, properties))
        });
        let altered = altered.await;
        match altered {
            Err(refusal) if refusal.reason == Reason::LimitReached && !is_table_full => is_table_full = true,
            other => break other.map_err(|refusal| Failure::of_topic_or(ErrorCode::INVALID_CONFIG, refusal))?,
        }
    };
    Ok(report_change(name, &configs_of(broker, &topic), cap_warning, validate_only))
}

fn result_fields(altered: Result<Option<String>, Failure>) -> (ErrorCode, Option<String>) {
    altered.map_or_else(|failure| (failure.code, Some(failure.message)), |notice| (ErrorCode::NONE, notice))
}

/// Like [`report_ignored`], preceded by the warning of a change whose batch limit is capped.
pub(super) fn report_change(
    topic: &str,
    configs: &TopicConfigs<'_>,
    cap_warning: Option<String>,
    validate_only: bool,
) -> Option<String> {
    if !validate_only && let Some(warning) = &cap_warning {
        tracing::warn!(topic, "{warning}");
    }

    let ignored = report_ignored(topic, configs, validate_only);
    match (cap_warning, ignored) {
        (Some(warning), Some(ignored)) => Some(format!("{warning}. {ignored}")),
        (warning, ignored) => warning.or(ignored),
    }
}

/// Logs the configs of a topic that have no effect, and returns the same for the response's message. Few clients show
/// the message of a success, which is why the topic's description lists them too.
fn report_ignored(topic: &str, configs: &TopicConfigs<'_>, validate_only: bool) -> Option<String> {
    let ignored = configs.ignored()?;
    if !validate_only {
        tracing::info!(topic, configs = %ignored, "these Kafka configs are stored, and have no effect");
    }
    Some(format!("Busbar ignores {ignored}"))
}
