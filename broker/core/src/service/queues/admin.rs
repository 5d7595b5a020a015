//! The requests about a queue that any node serves: workers' sessions, descriptions, settings and offsets.
//!
//! An approval is a stored setting which records that someone was allowed to copy a source topic's dead letters to a
//! target topic. The setting for the target may contain a placeholder for the source's name.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use busbar_machine::{
    catalog::{Access, FeatureLevel, Operation, TopicKind},
    group::{
        kafka::Client,
        queue::{Call, Change, Description, Reply, Worker},
    },
};
use busbar_proto::{GroupName, Reason, Refusal, TopicId, TopicName, TopicSelection, derived::DerivedTopic, limits};

use super::{
    calls,
    letter_target::{check_rights, configure},
};
use crate::{
    cluster::{LocalNode, shards::locate},
    groups::bans::Subject,
    queue::settings::{
        self, Actor, DEAD_LETTER_APPROVAL, DEAD_LETTER_PRINCIPAL, DEAD_LETTER_ROLES, DEAD_LETTER_TOPIC,
        DEFAULT_DEAD_LETTER_TOPIC, Key, Settings,
    },
    service::{
        RequestContext,
        audit::{Changes, topic_name},
        authorization::{Authorizer, topics},
        groups::{offset_changes::OffsetChanges, router::ShardRouter},
    },
};

/// The longest text for a worker's id, name and rack.
const TEXT_BYTES_MAX: usize = 255;

/// New values by name. `None` restores a default.
pub type SettingChanges = BTreeMap<String, Option<String>>;

#[derive(Clone, Debug, Default)]
pub struct Heartbeat {
    pub id: String,
    pub name: String,
    pub rack: String,
    /// If set, the worker joins with these topics. Otherwise it must be in the queue.
    pub topics: Option<BTreeSet<TopicName>>,
    /// The further topics of a worker with patterns.
    pub matched: Option<BTreeSet<TopicName>>,
}

#[derive(Clone, Debug)]
pub struct Membership {
    /// The epoch of the worker's last join.
    pub epoch: i32,
    /// The worker's topics that exist and that the caller may see, with their partition counts. The worker may lease
    /// from all of these partitions.
    pub assignment: Vec<(TopicId, u32)>,
    pub heartbeat_interval: Duration,
}

pub struct QueueAdmin {
    node: Arc<LocalNode>,
    authorizer: Arc<Authorizer>,
}

impl QueueAdmin {
    pub(crate) fn new(node: Arc<LocalNode>, authorizer: Arc<Authorizer>) -> Self {
        Self { node, authorizer }
    }

    fn settings<T>(&self, group: &GroupName, read: impl FnOnce(Settings<'_>) -> T) -> T {
        self.node.catalog.read(|catalog| read(Settings::of(catalog.entity_configs(), group)))
    }

    async fn call_creating(&self, group: &GroupName, call: Call) -> Result<Reply, Refusal> {
        ShardRouter::new(self.node.clone()).ensure_shards().await?;
        calls::to_shard(&self.node, group, call).await
    }

    async fn call_existing(&self, group: &GroupName, call: Call) -> Result<Reply, Refusal> {
        if locate(&self.node, group.as_str()).is_err() {
            return Err(Refusal::new(Reason::UnknownGroup, format!("there is no queue '{group}'")));
        }
        calls::to_shard(&self.node, group, call).await
    }

    /// Joins a queue, or keeps the session alive.
    ///
    /// # Errors
    /// `UNKNOWN_MEMBER` without topics, if the worker is not in the queue; `GROUP_ACTIVE` if it is a consumer group with
    /// members; `LIMIT_REACHED`.
    pub async fn heartbeat(
        &self,
        context: &RequestContext,
        group: &GroupName,
        heartbeat: Heartbeat,
    ) -> Result<Membership, Refusal> {
        self.authorizer.require(context, Access::Group(group.as_str())).await?;
        let Heartbeat { id, mut name, rack, mut topics, matched } = heartbeat;
        if id.is_empty() || id.len().max(rack.len()) > TEXT_BYTES_MAX {
            let message = format!("a worker needs an id, and its id and rack may have {TEXT_BYTES_MAX} bytes");
            return Err(Refusal::new(Reason::InvalidArgument, message));
        }

        if topics.as_ref().is_some_and(|topics| topics.len() > limits::MEMBER_TOPICS_MAX) {
            let message = format!("a worker may read at most {} topics", limits::MEMBER_TOPICS_MAX);
            return Err(Refusal::new(Reason::InvalidArgument, message));
        }

        for topic in topics.iter().flatten() {
            self.authorizer.require(context, Access::DescribeTopic(topic.as_str())).await?;
        }

        // The worker may have lost the right to a matched topic a moment ago, which is no error.
        if let Some(matched) = matched {
            let visible = matched.into_iter().filter(|topic| self.is_visible(context, topic.as_str()));
            topics.get_or_insert_default().extend(visible);
        }

        name.truncate(name.floor_char_boundary(TEXT_BYTES_MAX));
        self.require_no_ban(group, &id, &name)?;

        // Without the port, so that a new connection is no change.
        let address = context.remote_address.as_deref().unwrap_or_default();
        let client = Client { id: name, host: address.rsplit_once(':').map_or(address, |(host, _)| host).to_owned() };
        let (timeout, heartbeat_interval) = self.settings(group, |it| (it.session_timeout(), it.heartbeat_interval()));
        let worker =
            topics.map(|topics| Worker { client, rack, topics, session_timeout_ms: timeout.as_millis() as u64 });

        let (epoch, topics) =
            match self.call_creating(group, Call::Heartbeat { group: group.clone(), id, worker }).await? {
                Reply::Joined { epoch, topics } => (epoch, topics),
                other => return Err(calls::unexpected(&other)),
            };

        let visible = topics.iter().filter(|topic| topics::is_visible(&self.authorizer, context, topic.as_str()));
        let assignment = visible.filter_map(|name| {
            self.node.catalog.read(|catalog| {
                let topic = catalog.topics().by_name(name.as_str()).filter(|topic| topic.kind == TopicKind::Records)?;
                Some((topic.id, topic.partition_count()))
            })
        });
        Ok(Membership { epoch, assignment: assignment.collect(), heartbeat_interval })
    }

    /// Refuses a new process with the name of an evicted worker. The evicted process itself stays listed, so that it
    /// needs no restart, and the partitions' leaders give it no records.
    fn require_no_ban(&self, group: &GroupName, id: &str, name: &str) -> Result<(), Refusal> {
        let router = ShardRouter::new(self.node.clone());
        match router.ban(group, &Subject::Name(name.to_owned())) {
            Some(ban) if router.ban(group, &Subject::Process(id.to_owned())).is_none() => {
                Err(ban.refusal(Reason::FailedPrecondition, group))
            }
            _ => Ok(()),
        }
    }

    /// Stores a worker's selection if that has patterns, so that the queue's topics are known while no worker is listed.
    /// The patterns only inform `group wait` and the guard, so no worker fails because of them.
    pub async fn note_selection(&self, context: &RequestContext, group: &GroupName, selection: Option<TopicSelection>) {
        let has_level = self.node.catalog.read(|catalog| catalog.feature_level() >= FeatureLevel::V15);
        if !has_level || !self.authorizer.allows(context, Access::Group(group.as_str())) {
            return;
        }

        let patterns = selection.map(|selection| selection.texts()).unwrap_or_default();
        let change = Change::SetPatterns { group: group.clone(), patterns };
        if let Err(refusal) = self.call_existing(group, Call::Change(change)).await {
            tracing::warn!(%group, %refusal, "a queue's patterns are not stored, so `group wait` may miss new topics");
        }
    }

    /// Removes a worker from the list. Its leases go on.
    pub async fn leave(&self, context: &RequestContext, group: &GroupName, id: &str) -> Result<(), Refusal> {
        self.authorizer.require(context, Access::Group(group.as_str())).await?;
        let workers = vec![(id[..id.floor_char_boundary(TEXT_BYTES_MAX + 1)].to_owned(), i32::MAX)];
        self.call_existing(group, Call::Change(Change::Leave { group: group.clone(), workers })).await.map(drop)
    }

    /// Describes a queue without the partitions of topics that the caller may not see. Filter the workers' topics with
    /// [`Self::is_visible`].
    ///
    /// # Errors
    /// `UNKNOWN_GROUP` if the group does not exist or is no queue.
    pub async fn describe(&self, context: &RequestContext, group: &GroupName) -> Result<Description, Refusal> {
        self.authorizer.require(context, Access::DescribeGroup(group.as_str())).await?;
        match self.call_existing(group, Call::Describe(group.clone())).await? {
            Reply::Described(mut description) => {
                description.partitions.retain(|partition| self.is_visible(context, partition.topic.as_str()));
                Ok(description)
            }
            other => Err(calls::unexpected(&other)),
        }
    }

    pub fn is_visible(&self, context: &RequestContext, topic: &str) -> bool {
        topics::is_visible(&self.authorizer, context, topic)
    }

    /// Makes a group a queue, so that its offsets can be set before any worker has run.
    pub async fn create(&self, context: &RequestContext, group: &GroupName) -> Result<(), Refusal> {
        self.authorizer.require(context, Access::Group(group.as_str())).await?;
        self.call_creating(group, Call::Change(Change::Create(group.clone()))).await.map(drop)
    }

    /// Deletes the offsets of a queue without workers in these topics.
    pub async fn delete_offsets(
        &self,
        context: &RequestContext,
        group: &GroupName,
        topics: Vec<TopicId>,
    ) -> Result<(), Refusal> {
        let access = Access::OnGroup(Operation::Delete, group.as_str());
        self.authorizer.require(context, access).await?;
        topics::require_readable(&self.authorizer, context, topics.iter().copied().collect()).await?;

        // Only the coordinator has the offsets, and Kafka's tools send the request there.
        let shard = ShardRouter::new(self.node.clone()).led_shard_of_existing(group);
        let offsets = shard.map(|shard| OffsetChanges::of_deletion(&shard, group, |key| topics.contains(&key.topic)));
        let mut changes = offsets.map(|offsets| offsets.audited(&self.node)).unwrap_or_default();
        for id in &topics {
            changes.set("topic", self.node.catalog.read(|catalog| topic_name(catalog, *id)));
        }

        let delete = self.call_existing(group, Call::Change(Change::DeleteOffsets { group: group.clone(), topics }));
        self.authorizer
            .audit()
            .record_changes(context, ("group.delete_offsets", group.as_str()), changes, delete)
            .await
            .map(drop)
    }

    /// Each setting, with its value unless that is the default.
    pub async fn get_settings(
        &self,
        context: &RequestContext,
        group: &GroupName,
    ) -> Result<Vec<(&'static Key, Option<String>)>, Refusal> {
        self.authorizer.require(context, Access::OnGroup(Operation::DescribeConfigs, group.as_str())).await?;
        Ok(self.settings(group, |all| {
            settings::KEYS.iter().map(|key| (key, all.get(key.name).map(str::to_owned))).collect()
        }))
    }

    /// Makes all changes or none. A change that widens what dead letters copy needs the rights to make those copies.
    pub async fn set_settings(
        &self,
        context: &RequestContext,
        group: &GroupName,
        changes: SettingChanges,
        validate_only: bool,
    ) -> Result<(), Refusal> {
        self.authorizer.require(context, Access::OnGroup(Operation::AlterConfigs, group.as_str())).await?;

        let mut texts = SettingChanges::new();
        for (name, text) in changes {
            let key = Key::find(&name).ok_or_else(|| {
                let shown = name[..name.floor_char_boundary(100)].escape_debug();
                Refusal::new(Reason::InvalidArgument, format!("a queue has no setting '{shown}'"))
            })?;
            texts.insert(name, text.map(|text| key.check(&text)).transpose()?);
        }

        if widens_dead_letters(&texts) {
            let topics = self.topics_of(group).await?;
            self.authorize_dead_letters(context, group, &topics, &mut texts).await?;
        }

        if let Some(topic) = texts.get(DEAD_LETTER_TOPIC) {
            let is_default = topic.as_deref() == Some(DEFAULT_DEAD_LETTER_TOPIC);
            texts.insert(settings::DEAD_LETTER_CHOSEN.to_owned(), is_default.then(|| "true".to_owned()));
        }
        self.store(context, group, texts, validate_only).await
    }

    /// The topics that a queue reads, if it exists.
    async fn topics_of(&self, group: &GroupName) -> Result<BTreeSet<TopicName>, Refusal> {
        match self.call_existing(group, Call::Describe(group.clone())).await {
            Ok(Reply::Described(Description { queue, partitions })) => {
                let subscribed = queue.workers().values().flat_map(|(_, worker)| worker.topics.iter().cloned());
                Ok(subscribed.chain(partitions.into_iter().map(|partition| partition.topic)).collect())
            }
            Err(refusal) if refusal.reason != Reason::UnknownGroup => Err(refusal),
            _ => Ok(BTreeSet::new()),
        }
    }

    /// Checks that the caller may copy `topics` to the dead-letter topic that applies after the changes in `texts`.
    ///
    /// Brokers make the copies later, when the caller is gone. So this adds the caller's principal to `texts`, and
    /// replaces the stored approvals with one for each source topic whose target is not the default.
    async fn authorize_dead_letters(
        &self,
        context: &RequestContext,
        group: &GroupName,
        topics: &BTreeSet<TopicName>,
        texts: &mut SettingChanges,
    ) -> Result<(), Refusal> {
        self.authorizer.catch_up().await?;
        let current = self.settings(group, |settings| settings.get(DEAD_LETTER_TOPIC).map(str::to_owned));

        let changed = texts.get(DEAD_LETTER_TOPIC).cloned();
        // Empty if no topic is chosen. The default topic needs no right: the leaders check who could read it.
        let setting = changed.unwrap_or(current).unwrap_or_default();

        // Delete the old approvals.
        for name in self.settings(group, |settings| Vec::from_iter(settings.approvals().cloned())) {
            texts.insert(name, None);
        }
        let chooser = Actor { principal: context.caller.principal().into(), roles: context.caller.roles().into() };
        texts.insert(DEAD_LETTER_PRINCIPAL.to_owned(), (!setting.is_empty()).then(|| chooser.principal.to_string()));
        let is_stored = !setting.is_empty() && !chooser.roles.is_empty();
        texts.insert(
            DEAD_LETTER_ROLES.to_owned(),
            is_stored.then(|| serde_json::json!(context.caller.roles()).to_string()),
        );

        for source in topics {
            let source = source.as_str();
            let Some(target) = settings::dead_letter_topic(&setting, source) else { continue };
            self.authorizer.require(context, Access::Publish(&target)).await?;
            check_rights(&self.authorizer, &chooser, Some(source), &target)?;
            if target != DerivedTopic::dead_letters_of(source) {
                texts.insert(format!("{DEAD_LETTER_APPROVAL}{source}"), Some(target));
            }
        }

        // A name without a placeholder can be checked even before the queue has a source topic.
        let is_plain_name = setting.parse::<TopicName>().is_ok();
        if is_plain_name && let Some(target) = settings::dead_letter_topic(&setting, "") {
            self.authorizer.require(context, Access::Publish(&target)).await?;
            check_rights(&self.authorizer, &chooser, None, &target)?;
        }
        Ok(())
    }

    async fn store(
        &self,
        context: &RequestContext,
        group: &GroupName,
        texts: SettingChanges,
        validate_only: bool,
    ) -> Result<(), Refusal> {
        if texts.values().any(Option::is_some) {
            self.node.catalog.read(|catalog| catalog.entity_configs().check_room_for(group.as_str()))?;
        }
        if validate_only || texts.is_empty() {
            return Ok(());
        }

        let configs = self.node.catalog.read(|catalog| catalog.entity_configs().clone());
        let current = configs.queues().get(group.as_str());
        let mut changes = Changes::default();
        for (name, text) in &texts {
            changes.replace(name, current.and_then(|current| current.get(name)), text.as_ref());
        }

        let submit = self.node.catalog.submit(configure(group, texts));
        self.authorizer
            .audit()
            .record_changes(context, ("group.configure", group.as_str()), changes, submit)
            .await
            .map(drop)
    }
}

/// Whether changes could send dead letters elsewhere, or make them show more. It does not matter what is set now,
/// because another caller may change that meanwhile.
fn widens_dead_letters(texts: &SettingChanges) -> bool {
    let becomes = |name: &str, value: &str| {
        let default = Key::find(name).map(|key| key.default);
        texts.get(name).is_some_and(|text| text.as_deref().or(default) == Some(value))
    };
    texts.contains_key(DEAD_LETTER_TOPIC)
        || becomes(settings::DEAD_LETTER_COPY, "true")
        || becomes(settings::DEAD_LETTER_EXPIRED, "true")
        || becomes(settings::ISOLATION, "read_uncommitted")
}
