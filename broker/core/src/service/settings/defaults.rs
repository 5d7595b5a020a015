//! The section `defaults` of a settings file: what new topics get. Exports the section, and plans its change.

use std::collections::BTreeMap;

use busbar_machine::catalog::{Catalog, Command, EntityChange};
use busbar_proto::Refusal;

use super::{
    file::{Configs, mapping},
    plan::{Action, Listing, Plan, describe},
    topics::TopicSpec,
    units::{Size, SizeLimit, TimeLimit},
};
use crate::service::{
    entity_configs::ValueChanges,
    topic_configs::{
        defaults::{ALL_BROKERS, DEFAULT_KEYS, REPLICAS, TopicDefaults},
        keys,
    },
};

mapping! {
    /// Defaults for new topics. They change no existing one.
    DefaultsSpec {
        /// Replicas of each partition.
        replicas: u32,
        /// How long a record is kept.
        retention: TimeLimit,
        /// How much a partition keeps.
        retention_bytes: SizeLimit,
        /// The largest batch, and so the largest record.
        max_batch_bytes: Size,
        /// Whether the records are also stored in the nodes' bucket.
        remote: bool,
        /// How long the nodes keep a record that is in the bucket.
        local_retention: TimeLimit,
        /// How much the nodes keep of a partition that is in the bucket.
        local_retention_bytes: SizeLimit,
    }
}

impl DefaultsSpec {
    fn to_configs(&self) -> Result<Configs, Refusal> {
        let topic = TopicSpec {
            retention: self.retention,
            retention_bytes: self.retention_bytes,
            max_batch_bytes: self.max_batch_bytes,
            remote: self.remote,
            local_retention: self.local_retention,
            local_retention_bytes: self.local_retention_bytes,
            ..TopicSpec::default()
        };
        let mut configs = topic.to_configs()?;
        configs.extend(self.replicas.map(|count| (REPLICAS.to_owned(), count.to_string())));
        Ok(configs)
    }
}

pub(super) fn export(catalog: &Catalog) -> DefaultsSpec {
    let defaults = TopicDefaults::of(catalog);
    let mut values = defaults.by_config();
    // Kafka's tools can store a local retention of 0. A topic takes that as 1, and a file refuses it as ambiguous.
    let above_zero = |limit: String| if limit == "0" { "1".to_owned() } else { limit };
    DefaultsSpec {
        replicas: defaults.replicas(),
        retention: values.remove(keys::RETENTION_MS).map(TimeLimit::from_config),
        retention_bytes: values.remove(keys::RETENTION_BYTES).map(SizeLimit::from_config),
        max_batch_bytes: values.remove(keys::MAX_MESSAGE_BYTES).map(Size::from_config),
        remote: values.remove(keys::REMOTE_STORAGE).map(|value| value == "true"),
        local_retention: values.remove(keys::LOCAL_RETENTION_MS).map(above_zero).map(TimeLimit::from_config),
        local_retention_bytes: values.remove(keys::LOCAL_RETENTION_BYTES).map(above_zero).map(SizeLimit::from_config),
    }
}

pub(super) async fn plan(plan: &mut Plan<'_>, wanted: &DefaultsSpec) -> Result<(), Refusal> {
    let before = export(&plan.catalog);
    let edits = plan.edits("defaults", &before.to_configs()?, &wanted.to_configs()?, Listing::Partial);
    if edits.is_empty() {
        return Ok(());
    }

    let mut values = ValueChanges::new();
    for key in DEFAULT_KEYS {
        let Some(edit) = edits.get(key.config) else { continue };
        let value = edit.as_ref().map(|text| key.encode(plan.broker.config(), text)).transpose()?;
        values.insert(key.name.to_owned(), value);
    }

    let change =
        EntityChange { entity: ALL_BROKERS, number: rand::random(), values: values.clone(), texts: BTreeMap::new() };
    plan.rehearse(Command::ConfigureEntity(change)).await?;
    let after = export(&plan.catalog);
    plan.push(Action::SetDefaults(values), describe("defaults", Some(&before), Some(&after)));
    Ok(())
}
