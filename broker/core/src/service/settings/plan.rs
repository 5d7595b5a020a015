//! The steps from a cluster's settings to those of a file.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use busbar_machine::catalog::{
    AnyRule, Catalog, Command, Effect, KafkaAcl, NewTopic, Permission, ReplicaChange, Subject, Topic,
};
use busbar_proto::{
    GroupName, Refusal, TopicId, TopicName,
    ops::{SettingsChange, SettingsDifference},
};
use serde::Serialize;
use serde_json::Value;

use super::{
    defaults,
    file::{Configs, SettingsFile},
    policies, queues, rules, topics,
};
use crate::{
    cluster::storage_quotas::with_context,
    service::{Broker, RequestContext, entity_configs::ValueChanges, queues::SettingChanges},
};

/// One call of a handler.
#[derive(Clone)]
pub(super) enum Action {
    SetDefaults(ValueChanges),
    SetQueue(GroupName, SettingChanges),
    CreateTopic(TopicName, Box<NewTopic>),
    GrowTopic(String, u32),
    ChangeReplicas(ReplicaChange),
    /// The topic as it was read, with its new settings and properties.
    ConfigureTopic(Box<Topic>),
    DeleteTopic {
        topic: Box<Topic>,
        /// The topics that would be deleted with it, but that the file keeps.
        spared: Vec<TopicId>,
    },
    AddRules(Effect, Subject, Vec<Permission>),
    AddKafkaAcl(KafkaAcl),
    RemoveRule(AnyRule),
    ApplyPolicies(String),
    DeletePolicy(String),
}

/// What the file says about the items that it leaves out.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Listing {
    /// An entry of the file states all of its subject's items, so the others are removed.
    Whole,
    /// The others are removed only by a plan that prunes.
    Partial,
}

pub(super) struct Step {
    pub(super) action: Action,
    pub(super) changes: Vec<SettingsChange>,
}

pub(super) struct Plan<'a> {
    pub(super) broker: &'a Broker,
    pub(super) context: &'a RequestContext,
    /// A copy of the catalog (the cluster's metadata). Steps on which later steps depend are applied to this copy.
    pub(super) catalog: Catalog,
    pub(super) steps: VecDeque<Step>,
    pub(super) unlisted: Vec<String>,
    pub(super) warnings: Vec<String>,
    /// Whether the plan removes what the file does not list. Otherwise such items are reported in `unlisted`.
    pub(super) prunes: bool,
}

impl<'a> Plan<'a> {
    pub(super) async fn make(
        broker: &'a Broker,
        context: &'a RequestContext,
        file: &SettingsFile,
        prunes: bool,
    ) -> Result<Self, Refusal> {
        topics::wait_for_nodes(broker, file).await?;
        broker.topics.confirm_catalog().await?;

        let catalog = broker.catalog().read(Catalog::clone);
        let mut plan = Self {
            broker,
            context,
            catalog,
            steps: VecDeque::new(),
            unlisted: Vec::new(),
            warnings: Vec::new(),
            prunes,
        };

        // Rules are first, so that no new topic is readable before its denials. New topics depend on the defaults and
        // on the queues' dead-letter topics, and policies on topics. What can't be undone is last.
        rules::plan(&mut plan, file).await?;
        if let Some(wanted) = &file.defaults {
            defaults::plan(&mut plan, wanted).await.map_err(within("defaults"))?;
        }
        if let Some(wanted) = &file.queues {
            queues::plan(&mut plan, wanted).await?;
        }
        if let Some(wanted) = &file.policies {
            policies::plan_storage_quotas(&mut plan, wanted).await?;
        }
        if let Some(wanted) = &file.topics {
            topics::plan(&mut plan, wanted).await?;
        }
        if let Some(wanted) = &file.policies {
            policies::plan(&mut plan, wanted).await?;
        }
        if let Some(wanted) = &file.topics {
            topics::plan_deletions(&mut plan, wanted).await?;
        }
        Ok(plan)
    }

    pub(super) fn changes(&self) -> impl Iterator<Item = &SettingsChange> {
        self.steps.iter().flat_map(|step| &step.changes)
    }

    /// The subject of the first change that can lose records.
    pub(super) fn first_loss(&self) -> Option<&str> {
        self.changes().find(|change| !change.loss.is_empty()).map(|change| change.subject.as_str())
    }

    /// Applies a command to the copy of the catalog.
    pub(super) async fn rehearse(&mut self, command: Command) -> Result<(), Refusal> {
        // A long file must not hold up the node's other tasks.
        tokio::task::yield_now().await;
        self.catalog.feature_level().require(command.required_level())?;
        self.broker.catalog().storage_quotas.check_command(&self.catalog, &command)?;
        self.catalog.apply(command).into_result().map(drop)
    }

    pub(super) fn push(&mut self, action: Action, change: SettingsChange) {
        self.steps.push_back(Step { action, changes: vec![change] });
    }

    /// Whether something that the file does not list is to be removed. If not, it is reported.
    pub(super) fn prunes(&mut self, subject: &str) -> bool {
        if !self.prunes {
            self.unlisted.push(subject.to_owned());
        }
        self.prunes
    }

    /// The changes from `current` to `wanted`. `None` removes a value.
    pub(super) fn edits(
        &mut self,
        subject: &str,
        current: &Configs,
        wanted: &Configs,
        listing: Listing,
    ) -> SettingChanges {
        let changed = wanted.iter().filter(|(name, value)| current.get(*name) != Some(*value));
        let mut edits: SettingChanges = changed.map(|(name, value)| (name.clone(), Some(value.clone()))).collect();
        for name in current.keys().filter(|name| !wanted.contains_key(*name)) {
            if listing == Listing::Whole || self.prunes(&format!("{name} of {subject}")) {
                edits.insert(name.clone(), None);
            }
        }
        edits
    }
}

/// Puts the place in the file before a refusal's message.
pub(super) fn within(subject: &str) -> impl Fn(Refusal) -> Refusal {
    move |refusal| with_context(refusal, &format!("{subject:.300}"))
}

/// Describes a change by the keys of the file. `None` is something that does not exist.
pub(super) fn describe<T: Serialize>(subject: &str, before: Option<&T>, after: Option<&T>) -> SettingsChange {
    let action = match (before, after) {
        (None, _) => "create",
        (_, None) => "delete",
        _ => "change",
    };
    let mut change = SettingsChange::default();
    change.action = action.to_owned();
    change.subject = subject.to_owned();

    let before = values(before);
    let after = values(after);
    let keys: BTreeSet<&String> = before.keys().chain(after.keys()).collect();
    for key in keys.into_iter().filter(|key| before.get(*key) != after.get(*key)) {
        let mut difference = SettingsDifference::default();
        difference.key = key.clone();
        difference.before = before.get(key).cloned();
        difference.after = after.get(key).cloned();
        change.differences.push(difference);
    }
    change
}

/// The values of a mapping by their paths, such as `timeouts.delivery`. A list is one value.
fn values(mapping: impl Serialize) -> BTreeMap<String, String> {
    let mut found = BTreeMap::new();
    let mut rest = vec![(String::new(), serde_json::to_value(mapping).unwrap_or_default())];
    while let Some((path, value)) = rest.pop() {
        match value {
            Value::Null => {}
            Value::Object(fields) if path.is_empty() => rest.extend(fields),
            Value::Object(fields) => rest.extend(fields.into_iter().map(|(key, it)| (format!("{path}.{key}"), it))),
            Value::String(text) => drop(found.insert(path, text)),
            other => drop(found.insert(path, other.to_string())),
        }
    }
    found
}
