//! Topic configs for the native API, with the names and the rules that they have in Kafka's protocol.

use busbar_broker::service::{
    Broker, RequestContext,
    loss::Consent,
    topic_configs::{TopicConfigs, defaults::REPLICAS},
};
use busbar_machine::catalog::{Access, NewTopic, Operation, Topic, TopicConfig};
use busbar_proto::{
    Refusal, TopicName,
    ops::{AlterTopicConfigsRequest, TopicConfigChange, TopicConfigEntry, TopicConfigList},
    topic_configs::{REMOTE_STORAGE, RETENTION_MS},
};

use super::{Entry, Source, configs_of, keys::items, report_ignored, topic_entries};

/// `wanted` with these configs, which override its settings, and with the cluster's defaults for what the request has
/// not `stated`.
///
/// A value in `wanted.config` does not show whether the caller has chosen it. So `stated` names the settings that no
/// default may replace.
pub(crate) async fn configure_with_defaults(
    broker: &Broker,
    context: &RequestContext,
    (name, mut wanted): (&TopicName, NewTopic),
    changes: &[TopicConfigChange],
    stated: &[String],
) -> Result<NewTopic, Refusal> {
    let defaults = broker.topics.defaults(context, name).await?;
    if !stated.iter().any(|it| it == REPLICAS) {
        let default = defaults.replicas().unwrap_or(wanted.config.replicas);
        wanted.config.replicas = broker.topics.unstated_replicas(name, default);
    }
    if !changes.is_empty() || !defaults.is_empty() {
        wanted = complete(broker, wanted, changes, |configs| defaults.fill(name.as_str(), configs, stated))?;
    }
    // Without explicit configs, `wanted.config` holds every value. Keeping properties would needlessly require the
    // right to manage the topic.
    if changes.is_empty() {
        wanted.properties.clear();
    }

    // The settings can't show that a user has chosen "forever", which also keeps settled dead letters.
    if wanted.config.retention_ms.is_none() && is_retention_chosen(stated) {
        wanted.properties.entry(RETENTION_MS.to_owned()).or_insert_with(|| "-1".to_owned());
    }
    Ok(wanted)
}

/// A client that creates a derived topic by itself states a retention too, but only to ward off the defaults. No other
/// request names the remote storage in `stated`.
fn is_retention_chosen(stated: &[String]) -> bool {
    stated.iter().any(|it| it == RETENTION_MS) && stated.iter().all(|it| it != REMOTE_STORAGE)
}

/// Applies `changes` to a new topic, lets `fill` add defaults, and checks the result.
fn complete(
    broker: &Broker,
    wanted: NewTopic,
    changes: &[TopicConfigChange],
    fill: impl FnOnce(&mut TopicConfigs<'_>) -> Result<(), Refusal>,
) -> Result<NewTopic, Refusal> {
    // 0 replicas stands for the default. The checks use the actual count, but the result keeps what was asked for.
    let asked = wanted.config.replicas;
    let replicas = if asked > 0 { asked } else { broker.topics.default_replicas() };
    let base = TopicConfig { replicas, ..wanted.config };
    let mut configs = TopicConfigs::new(broker.config(), base);
    apply(changes, &mut configs)?;
    // The topic's properties are its explicit configs, so they are taken before the defaults are filled in.
    let properties = configs.overrides().clone();
    fill(&mut configs)?;
    let config = TopicConfig { replicas: asked, ..configs.checked_settings()? };
    Ok(NewTopic { config, properties, ..wanted })
}

pub(crate) async fn describe(
    broker: &Broker,
    context: &RequestContext,
    name: &str,
) -> Result<TopicConfigList, Refusal> {
    let topic = broker.topics.get(context, name, |name| Access::OnTopic(Operation::DescribeConfigs, name)).await?;
    Ok(list(&configs_of(broker, &topic)))
}

/// Makes all changes or none.
pub(crate) async fn alter(
    broker: &Broker,
    context: &RequestContext,
    request: &AlterTopicConfigsRequest,
) -> Result<TopicConfigList, Refusal> {
    let name = request.name.as_str();
    let change = |topic: &Topic| {
        let mut configs = configs_of(broker, topic);
        apply(&request.changes, &mut configs)?;
        Ok::<_, Refusal>((configs.checked_settings()?, configs.overrides().clone()))
    };

    let validate_only = false;
    let altered = broker.topics.reconfigure(context, name, validate_only, Consent::of(request.allow_data_loss), change);
    let configs = configs_of(broker, &altered.await?);
    report_ignored(name, &configs, validate_only);
    Ok(list(&configs))
}

fn apply(changes: &[TopicConfigChange], configs: &mut TopicConfigs<'_>) -> Result<(), Refusal> {
    changes.iter().try_for_each(|change| match &change.value {
        Some(value) => configs.set(&change.name, value),
        None => configs.reset(&change.name),
    })
}

fn list(configs: &TopicConfigs<'_>) -> TopicConfigList {
    let ignored = configs.ignored().unwrap_or_default();
    let convert = |entry: Entry| {
        let mut wire = TopicConfigEntry::default();
        wire.ignored = entry.is_ignored || items(&ignored).any(|name| name == entry.name);
        wire.is_default = entry.source != Source::Topic;
        wire.name = entry.name.to_owned();
        wire.value = entry.value.unwrap_or_default();
        wire
    };
    let mut list = TopicConfigList::default();
    list.configs = topic_entries(configs).into_iter().filter(|entry| !entry.is_read_only).map(convert).collect();
    list
}
