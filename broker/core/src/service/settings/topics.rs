//! The section `topics` of a settings file: its export, and the steps that apply it. Planning changes nothing: a step
//! is only rehearsed on `plan.catalog`, a copy of the catalog.
//!
//! Invariant: a key that a topic's entry leaves out keeps its value, which may have come from an earlier default. The
//! key `configs` is one value, so a config that it lacks is reset, unless that is one of the [`OPT_OUTS`].
//!
//! Moves can give partitions more replicas than their topic's stored `config.replicas`. `replicas_of` returns the
//! largest of these numbers, and a resolved topic has that number in its config.

use std::collections::{BTreeMap, BTreeSet};

use busbar_machine::catalog::{
    Access, Catalog, Cleanup, Command, DerivedTopic, Durability, FeatureLevel, Growth, MATCH_PATTERNS, NewTopic,
    Operation, ReplicaChange, Role, Topic, TopicConfig, TopicKind,
};
use busbar_proto::{Reason, Refusal, TopicId, derived::origin_of_replies, limits, topic_configs::group_list};

use super::{
    file::{Configs, OtherConfigs, SettingsFile, joined, mapping},
    invalid,
    plan::{Action, Listing, Plan, describe, within},
    units::{Size, SizeLimit, Time, TimeLimit},
};
use crate::{
    cluster::{
        placement::{Excluded, avoided_nodes, wait_for_disks, wait_for_racks},
        replica_counts::{origin_replicas, wait_for_default_replicas},
        storage_quotas::Expansion,
    },
    config::Config,
    queue::settings::is_chosen_for_dead_letters,
    service::{
        Broker, RequestContext, derived_topics,
        loss::{Consent, effects},
        settled::keeps_copies,
        topic_configs::{TopicConfigs, defaults::TopicDefaults, keys},
        validate,
    },
};

/// The values that only a plan that prunes may drop. Without them, a topic's records would go to the bucket or to the
/// readers of patterns, or a part of a history would pass for the whole. Members and copies set the last two by themselves.
const OPT_OUTS: [(&str, &str); 3] =
    [(keys::BACKUP, "false"), (MATCH_PATTERNS, "false"), (keys::HISTORY_TRUNCATED, "true")];

mapping! {
    /// A topic. What is left out has its default in a new topic, and stays as it is in an existing one.
    TopicSpec {
        /// The number of partitions. It can only grow.
        partitions: u32,
        /// Replicas of each partition. A change starts moves.
        replicas: u32,
        /// When a record is acknowledged. It can't be changed.
        #[schemars(with = "Option<String>", extend("enum" = ["fsync", "replicated"]))]
        durability: Durability,
        /// Whether retention, compaction or both remove old records.
        #[schemars(with = "Option<String>", extend("enum" = ["delete", "compact", "both"]))]
        cleanup: Cleanup,
        /// Whether the topic has a key index, for reads by key and conditional publishes. It can't be changed.
        key_index: bool,
        /// A key-value store, also for locks and timers. It stands for `key_index: true` and `cleanup: compact`.
        store: bool,
        /// How long a record is kept.
        retention: TimeLimit,
        /// How much a partition keeps. With `retention_groups`, a partition of this size refuses publishes.
        retention_bytes: SizeLimit,
        /// Keep each record until these groups have finished it, and then delete it. An empty list turns that off.
        retention_groups: Vec<String>,
        /// With `retention_groups`, how long a finished record is kept at least. The default is a day.
        retention_min_age: Time,
        /// The largest batch, and so the largest record.
        max_batch_bytes: Size,
        /// Whether the records are also stored in the nodes' bucket. It can't be turned off.
        remote: bool,
        /// How long the nodes keep a record that is in the bucket.
        local_retention: TimeLimit,
        /// How much the nodes keep of a partition that is in the bucket.
        local_retention_bytes: SizeLimit,
        configs: OtherConfigs,
    }
}

impl TopicSpec {
    /// All the settings of a [resolved](Catalog::resolved) topic.
    fn of(node: &Config, topic: &Topic) -> Self {
        let config = &topic.config;
        let mut others = other_configs(&TopicConfigs::of(node, topic));
        others.extend(config.keeps_last_record.map(|keeps| (keys::KEEP_LAST_RECORD.to_owned(), keeps.to_string())));
        // For these topics, `forever` would state more than is in force: that settled copies stay too.
        let holds_copies = matches!(Role::of_name(topic.name.as_str()), Some((Role::DeadLetters | Role::Replays, _)));
        let has_retention = !holds_copies || keeps_copies(topic);
        Self {
            partitions: Some(topic.partition_count()),
            replicas: Some(config.replicas),
            durability: Some(config.durability),
            cleanup: Some(config.cleanup),
            key_index: Some(config.key_index),
            store: None,
            retention: has_retention.then_some(TimeLimit(config.retention_ms)),
            retention_bytes: Some(SizeLimit(config.retention_bytes)),
            retention_groups: Some(topic.retention_groups().map(str::to_owned).collect()),
            retention_min_age: config.retention_min_age_ms.map(|ms| Time(Some(ms))),
            max_batch_bytes: Some(Size(Some(config.max_batch_bytes.into()))),
            remote: Some(config.remote.has_remote_storage()),
            local_retention: Some(TimeLimit(config.remote.local_retention_ms)),
            local_retention_bytes: Some(SizeLimit(config.remote.local_retention_bytes)),
            configs: OtherConfigs::unless_empty(others),
        }
    }

    /// A topic's settings without the keys that a new topic would get anyway. The retention is kept.
    fn brief(node: &Config, catalog: &Catalog, topic: &Topic) -> Self {
        let all = Self::of(node, &catalog.resolved(topic));
        let defaults = super::defaults::export(catalog);
        let is_remote = topic.config.remote.has_remote_storage();
        let has_own_size = topic.config.max_batch_bytes != limits::BATCH_BYTES_DEFAULT;
        Self {
            durability: all.durability.filter(|it| *it != Durability::Fsync),
            cleanup: all.cleanup.filter(|it| *it != Cleanup::Delete),
            key_index: all.key_index.filter(|has_index| *has_index),
            retention_bytes: all.retention_bytes.filter(|it| it.0.is_some() || defaults.retention_bytes.is_some()),
            retention_groups: all.retention_groups.filter(|groups| !groups.is_empty()),
            max_batch_bytes: all.max_batch_bytes.filter(|_| has_own_size || defaults.max_batch_bytes.is_some()),
            remote: all.remote.filter(|_| is_remote || defaults.remote.is_some()),
            local_retention: all.local_retention.filter(|_| is_remote),
            local_retention_bytes: all.local_retention_bytes.filter(|_| is_remote),
            ..all
        }
    }

    /// The same settings, with `store` replaced by the keys that it stands for.
    fn without_preset(&self) -> Result<Self, Refusal> {
        match self.store {
            None | Some(false) => Ok(self.clone()),
            Some(true) if self.cleanup.is_some() || self.key_index.is_some() => {
                Err(invalid("`store` sets `cleanup` and `key_index`, so leave these out"))
            }
            Some(true) => {
                Ok(Self { store: None, key_index: Some(true), cleanup: Some(Cleanup::Compact), ..self.clone() })
            }
        }
    }

    /// The configs that have a key of their own.
    fn own_configs(&self) -> [(&'static str, Option<String>); 10] {
        let policy = self.cleanup.map(|cleanup| match cleanup {
            Cleanup::Delete => "delete",
            Cleanup::Compact => "compact",
            Cleanup::Both => "compact,delete",
        });
        // -2 is all that the topic retains.
        let local = |limit: Option<u64>| limit.map_or_else(|| "-2".to_owned(), |limit| limit.to_string());
        [
            (keys::CLEANUP_POLICY, policy.map(str::to_owned)),
            (keys::KEY_INDEX, self.key_index.map(|has_index| has_index.to_string())),
            (keys::RETENTION_MS, self.retention.map(TimeLimit::to_config)),
            (keys::RETENTION_BYTES, self.retention_bytes.map(SizeLimit::to_config)),
            (keys::RETENTION_GROUPS, self.retention_groups.as_ref().map(|groups| groups.join(","))),
            (keys::RETENTION_MIN_AGE_MS, self.retention_min_age.map(Time::to_config)),
            (keys::MAX_MESSAGE_BYTES, self.max_batch_bytes.map(Size::to_config)),
            (keys::REMOTE_STORAGE, self.remote.map(|is_on| is_on.to_string())),
            (keys::LOCAL_RETENTION_MS, self.local_retention.map(|limit| local(limit.0))),
            (keys::LOCAL_RETENTION_BYTES, self.local_retention_bytes.map(|limit| local(limit.0))),
        ]
    }

    pub(super) fn to_configs(&self) -> Result<Configs, Refusal> {
        group_list(self.retention_groups.as_deref().unwrap_or_default())?;
        joined(&self.own_configs(), self.configs.as_ref())
    }

    /// The settings that `configs` amount to. Refuses the keys that they would store and ignore, as Kafka does.
    fn settings(&self, configs: &TopicConfigs<'_>) -> Result<TopicConfig, Refusal> {
        let settings = configs.checked_settings()?;
        let is_limited = |time: Option<TimeLimit>, size: Option<SizeLimit>| {
            time.is_some_and(|it| it.0.is_some()) || size.is_some_and(|it| it.0.is_some())
        };
        if is_limited(self.retention, self.retention_bytes) && !configs.deletes() {
            return Err(invalid("a retention needs `cleanup: delete` or `cleanup: both`"));
        }
        if self.retention_min_age.is_some() && !settings.follows_groups() {
            return Err(invalid("`retention_min_age` needs `retention_groups`"));
        }
        if is_limited(self.local_retention, self.local_retention_bytes) && !settings.remote.has_remote_storage() {
            let advice = if settings.cleanup.compacts() {
                "a compacted topic stays whole on the nodes' disks, so leave its local retention out"
            } else {
                "a local retention needs `remote: true`"
            };
            return Err(invalid(advice));
        }
        Ok(settings)
    }
}

/// The configs that are set, and have no key of their own.
fn other_configs(configs: &TopicConfigs<'_>) -> Configs {
    let own = TopicSpec::default().own_configs();
    let mut others = configs.overrides().clone();
    others.retain(|name, _| own.iter().all(|it| it.0 != name.as_str()));
    others
}

fn ignored_note(configs: &TopicConfigs<'_>) -> Option<String> {
    configs.ignored().map(|names| format!("Busbar ignores {names}"))
}

fn with_records(catalog: &Catalog) -> impl Iterator<Item = &Topic> {
    catalog.topics().iter().filter(|topic| topic.kind == TopicKind::Records)
}

pub(super) fn export(node: &Config, catalog: &Catalog, notes: &mut Vec<String>) -> BTreeMap<String, TopicSpec> {
    with_records(catalog).map(|topic| (topic.name.to_string(), export_topic(node, catalog, topic, notes))).collect()
}

/// Moves, restores and `busbar topic set` can leave a stored value without effect. A new topic would be refused with
/// such a value, so the export has the value in force, and a note.
fn export_topic(node: &Config, catalog: &Catalog, topic: &Topic, notes: &mut Vec<String>) -> TopicSpec {
    let mut spec = TopicSpec::brief(node, catalog, topic);
    notes.extend(replica_warning(catalog, topic));
    let mut note = |key: &str, cause: &str| {
        notes.push(format!("topic {}: the file has the {key} in force, not the stored one: {cause}", topic.name));
    };

    let configs = TopicConfigs::of(node, &catalog.resolved(topic));
    for (key, _) in configs.unhonoured() {
        spec.configs.get_or_insert_default().0.insert(key.name.to_owned(), configs.default_of(key));
        note(key.name, key.note);
    }

    let config = &topic.config;
    let exceeds = |local: Option<u64>, total: Option<u64>| local.zip(total).is_some_and(|(local, total)| local > total);
    if exceeds(config.remote.local_retention_ms, config.retention_ms) {
        spec.local_retention = Some(TimeLimit(config.retention_ms));
        note("local_retention", "the retention is lower");
    }
    if exceeds(config.remote.local_retention_bytes, config.retention_bytes) {
        spec.local_retention_bytes = Some(SizeLimit(config.retention_bytes));
        note("local_retention_bytes", "the retention is lower");
    }
    spec
}

pub(super) async fn plan(plan: &mut Plan<'_>, wanted: &BTreeMap<String, TopicSpec>) -> Result<(), Refusal> {
    // A dead-letter topic follows its origin, whose replicas it depends on. `T.dlq` sorts after `T` anyway.
    let mut ordered: Vec<_> = wanted.iter().collect();
    ordered.sort_by_cached_key(|(name, _)| is_chosen_for_dead_letters(plan.catalog.entity_configs(), name));

    for (name, spec) in ordered {
        tokio::task::yield_now().await;
        let subject = format!("topic {name}");
        let spec = &spec.without_preset().map_err(within(&subject))?;
        let existing = plan.catalog.topics().by_name(name).filter(|topic| topic.kind == TopicKind::Records).cloned();
        let planned = match existing {
            Some(topic) => {
                let kept = heirs_with_own_replicas(&plan.catalog, wanted, &topic);
                plan_change(plan, &subject, &topic, spec, kept).await
            }
            None => plan_creation(plan, &subject, name, spec).await,
        };
        planned.map_err(within(&subject))?;
    }

    let listed = with_records(&plan.catalog).filter(|topic| is_wanted(&plan.catalog, wanted, topic.name.as_str()));
    plan.warnings.extend(listed.filter_map(|topic| replica_warning(&plan.catalog, topic)));
    Ok(())
}

/// The topics that would follow the replicas of `owner`, but whose number the file states.
fn heirs_with_own_replicas(catalog: &Catalog, wanted: &BTreeMap<String, TopicSpec>, owner: &Topic) -> Vec<TopicId> {
    if catalog.feature_level() < FeatureLevel::V15 {
        return Vec::new();
    }
    let is_stated = |topic: &&Topic| wanted.get(topic.name.as_str()).is_some_and(|spec| spec.replicas.is_some());
    let inheritors = catalog.topics().with_inheritors(owner.id).into_iter().skip(1);
    inheritors.filter_map(|id| catalog.topics().by_id(id)).filter(is_stated).map(|topic| topic.id).collect()
}

/// Waits for late initial nodes, if the size of the cluster decides the replicas of one of the file's new topics.
/// New topics also wait for full or stalled disks.
pub(super) async fn wait_for_nodes(broker: &Broker, file: &SettingsFile) -> Result<(), Refusal> {
    let has_default = file.defaults.as_ref().is_some_and(|defaults| defaults.replicas.is_some());
    let has_unstated = broker.catalog().read(|catalog| {
        let mut topics = file.topics.iter().flatten();
        topics.any(|(name, spec)| spec.replicas.is_none() && catalog.topics().by_name(name).is_none())
    });

    if has_unstated && !has_default {
        wait_for_default_replicas(broker.node()).await?;
    }

    let has_new = broker
        .catalog()
        .read(|catalog| file.topics.iter().flatten().any(|(name, _)| catalog.topics().by_name(name).is_none()));
    if has_new {
        wait_for_disks(broker.node(), 0).await;
    }
    Ok(())
}

/// Says where a topic's records have fewer replicas than a reader of the file would expect.
fn replica_warning(catalog: &Catalog, topic: &Topic) -> Option<String> {
    let name = topic.name.as_str();
    let replicas = catalog.replicas_of(topic);
    if let Some(set) = catalog.placement().sets_of(topic).find(|set| set.planned_replicas() < replicas) {
        let fewer = set.planned_replicas();
        return Some(format!("topic {name} has {replicas} replicas, but partition {} has only {fewer}", set.partition));
    }

    let of_origin = origin_replicas(catalog, name);
    (replicas < of_origin)
        .then(|| format!("topic {name} has fewer replicas than the topic that it serves: set `replicas: {of_origin}`"))
}

async fn plan_creation(plan: &mut Plan<'_>, subject: &str, name: &str, spec: &TopicSpec) -> Result<(), Refusal> {
    let broker = plan.broker;
    let name = validate::topic_name(name)?;
    let defaults = TopicDefaults::of(&plan.catalog);
    let replicas = spec.replicas.unwrap_or_else(|| {
        let default = defaults.replicas().unwrap_or_else(|| plan.catalog.nodes().default_replicas(&[]));
        default.max(origin_replicas(&plan.catalog, name.as_str()))
    });
    if replicas == 0 {
        return Err(invalid("replicas is 0: write at least 1, or leave it out"));
    }

    let base = TopicConfig { replicas, durability: spec.durability.unwrap_or_default(), ..TopicConfig::default() };
    let mut configs = TopicConfigs::new(broker.config(), base);
    spec.to_configs()?.iter().try_for_each(|(name, value)| configs.set(name, value))?;
    defaults.fill(name.as_str(), &mut configs, &[])?;
    // The settings have no room for the names of groups.
    let mut properties = other_configs(&configs);
    let groups = configs.overrides().get(keys::RETENTION_GROUPS).filter(|list| !list.is_empty());
    properties.extend(groups.map(|list| (keys::RETENTION_GROUPS.to_owned(), list.clone())));
    // Nor do the settings show a stated `forever`, which keeps settled dead letters.
    let forever = spec.retention.filter(|limit| limit.0.is_none());
    properties.extend(forever.map(|limit| (keys::RETENTION_MS.to_owned(), limit.to_config())));
    let wanted = NewTopic {
        partitions: spec.partitions.unwrap_or(1),
        config: spec.settings(&configs)?,
        properties,
        ..NewTopic::default()
    };

    // This reads the live catalog. If that has the topic by now, the step fails and is planned again.
    let checked = broker.topics.check_creation(plan.context, &name, &wanted).await;
    if let Err(refusal) = checked
        && refusal.reason != Reason::TopicExists
    {
        return Err(refusal);
    }

    let raft_groups = broker.topics.choose_groups(&wanted).raft_groups;
    let command = Command::CreateTopic {
        name: name.to_string(),
        id: TopicId::from_bytes(rand::random()),
        partitions: wanted.partitions,
        config: wanted.config,
        unreachable: avoided_nodes(broker.node(), replicas),
        // Topics share more Raft groups as the nodes fill, which a rehearsal can't foresee.
        node_replicas_max: None,
        properties: wanted.properties.clone(),
        assignments: Vec::new(),
        raft_groups,
    };
    plan.rehearse(command).await?;

    let created = plan.catalog.topics().by_name(name.as_str());
    let created = created.map(|topic| TopicSpec::brief(broker.config(), &plan.catalog, topic));
    let mut change = describe(subject, None, created.as_ref());
    change.notes.extend(ignored_note(&configs));
    plan.push(Action::CreateTopic(name, Box::new(wanted)), change);
    Ok(())
}

/// Plans the changes of an existing topic: first its configs, then its replicas, then more partitions.
async fn plan_change(
    plan: &mut Plan<'_>,
    subject: &str,
    topic: &Topic,
    spec: &TopicSpec,
    kept: Vec<TopicId>,
) -> Result<(), Refusal> {
    check_fixed(topic, spec)?;
    let current = plan.catalog.replicas_of(topic);
    let replicas = spec.replicas.unwrap_or(current);

    // Configs are judged by the replicas that the topic has after the change.
    let resized = Topic { config: TopicConfig { replicas, ..topic.config }, ..topic.clone() };
    let changed = plan_configs(plan, subject, &resized, spec)?;
    if changed.config.max_batch_bytes > topic.config.max_batch_bytes {
        rehearse_room_for_copies(plan, &changed).await?;
    }

    // A config such as `min.insync.replicas` may promise more than that number of replicas can keep.
    for (_, refusal) in TopicConfigs::of(plan.broker.config(), &changed).unhonoured() {
        if replicas != current {
            return Err(within(&format!("with {replicas} replicas"))(refusal));
        }
        // The file does not cause this conflict, so the conflict must not block the file's other changes.
        plan.warnings.push(format!("{subject}: {}", refusal.message));
    }

    // Even an unchanged number needs a step if the file states it, and only some partitions have it so far.
    if replicas != current || (spec.replicas.is_some() && can_finish_raise(&plan.catalog, topic)) {
        plan_replicas(plan, subject, topic, replicas, kept).await?;
    }
    if let Some(partitions) = spec.partitions.filter(|count| *count > topic.partition_count()) {
        plan_growth(plan, subject, &changed, partitions).await?;
    }
    Ok(())
}

/// The step that raises a topic's batch limit also raises those of its dead letters and replays. A later step for such
/// a topic must be planned from that state, or it would find its topic changed by someone else.
async fn rehearse_room_for_copies(plan: &mut Plan<'_>, origin: &Topic) -> Result<(), Refusal> {
    let may_alter =
        |name: &str| plan.broker.authorizer.allows(plan.context, Access::OnTopic(Operation::AlterConfigs, name));
    let copies = derived_topics::copies_of(&plan.catalog, origin, may_alter);
    for copy in copies {
        let Some(change) = derived_topics::room_for(&copy, origin.config.max_batch_bytes) else { continue };
        let name = copy.name.to_string();
        let command = Command::AlterTopic { name, id: Some(copy.id), number: rand::random(), change };
        plan.rehearse(command).await?;
    }
    Ok(())
}

/// Whether moves have raised only some of a topic's partitions above the stored setting, and the rest can follow.
fn can_finish_raise(catalog: &Catalog, topic: &Topic) -> bool {
    let replicas = catalog.replicas_of(topic);
    let is_uneven = catalog.placement().sets_of(topic).any(|set| set.planned_replicas() < replicas);
    is_uneven && replicas > topic.config.replicas
}

/// Returns the topic with the file's settings and configs.
fn plan_configs(plan: &mut Plan<'_>, subject: &str, topic: &Topic, spec: &TopicSpec) -> Result<Topic, Refusal> {
    let node = plan.broker.config();
    let mut configs = TopicConfigs::of(node, topic);
    let listing = if spec.configs.is_some() { Listing::Whole } else { Listing::Partial };
    let wanted = spec.to_configs()?;
    let (opt_outs, others): (Configs, Configs) = other_configs(&configs)
        .into_iter()
        .partition(|(name, value)| OPT_OUTS.contains(&(name.as_str(), value.as_str())) && !wanted.contains_key(name));
    let mut edits = plan.edits(subject, &others, &wanted, listing);
    edits.extend(plan.edits(subject, &opt_outs, &Configs::new(), Listing::Partial));

    for (name, edit) in edits {
        match edit {
            Some(value) => configs.set(&name, &value)?,
            None => configs.reset(&name)?,
        }
    }

    let changed = Topic { config: spec.settings(&configs)?, properties: configs.overrides().clone(), ..topic.clone() };
    let before = TopicSpec::of(node, topic);
    let mut change = describe(subject, Some(&before), Some(&TopicSpec::of(node, &changed)));
    if !change.differences.is_empty() {
        plan.catalog.check_reconfiguration(topic, &changed.config, &changed.properties)?;
        change.loss = effects::of_settings(node, topic, &changed);
        change.notes.extend(ignored_note(&configs));
        plan.push(Action::ConfigureTopic(Box::new(changed.clone())), change);
    }
    Ok(changed)
}

async fn plan_growth(plan: &mut Plan<'_>, subject: &str, topic: &Topic, partitions: u32) -> Result<(), Refusal> {
    plan.broker.topics.check_new_partitions(topic, Growth { partitions, ..Growth::default() }).await?;
    let expansion = Expansion { topic: topic.name.as_str(), partitions };
    plan.broker.catalog().storage_quotas.check(&plan.catalog, expansion)?;

    let spec = |partitions| TopicSpec { partitions: Some(partitions), ..TopicSpec::default() };
    let mut change = describe(subject, Some(&spec(topic.partition_count())), Some(&spec(partitions)));
    change.notes.push("a key's new records may go to another partition than its earlier ones".to_owned());
    if topic.config.cleanup.compacts() {
        change.loss = effects::MOVED_KEYS.to_owned();
    }
    plan.push(Action::GrowTopic(topic.name.to_string(), partitions), change);
    Ok(())
}

async fn plan_replicas(
    plan: &mut Plan<'_>,
    subject: &str,
    topic: &Topic,
    to: u32,
    kept: Vec<TopicId>,
) -> Result<(), Refusal> {
    let node = plan.broker.node();
    wait_for_racks(node).await;
    let Excluded { unreachable, full } = Excluded::of(node);
    let from = topic.config.replicas;
    let wanted = ReplicaChange {
        name: topic.name.to_string(),
        id: topic.id,
        number: rand::random(),
        from,
        to,
        unreachable: [unreachable, full].concat(),
        node_replicas_max: node.config.limits.replicas_max,
        kept,
    };

    let spec = |replicas| TopicSpec { replicas: Some(replicas), ..TopicSpec::default() };
    let current = plan.catalog.replicas_of(topic);
    // If moves have raised only some partitions, the change is to the others.
    let shown = if current == to { from } else { current };
    let mut change = describe(subject, Some(&spec(shown)), Some(&spec(to)));
    if to < current {
        change.loss = effects::FEWER_REPLICAS.to_owned();
    }
    change.notes.push("the replicas move in the background; `busbar cluster status` shows the progress".to_owned());

    plan.rehearse(Command::ChangeReplicas(wanted.clone())).await?;
    let added = plan.broker.topics.bytes_added_by(&wanted).await;
    node.catalog.storage_quotas.check_copies(&plan.catalog, &[(&wanted.name, added)])?;

    plan.push(Action::ChangeReplicas(wanted), change);
    Ok(())
}

/// Refuses the values that no change could give the topic.
fn check_fixed(topic: &Topic, spec: &TopicSpec) -> Result<(), Refusal> {
    let fault = if spec.partitions.is_some_and(|count| count < topic.partition_count()) {
        format!("it has {} partitions, and a topic never shrinks", topic.partition_count())
    } else if spec.durability.is_some_and(|durability| durability != topic.config.durability) {
        "it keeps the durability that it was created with".to_owned()
    } else if spec.key_index.is_some_and(|has_index| has_index != topic.config.key_index) {
        "`key_index` is fixed at a topic's creation, and `busbar topic copy --key-index` makes a copy with an index"
            .to_owned()
    } else if spec.replicas.is_some_and(|count| !(1..=limits::REPLICAS_MAX).contains(&count)) {
        format!("a topic has 1 to {} replicas", limits::REPLICAS_MAX)
    } else {
        return Ok(());
    };
    Err(invalid(format!("{fault}: correct the key, or leave it out")))
}

/// Stores planned settings, unless the topic has changed since: they were judged against the old ones.
pub(super) async fn configure(broker: &Broker, context: &RequestContext, wanted: &Topic) -> Result<(), Refusal> {
    let change = |topic: &Topic| {
        if topic.id == wanted.id && topic.changes.count() == wanted.changes.count() {
            // A step of its own changes the replicas.
            Ok((TopicConfig { replicas: topic.config.replicas, ..wanted.config }, wanted.properties.clone()))
        } else {
            Err(Refusal::new(Reason::FailedPrecondition, "someone else has changed it meanwhile"))
        }
    };
    let is_dry_run = false;
    broker.topics.reconfigure(context, wanted.name.as_str(), is_dry_run, Consent::Given, change).await.map(drop)
}

pub(super) async fn plan_deletions(plan: &mut Plan<'_>, wanted: &BTreeMap<String, TopicSpec>) -> Result<(), Refusal> {
    let names: BTreeSet<String> = with_records(&plan.catalog).map(|topic| topic.name.to_string()).collect();
    let owned = owned_by_wanted(&plan.catalog, wanted);
    let stays = |catalog: &Catalog, name: &str| owned.contains(name) || is_wanted(catalog, wanted, name);
    for name in names {
        let subject = format!("topic {name}");
        if stays(&plan.catalog, &name) || !plan.prunes(&subject) {
            continue;
        }

        let Some(topic) = plan.catalog.topics().by_name(&name).cloned() else { continue };
        let mut change = describe(&subject, Some(&TopicSpec::brief(plan.broker.config(), &plan.catalog, &topic)), None);
        change.loss = effects::ALL_DELETED.to_owned();
        let mut spared = plan.catalog.topics().moving_with(topic.id);
        spared.retain(|id| plan.catalog.topics().by_id(*id).is_some_and(|it| stays(&plan.catalog, it.name.as_str())));
        plan.rehearse(Command::DeleteTopic { name, id: Some(topic.id) }).await?;
        plan.push(Action::DeleteTopic { topic: Box::new(topic), spared }, change);
    }
    Ok(())
}

/// The topics that a listed topic owns, whatever their names say.
fn owned_by_wanted(catalog: &Catalog, wanted: &BTreeMap<String, TopicSpec>) -> BTreeSet<String> {
    let topics = catalog.topics();
    let listed = wanted.keys().filter_map(|name| topics.by_name(name));
    let ids = listed.flat_map(|topic| topics.with_inheritors(topic.id).into_iter().skip(1));
    ids.filter_map(|id| topics.by_id(id)).map(|topic| topic.name.to_string()).collect()
}

/// Dead letters, replay journals and replies appear by themselves, and stay with the topic or queue that they serve.
fn is_wanted(catalog: &Catalog, wanted: &BTreeMap<String, TopicSpec>, name: &str) -> bool {
    let origin = DerivedTopic::of(name).map(DerivedTopic::origin).or_else(|| origin_of_replies(name));
    wanted.contains_key(name)
        || name.starts_with(busbar_proto::derived::SET_ASIDE_PREFIX)
        || is_chosen_for_dead_letters(catalog.entity_configs(), name)
        || origin.is_some_and(|origin| is_wanted(catalog, wanted, origin))
}
