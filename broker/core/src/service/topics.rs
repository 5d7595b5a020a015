//! Topic administration: create, list, alter, grow and delete.
//!
//! Each change is a command to the catalog. Several partitions of a topic may share one Raft group.

use std::{sync::Arc, time::Duration};

use busbar_machine::catalog::{
    Access, Catalog, Command, ConfigChange, FeatureLevel, Growth, NewTopic, Operation, Outcome, Properties,
    Reconfiguration, ReplicaChange, Role, Topic, TopicConfig, TopicKind,
};
use busbar_macros::boxed;
use busbar_proto::{
    NodeId, Reason, Refusal, TopicId, TopicName, limits,
    topic_configs::{RETENTION_MS, means_forever},
    v1,
};

use super::{
    audit::Changes,
    authorization::{
        Authorizer, TopicAccess,
        topics::{deleted_topic, filter_hint, is_visible, renamed_topic, require_creation},
    },
    context::{ClientProtocol, RequestContext},
    derived_topics,
    loss::{self, Consent, LossGuard, TopicChange},
    seals,
    topic_configs::defaults::TopicDefaults,
    trash::{self, Disposal},
    views,
};
use crate::cluster::{
    LocalNode,
    flush::deletion::upload_and_delete,
    local_node::unknown_topic_id,
    placement::{avoided_with_assignments, wait_for_disks, wait_for_racks},
    replica_counts::{self, origin_replicas, wait_for_default_replicas},
    sharing::{Choice, Sharing},
    storage_quotas::{self, Expansion},
    usability::Usability,
};

/// How long this node waits to apply a change that the catalog's leader has committed.
pub(super) const APPLIED_WAIT: Duration = Duration::from_secs(10);

/// How long the creation or growth of a topic waits for the partitions' leaders before it responds anyway.
const LEADERS_WAIT: Duration = Duration::from_secs(10);

/// How long a Kafka client's creation or growth also waits for the followers to be in sync.
const FOLLOWERS_WAIT: Duration = Duration::from_secs(1);
const FOLLOWERS_POLL: Duration = Duration::from_millis(20);

/// How often a reconfiguration starts over because another change came first.
const RECONFIGURE_ATTEMPTS_MAX: usize = 8;

/// Changes topics through the catalog.
pub struct TopicHandler {
    node: Arc<LocalNode>,
    authorizer: Arc<Authorizer>,
    sharing: Sharing,
    pub(super) guard: LossGuard,
}

impl TopicHandler {
    pub(crate) fn new(node: Arc<LocalNode>, authorizer: Arc<Authorizer>) -> Self {
        let guard = LossGuard::new(node.clone(), authorizer.clone());
        Self { node, authorizer, sharing: Sharing::default(), guard }
    }

    /// Creates a topic and waits until its partitions have leaders.
    pub async fn create(
        &self,
        context: &RequestContext,
        name: TopicName,
        partitions: u32,
        config: TopicConfig,
    ) -> Result<v1::Topic, Refusal> {
        self.create_with(context, name, NewTopic { partitions, config, ..NewTopic::default() }).await
    }

    /// Like [`Self::create`], with properties, assigned replicas or a number of Raft groups. Without that number, the
    /// node chooses one.
    ///
    /// The command places the replicas, so the call first waits briefly for racks that new nodes are about to report,
    /// and for full or stalled disks to recover. `unreachable` lists the nodes that the placement avoids.
    pub async fn create_with(
        &self,
        context: &RequestContext,
        name: TopicName,
        wanted: NewTopic,
    ) -> Result<v1::Topic, Refusal> {
        self.authorize_creation(context, &name, &wanted).await?;
        let wanted = self.with_replicas(&name, wanted).await?;
        wait_for_racks(&self.node).await;
        if self.node.catalog.read(|catalog| catalog.topics().by_name(name.as_str()).is_none()) {
            wait_for_disks(&self.node, wanted.config.replicas).await;
            Box::pin(derived_topics::keep_empty_leftovers(&self.node, name.as_str())).await?;
        }

        let id = TopicId::from_bytes(rand::random());
        let wanted = NewTopic { config: seals::with_key(with_last_record(context, wanted.config)), ..wanted };
        let choice = self.choose_groups(&wanted);
        let NewTopic { partitions, config, properties, assignments, .. } = wanted;
        let config = self.node.catalog.read(|catalog| {
            super::topic_configs::with_default_backup(&self.node.config, catalog, (name.as_str(), &properties), config)
        });
        let command = Command::CreateTopic {
            name: name.as_str().to_owned(),
            id,
            partitions,
            config,
            unreachable: avoided_with_assignments(&self.node, config.replicas, &assignments),
            node_replicas_max: Some(self.node.config.limits.replicas_max),
            properties,
            assignments,
            raft_groups: choice.raft_groups,
        };

        let created = self.submit(context, "topic.create", name.as_str(), command).await;
        let _: Outcome = created.map_err(|refusal| Usability::of(&self.node).explain(refusal))?;
        if !self.node.catalog.wait_until(LEADERS_WAIT, |catalog| catalog.topics().by_id(id).is_some()).await {
            let message = format!("topic {name} was created, but this node does not have it: ask another node");
            return Err(Refusal::new(Reason::OutcomeUnknown, message));
        }
        // Until now, `choice` has made concurrent creations count this topic's replicas when they choose their number
        // of Raft groups. From here on the catalog shows those replicas.
        drop(choice);

        self.wait_for_replicas(context, id).await;
        let gone = || Refusal::new(Reason::UnknownTopic, format!("topic {name} was deleted meanwhile"));
        self.node
            .catalog
            .read(|catalog| Ok(views::topic(&self.node, catalog, catalog.topics().by_id(id).ok_or_else(gone)?)))
    }

    /// Checks a creation against this node's catalog, and changes nothing.
    pub async fn check_creation(
        &self,
        context: &RequestContext,
        name: &TopicName,
        wanted: &NewTopic,
    ) -> Result<(), Refusal> {
        self.authorize_creation(context, name, wanted).await?;
        let wanted = self.with_replicas(name, wanted.clone()).await?;
        let raft_groups = self.choose_groups(&wanted).raft_groups;
        let wanted = &NewTopic { raft_groups, ..wanted };

        let id = TopicId::from_bytes(rand::random());
        let unreachable = avoided_with_assignments(&self.node, wanted.config.replicas, &wanted.assignments);
        let max = Some(self.node.config.limits.replicas_max);
        self.node.catalog.read(|catalog| catalog.check_creation(name, id, wanted, &unreachable, max).map(drop))
    }

    /// Checks that a topic with this many partitions fits into its storage quota, and changes nothing.
    pub fn check_quota(&self, topic: &TopicName, partitions: u32) -> Result<(), Refusal> {
        let expansion = Expansion { topic: topic.as_str(), partitions };
        self.node.catalog.read(|catalog| self.node.catalog.storage_quotas.check(catalog, expansion))
    }

    /// Fills in the replicas of a topic that states none. The catalog would count only the nodes that are usable now.
    async fn with_replicas(&self, name: &TopicName, mut wanted: NewTopic) -> Result<NewTopic, Refusal> {
        if wanted.config.replicas == 0 {
            let default = wait_for_default_replicas(&self.node).await?;
            wanted.config.replicas = self.unstated_replicas(name, default);
        } else if self.node.catalog.read(|catalog| catalog.topics().by_name(name.as_str()).is_none()) {
            // The catalog's refusal is final, so a client would take a forming cluster for a small one.
            replica_counts::wait_for_initial_nodes(&self.node, wanted.config.replicas as usize).await?;
        }
        Ok(wanted)
    }

    /// The replicas of a new topic that states none: `default`, where 0 stands for [`Self::default_replicas`]. A
    /// dead-letter topic gets at least its origin's replicas, because a dead letter is often a record's last copy.
    pub fn unstated_replicas(&self, name: &TopicName, default: u32) -> u32 {
        let usual = if default == 0 { self.default_replicas() } else { default };
        let of_origin = self.node.catalog.read(|catalog| origin_replicas(catalog, name.as_str()));
        if of_origin > usual { of_origin } else { default }
    }

    pub(super) fn choose_groups(&self, wanted: &NewTopic) -> Choice<'_> {
        self.sharing.choose(&self.node, &wanted.config, &wanted.growth(), wanted.partitions)
    }

    /// Authorizes a creation. A right to create that only follows from other rights does not include the choice of
    /// nodes, Raft groups or properties, except the retention that a dead-letter topic has anyway.
    async fn authorize_creation(
        &self,
        context: &RequestContext,
        name: &TopicName,
        wanted: &NewTopic,
    ) -> Result<(), Refusal> {
        let is_plain = wanted.properties.iter().all(|(config, value)| config == RETENTION_MS && means_forever(value));
        if wanted.assignments.is_empty() && is_plain && wanted.raft_groups.is_none() {
            return require_creation(&self.authorizer, context, name.as_str(), wanted.partitions, &wanted.config).await;
        }
        self.authorizer.require(context, Access::CreateCustomTopic(name.as_str())).await
    }

    /// The defaults for a new topic, with each change that was complete before this call: an outdated retention would
    /// cost records.
    pub async fn defaults(&self, context: &RequestContext, name: &TopicName) -> Result<TopicDefaults, Refusal> {
        self.defaults_for(context, Access::CreateTopic(name.as_str())).await
    }

    /// Like [`Self::defaults`], for a request that needs `access`.
    pub async fn defaults_for(&self, context: &RequestContext, access: Access<'_>) -> Result<TopicDefaults, Refusal> {
        if self.authorizer.is_enforcing() && !self.authorizer.allows(context, access) {
            self.authorizer.require(context, access).await?;
        }
        self.confirm_catalog().await?;
        Ok(self.node.catalog.read(|catalog| match access {
            Access::OnTopic(_, name) | Access::ManageTopic(name) => TopicDefaults::for_topic(catalog, name),
            _ => TopicDefaults::of(catalog),
        }))
    }

    /// Waits until this node has each change of the catalog that was complete before this call.
    pub(super) async fn confirm_catalog(&self) -> Result<(), Refusal> {
        confirm_catalog(&self.node).await
    }

    /// The topic with each change that was complete before this call, or an outdated retention could hide a loss. The
    /// result is [resolved](Catalog::resolved).
    async fn current(&self, name: &str) -> Result<Option<Topic>, Refusal> {
        self.confirm_catalog().await?;
        Ok(self.node.catalog.read(|catalog| catalog.topics().by_name(name).map(|topic| catalog.resolved(topic))))
    }

    /// Refuses changes that would need consent if they were made one by one, and changes nothing.
    #[boxed]
    pub async fn check_change(&self, context: &RequestContext, name: &str, change: TopicChange) -> Result<(), Refusal> {
        let only_grows = change.partitions.is_some() && change.settings == ConfigChange::default();
        let operation = if only_grows { Operation::Alter } else { Operation::AlterConfigs };
        self.authorizer.require(context, Access::OnTopic(operation, name)).await?;
        let Some(topic) = self.current(name).await? else { return Ok(()) };

        let Err(loss) = self.guard.check(context, &topic, change).await else { return Ok(()) };
        let growth = Growth { partitions: change.partitions.unwrap_or(0), ..Growth::default() };
        self.check_growth_before_consent(&topic, growth).await?;
        Err(loss)
    }

    /// Nobody is asked to consent to a growth that would then be refused.
    async fn check_growth_before_consent(&self, topic: &Topic, growth: Growth) -> Result<(), Refusal> {
        if growth.partitions <= topic.partition_count() {
            return Ok(());
        }
        self.check_growth(topic, growth).await.map_err(|refusal| Usability::of(&self.node).explain(refusal))
    }

    /// The number of replicas of a new topic that asks for none, in a cluster without a default.
    pub fn default_replicas(&self) -> u32 {
        replica_counts::default_replicas(&self.node)
    }

    /// The topic with this name, for a caller with `access` to it. The node catches up before it says that there is
    /// none. The result is [resolved](Catalog::resolved).
    pub async fn get(&self, context: &RequestContext, name: &str, access: TopicAccess) -> Result<Topic, Refusal> {
        self.authorizer.require(context, access(name)).await?;
        let found = self.find(|catalog| catalog.topics().by_name(name)).await?;
        found.ok_or_else(|| {
            let shown = &name[..name.floor_char_boundary(limits::TOPIC_NAME_BYTES_MAX)];
            deleted_topic(&self.authorizer, context, name)
                .or_else(|| renamed_topic(&self.authorizer, context, name))
                .unwrap_or_else(|| Refusal::new(Reason::UnknownTopic, format!("there is no topic '{shown}'")))
        })
    }

    /// Like [`Self::get`], by id.
    pub async fn get_by_id(
        &self,
        context: &RequestContext,
        id: TopicId,
        access: TopicAccess,
    ) -> Result<Topic, Refusal> {
        self.authorizer.admit(context).await?;
        let topic = self.find(|catalog| catalog.topics().by_id(id)).await?.ok_or_else(|| unknown_topic_id(id))?;
        self.authorizer.require_topic(context, id, access).await.map(|_| topic)
    }

    async fn find(&self, select: impl Fn(&Catalog) -> Option<&Topic>) -> Result<Option<Topic>, Refusal> {
        let read = || {
            self.node.catalog.read(|catalog| {
                select(catalog).filter(|topic| topic.kind == TopicKind::Records).map(|topic| catalog.resolved(topic))
            })
        };
        if let Some(topic) = read() {
            return Ok(Some(topic));
        }
        self.authorizer.catch_up().await?;
        Ok(read())
    }

    /// Checks the growth of a topic from [`Self::get`] against this node's catalog, and changes nothing.
    pub async fn check_growth(&self, topic: &Topic, growth: Growth) -> Result<(), Refusal> {
        self.check_quota(&topic.name, growth.partitions)?;
        self.check_new_partitions(topic, growth).await
    }

    /// Checks that the cluster can place new partitions with the settings of `topic`, which need not be stored yet.
    pub(super) async fn check_new_partitions(&self, topic: &Topic, growth: Growth) -> Result<(), Refusal> {
        let growth = Growth { raft_groups: self.groups_of_growth(topic, &growth), ..growth };
        let unreachable = avoided_with_assignments(&self.node, topic.config.replicas, &growth.assignments);
        let max = self.node.config.limits.replicas_max;
        self.node.catalog.read(|catalog| catalog.check_growth(topic, &growth, &unreachable, max))
    }

    fn groups_of_growth(&self, topic: &Topic, growth: &Growth) -> Option<u32> {
        let added = growth.partitions.checked_sub(topic.partition_count()).filter(|added| *added > 0)?;
        self.sharing.choose(&self.node, &topic.config, growth, added).raft_groups
    }

    /// Adds partitions to the topic that currently has this name, and waits until they have leaders. Without a number
    /// of Raft groups, the node chooses one.
    pub async fn grow(
        &self,
        context: &RequestContext,
        name: String,
        growth: Growth,
        consent: Consent,
    ) -> Result<(), Refusal> {
        self.authorizer.require(context, Access::OnTopic(Operation::Alter, &name)).await?;
        wait_for_racks(&self.node).await;

        // The numbers of groups and replicas depend on the current partitions.
        let known = self.current(&name).await?;
        if let Some(topic) = known.as_ref().filter(|topic| growth.partitions > topic.partition_count()) {
            wait_for_disks(&self.node, topic.config.replicas).await;
            let change = TopicChange { partitions: Some(growth.partitions), ..TopicChange::default() };
            if consent == Consent::Withheld
                && let Err(loss) = self.guard.check(context, topic, change).await
            {
                self.check_growth_before_consent(topic, growth).await?;
                return Err(loss);
            }
        }

        let raft_groups = match &known {
            Some(topic) => self.groups_of_growth(topic, &growth),
            None => growth.raft_groups,
        };
        let Growth { partitions, assignments, .. } = growth;
        let replicas = known.as_ref().map_or(0, |topic| topic.config.replicas);
        let command = Command::GrowTopic {
            id: known.as_ref().map(|topic| topic.id),
            name: name.clone(),
            partitions,
            unreachable: avoided_with_assignments(&self.node, replicas, &assignments),
            node_replicas_max: self.node.config.limits.replicas_max,
            assignments,
            raft_groups,
        };

        let grown = self.submit(context, "topic.grow", &name, command).await;
        let id = match grown.map_err(|refusal| Usability::of(&self.node).explain(refusal))? {
            Outcome::TopicGrown { id } => id,
            other => return Err(unexpected(&other)),
        };

        let is_grown = |topic: &Topic| topic.partitions.len() >= partitions as usize;
        self.node.catalog.wait_until(APPLIED_WAIT, |catalog| catalog.topics().by_id(id).is_some_and(is_grown)).await;
        self.wait_for_replicas(context, id).await;
        Ok(())
    }

    /// Every partition count that a topic has had, with each growth that was committed before this call.
    pub async fn partition_counts(&self, context: &RequestContext, id: TopicId) -> Result<Vec<u32>, Refusal> {
        self.authorizer.admit(context).await?;
        if !self.node.catalog.catch_up().await {
            let message = "this node can't confirm that its catalog is current: is a quorum of the nodes running?";
            return Err(Refusal::new(Reason::NoLeader, message));
        }
        self.authorizer.require_topic(context, id, |name| Access::DescribeTopic(name)).await?;
        let counts = self.node.catalog.read(|catalog| Some(catalog.topics().by_id(id)?.partition_counts().collect()));
        counts.ok_or_else(|| Refusal::new(Reason::UnknownTopic, format!("no topic has the id {id}: it was deleted")))
    }

    /// Runs and audits an authorized change of a topic.
    async fn submit(
        &self,
        context: &RequestContext,
        action: &str,
        name: &str,
        command: Command,
    ) -> Result<Outcome, Refusal> {
        let changes = self.node.catalog.read(|catalog| Changes::of_topic(catalog, name, &command));
        let submit = self.node.catalog.submit(command);
        let submitted = self.authorizer.audit().record_changes(context, (action, name), changes, submit).await;
        submitted.map_err(|refusal| filter_hint(&self.authorizer, context, name, refusal))
    }

    async fn wait_for_replicas(&self, context: &RequestContext, topic: TopicId) {
        let mut watch = self.node.leaders.watch();
        let all_led = watch.wait_for(|_| self.has_elected(topic));
        self.node.catalog.isolation.timeout(LEADERS_WAIT, async { all_led.await.is_ok() }).await;

        // In Kafka a new partition starts with all its live replicas in sync, and tools expect that.
        let followed = async {
            while context.protocol == ClientProtocol::Kafka && !self.has_followers(topic) {
                tokio::time::sleep(FOLLOWERS_POLL).await;
            }
        };
        let _ = tokio::time::timeout(FOLLOWERS_WAIT, followed).await;
    }

    fn has_followers(&self, topic: TopicId) -> bool {
        let lags =
            |group, node| self.node.leaders.is_in_sync(group, node) == Some(false) && self.node.is_in_contact(node);
        self.node.catalog.read(|catalog| {
            let mut sets = catalog.topics().by_id(topic).into_iter().flat_map(|it| catalog.placement().sets_of(it));
            !sets.any(|set| set.replicas.iter().any(|node| lags(set.group, *node)))
        })
    }

    /// Whether each partition has a leader, or can't get one because most of its nodes have just failed.
    fn has_elected(&self, topic: TopicId) -> bool {
        let down = self.node.unreachable_nodes();
        let is_down =
            |replicas: &[NodeId]| replicas.iter().filter(|it| down.contains(it)).count() * 2 >= replicas.len();
        self.node.catalog.read(|catalog| {
            let mut sets = catalog.topics().by_id(topic).into_iter().flat_map(|it| catalog.placement().sets_of(it));
            sets.all(|set| self.node.leaders.leader(set.group).is_some() || is_down(&set.replicas))
        })
    }

    /// Lists the topics that the caller may see, except the internal ones.
    pub async fn list(&self, context: &RequestContext) -> Result<v1::ListTopicsResponse, Refusal> {
        self.authorizer.admit(context).await?;
        Ok(self.node.catalog.read(|catalog| v1::ListTopicsResponse {
            topics: catalog
                .topics()
                .iter()
                .filter(|topic| topic.kind == TopicKind::Records)
                .filter(|topic| is_visible(&self.authorizer, context, topic.name.as_str()))
                .map(|topic| views::topic(&self.node, catalog, topic))
                .collect(),
        }))
    }

    /// Changes the settings of the topic that currently has this name, and waits until this node has applied the
    /// change.
    pub async fn alter(
        &self,
        context: &RequestContext,
        name: String,
        change: ConfigChange,
        consent: Consent,
    ) -> Result<v1::Topic, Refusal> {
        self.authorizer.require(context, Access::OnTopic(Operation::AlterConfigs, &name)).await?;
        if consent == Consent::Withheld
            && let Some(topic) = self.current(&name).await?
        {
            self.guard.check(context, &topic, TopicChange { settings: change, ..TopicChange::default() }).await?;
        }

        let before = self.node.catalog.read(|catalog| catalog.topics().by_name(&name).cloned());
        let id = before.as_ref().map(|topic| topic.id);
        let command = Command::AlterTopic { name: name.clone(), id, number: rand::random(), change };
        let (id, changes) = match self.submit(context, "topic.alter", &name, command).await? {
            Outcome::TopicAltered { id, changes } => (id, changes),
            other => return Err(unexpected(&other)),
        };

        let mut altered = None;
        let is_known = self.node.catalog.wait_until(APPLIED_WAIT, |catalog| {
            let topic = catalog.topics().by_id(id).filter(|topic| topic.changes.count() >= changes);
            altered = topic.map(|topic| views::topic(&self.node, catalog, topic));
            altered.is_some()
        });
        is_known.await;
        if let Some(before) = &before
            && let Some(batch_bytes) = change.max_batch_bytes
        {
            self.make_room_for_copies(context, before, batch_bytes).await?;
        }

        altered.ok_or_else(|| {
            let message = format!(
                "topic '{name}' was altered, but has since been deleted or this node lags behind: describe it to check"
            );
            Refusal::new(Reason::OutcomeUnknown, message)
        })
    }

    /// Replaces a topic's settings and properties with what `change` makes of the current ones, and waits until this
    /// node has applied that. `change` runs again if another change comes first. A dry run only checks. Returns the
    /// topic with the new values.
    pub async fn reconfigure(
        &self,
        context: &RequestContext,
        name: &str,
        is_dry_run: bool,
        consent: Consent,
        mut change: impl FnMut(&Topic) -> Result<(TopicConfig, Properties), Refusal>,
    ) -> Result<Topic, Refusal> {
        if consent == Consent::Withheld {
            self.authorizer.require(context, Access::OnTopic(Operation::AlterConfigs, name)).await?;
            // Against outdated settings, a change that is already made would look like a loss.
            self.confirm_catalog().await?;
        }

        for _ in 0..RECONFIGURE_ATTEMPTS_MAX {
            let topic = self.get(context, name, |name| Access::OnTopic(Operation::AlterConfigs, name)).await?;
            let (mut config, properties) = change(&topic)?;
            if !topic.config.cleanup.compacts() {
                config = with_last_record(context, config);
            }
            self.node.catalog.read(|catalog| catalog.check_reconfiguration(&topic, &config, &properties))?;
            let changed = Topic { config: seals::with_key(config), properties, ..topic.clone() };
            if consent == Consent::Withheld {
                loss::refuse(&format!("topic {name}"), &self.guard.of_settings(context, &topic, &changed).await)?;
            }
            if is_dry_run {
                return Ok(changed);
            }

            let is_stored = self.store_unless_changed(context, name, &changed).await?;
            if is_stored {
                self.make_room_for_copies(context, &topic, changed.config.max_batch_bytes).await?;
                return Ok(changed);
            }
        }
        Err(Refusal::new(Reason::Overloaded, format!("others keep changing topic '{name}': try again")))
    }

    /// After a topic's batch limit has risen to `batch_bytes`, raises those of its dead letters and replays.
    #[boxed]
    async fn make_room_for_copies(
        &self,
        context: &RequestContext,
        before: &Topic,
        batch_bytes: u32,
    ) -> Result<(), Refusal> {
        if batch_bytes <= before.config.max_batch_bytes {
            return Ok(());
        }

        let may_alter = |name: &str| self.authorizer.allows(context, Access::OnTopic(Operation::AlterConfigs, name));
        let copies = self.node.catalog.read(|catalog| derived_topics::copies_of(catalog, before, may_alter));
        for copy in copies {
            derived_topics::raise_batch_limit(&self.node, &copy, batch_bytes).await.map_err(|refusal| {
                let message = format!(
                    "the batch limit of '{}' is raised, but not that of '{}': set that too ({refusal})",
                    before.name, copy.name
                );
                // A retry would find nothing to raise, so the reason must not invite one.
                Refusal::new(Reason::FailedPrecondition, message)
            })?;
        }
        Ok(())
    }

    /// Stores the settings and properties of `topic`, as a compare-and-set on its count of changes. Returns false if
    /// another change came first. Either way, waits for this node to apply the winner, from which a retry then starts.
    async fn store_unless_changed(&self, context: &RequestContext, name: &str, topic: &Topic) -> Result<bool, Refusal> {
        let id = topic.id;
        // `topic` has the number of replicas that moves have given it, but the catalog accepts only the stored number.
        let stored_replicas = self.node.catalog.read(|catalog| Some(catalog.topics().by_id(id)?.config.replicas));
        let command = Command::ReconfigureTopic(Reconfiguration {
            name: name.to_owned(),
            id,
            number: rand::random(),
            after_changes: topic.changes.count(),
            config: TopicConfig { replicas: stored_replicas.unwrap_or(topic.config.replicas), ..topic.config },
            properties: topic.properties.clone(),
        });

        let (changes, is_stored) = match self.submit(context, "topic.alter", name, command).await? {
            Outcome::TopicAltered { changes, .. } => (changes, true),
            Outcome::TopicChangedMeanwhile { changes } => (changes, false),
            other => return Err(unexpected(&other)),
        };
        let is_applied = |catalog: &Catalog| catalog.topics().by_id(id).is_none_or(|it| it.changes.count() >= changes);
        self.node.catalog.wait_until(APPLIED_WAIT, is_applied).await;
        Ok(is_stored)
    }

    /// The room that `change` needs in its topic's storage quota.
    pub(super) async fn bytes_added_by(&self, change: &ReplicaChange) -> u64 {
        storage_quotas::bytes_of_new_replicas(&self.node, &change.name, change.to as usize, |_| true).await
    }

    /// Starts the moves to another number of replicas, and waits until this node has the new setting.
    pub(super) async fn change_replicas(&self, context: &RequestContext, change: ReplicaChange) -> Result<(), Refusal> {
        self.authorizer.require(context, Access::Admin).await?;
        let name = change.name.clone();
        storage_quotas::check_replicas(&self.node, &name, change.to as usize, |_| true).await?;
        let outcome = self.submit(context, "topic.alter", &name, Command::ChangeReplicas(change)).await?;
        let Outcome::TopicAltered { id, changes } = outcome else { return Err(unexpected(&outcome)) };

        let is_applied = |catalog: &Catalog| catalog.topics().by_id(id).is_none_or(|it| it.changes.count() >= changes);
        self.node.catalog.wait_until(APPLIED_WAIT, is_applied).await;
        Ok(())
    }

    /// Deletes a topic from [`Self::get`], and waits until this node has applied that.
    pub async fn delete_exactly(&self, context: &RequestContext, topic: &Topic) -> Result<(), Refusal> {
        self.delete_sparing(context, topic, Vec::new()).await
    }

    /// Like [`Self::delete_exactly`], and leaves the `spared` topics that would be deleted with `topic`.
    pub(super) async fn delete_sparing(
        &self,
        context: &RequestContext,
        topic: &Topic,
        spared: Vec<TopicId>,
    ) -> Result<(), Refusal> {
        let name = topic.name.as_str();
        self.authorizer.require(context, Access::DeleteTopic(name)).await?;
        self.dispose(context, name, Some(topic), spared, Disposal::Trash).await?;
        self.node.catalog.wait_until(APPLIED_WAIT, |catalog| catalog.topics().by_id(topic.id).is_none()).await;
        Ok(())
    }

    /// Moves the topic that currently has this name into the trash. Below feature level 15 there is none.
    pub async fn delete(&self, context: &RequestContext, name: String) -> Result<v1::DeleteTopicResponse, Refusal> {
        self.delete_named(context, &name, Disposal::Trash).await
    }

    /// Like [`Self::delete`], and frees the topic's space at once.
    pub async fn purge(&self, context: &RequestContext, name: String) -> Result<v1::DeleteTopicResponse, Refusal> {
        self.delete_named(context, &name, Disposal::Purge).await
    }

    /// The newest topic that `is_named` selects among those that went into the trash with an owner, if the caller may
    /// delete it. A script that deletes a topic and then its dead letters must not fail at the second step.
    pub fn deleted_with_owner(&self, context: &RequestContext, is_named: impl Fn(&Topic) -> bool) -> Option<Topic> {
        let topic = self.node.catalog.read(|catalog| catalog.topics().deleted_only_with_owner(is_named).cloned())?;
        self.authorizer.allows(context, Access::DeleteTopic(topic.name.as_str())).then_some(topic)
    }

    async fn delete_named(
        &self,
        context: &RequestContext,
        name: &str,
        disposal: Disposal,
    ) -> Result<v1::DeleteTopicResponse, Refusal> {
        self.authorizer.require(context, Access::DeleteTopic(name)).await?;
        let find = || self.node.catalog.read(|catalog| catalog.topics().by_name(name).cloned());
        if self.has_trash() {
            // This node may not know of a creation or a deletion yet.
            self.confirm_catalog().await?;
        }
        let topic = find().or_else(|| self.deleted_with_owner(context, |topic| topic.name.as_str() == name));
        self.dispose(context, name, topic.as_ref(), Vec::new(), disposal).await
    }

    /// The reply topics of `topic` that the caller may not delete. No right on a shared one follows from its name, so
    /// it may be another team's.
    fn foreign_replies(&self, context: &RequestContext, topic: &Topic) -> Vec<TopicId> {
        let mut replies: Vec<(TopicId, TopicName)> = self.node.catalog.read(|catalog| {
            let owned = catalog.topics().owned_by(topic.id).filter(|(_, link)| link.role == Role::Replies);
            owned.map(|(replies, _)| (replies.id, replies.name.clone())).collect()
        });
        let shared = busbar_proto::derived::replies_of(topic.name.as_str(), None);
        replies.retain(|(_, name)| {
            name.as_str() == shared && !self.authorizer.allows(context, Access::DeleteTopic(&shared))
        });
        replies.into_iter().map(|(id, _)| id).collect()
    }

    fn has_trash(&self) -> bool {
        self.node.catalog.read(|catalog| catalog.feature_level() >= FeatureLevel::V15)
    }

    /// Runs and audits an authorized deletion. A topic with remote storage is uploaded, because the deletion may be a
    /// mistake.
    #[boxed]
    async fn dispose(
        &self,
        context: &RequestContext,
        name: &str,
        topic: Option<&Topic>,
        spared: Vec<TopicId>,
        disposal: Disposal,
    ) -> Result<v1::DeleteTopicResponse, Refusal> {
        let principal = context.caller.principal();
        let deletion = async {
            if !self.has_trash() {
                upload_and_delete(&self.node, name, topic.map(|topic| topic.id), Some(principal)).await?;
                return Ok(v1::DeleteTopicResponse::default());
            }
            let topic = topic.ok_or_else(|| self.node.catalog.read(|catalog| catalog.topics().unknown(name)))?;
            let mut staying = self.foreign_replies(context, topic);
            staying.extend(spared);
            trash::delete(&self.node, topic, principal, staying, disposal).await
        };

        let audit = self.authorizer.audit();
        let id = topic.map(|topic| topic.id);
        let changes = Changes::of_deleted_topic(&self.node, id);
        let mut changes_of_owned = Changes::of_owned_topics(&self.node, id);
        let deleted = audit.record_changes(context, ("topic.delete", name), changes, deletion).await;
        for owned in deleted.iter().flat_map(|response| &response.owned_topics) {
            let changes = changes_of_owned.remove(owned.as_str()).unwrap_or_default();
            audit.write_change(context, ("topic.delete", owned.as_str()), &changes, None);
        }
        if disposal == Disposal::Purge && deleted.is_ok() {
            audit.change(context, "topic.purge", name, &deleted);
        }
        deleted.map_err(|refusal| filter_hint(&self.authorizer, context, name, refusal))
    }
}

/// Waits until the node has each change of the catalog that was complete before this call.
pub(super) async fn confirm_catalog(node: &LocalNode) -> Result<(), Refusal> {
    node.catalog.isolation.require_quorum().await?;
    if node.catalog.catch_up().await {
        return Ok(());
    }
    let message = "this node finds no leader of the catalog: is a quorum of the cluster's nodes running?";
    Err(Refusal::new(Reason::NoLeader, message))
}

/// Completes the settings of a topic that was not compacted before. Kafka's applications expect a partition's last
/// record to stay. Other topics erase it like any tombstone.
fn with_last_record(context: &RequestContext, mut config: TopicConfig) -> TopicConfig {
    if config.cleanup.compacts() && context.protocol == ClientProtocol::Kafka {
        config.keeps_last_record.get_or_insert(true);
    }
    config
}

fn unexpected(outcome: &Outcome) -> Refusal {
    Refusal::new(Reason::Internal, format!("unexpected response from the catalog: {outcome:?}"))
}
