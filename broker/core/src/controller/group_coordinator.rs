//! The background work of a shard's leader. It expires member sessions, passes changes of topics and canary rules to the
//! shard, assigns in large groups, and wakes member streams when an assignment changes.
//!
//! Each step reads the applied state and proposes a correction, so a new leader simply continues.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::{Duration, Instant},
};

use busbar_machine::catalog::{EntityConfigs, FeatureLevel};
use busbar_machine::group::{
    Command, Group, PartitionKey, TopicView,
    kafka::{Change, Committer, Identity, KafkaCommand, Timeouts, Timers},
    queue::{self, QueueCommand},
};
use busbar_proto::{GroupName, MemberId, PartitionId, Refusal, Term, TopicName, policy::PolicySet};

use super::{group_expiry, transactions};
use crate::{
    cluster::{
        LocalNode, floor, losses,
        shard_topics::{forget_purged, topic_updates},
    },
    env::clock::Downtime,
    groups::{Shard, canary, consumer_times::ConsumerTimes, queue_sessions::QueueSessions, sessions::StallMeter},
};

/// The state is checked at least this often.
const TICK: Duration = Duration::from_secs(1);
/// Delay after a failed proposal.
const RETRY_DELAY: Duration = Duration::from_millis(100);
/// How long a Kafka group with neither members nor offsets is kept. Tools make one at each start.
const UNUSED_KEPT_MS: u64 = 10 * 60_000;
/// A round visits every active group and its members. The next round waits this long for each group and member, so that
/// a large shard handles many changes in one round.
const PAUSE_PER_MEMBER: Duration = Duration::from_micros(20);
/// A shorter pause is skipped.
const PAUSE_MIN: Duration = Duration::from_millis(2);
const PAUSE_MAX: Duration = Duration::from_millis(200);
/// An assignment costs more than a round, and runs on every replica, so assignments are this many pauses apart.
const PAUSES_PER_ASSIGNMENT: u32 = 5;
/// The ids in one log line.
pub(super) const LOGGED_IDS_MAX: usize = 20;

/// Members of a shard, each with its join count.
type Joins = BTreeMap<MemberId, u64>;

/// Runs the background work of one shard while this node leads it.
pub(crate) struct GroupCoordinator {
    node: Arc<LocalNode>,
}

impl GroupCoordinator {
    pub(crate) fn new(node: Arc<LocalNode>) -> Self {
        Self { node }
    }

    /// Coordinates a shard whenever this node leads it, until the shard's group stops.
    pub(crate) async fn run(self, shard: Arc<Shard>) {
        floor::wait_reached(&self.node).await;
        let mut leadership = shard.group().watch_leadership();
        let mut applied = shard.group().machine().watch();
        loop {
            if let Ok(term) = shard.require_leading() {
                tokio::select! {
                    biased;
                    () = transactions::coordinate(&self.node, &shard) => {}
                    () = self.run_term(&shard, term) => {}
                    () = self.expire_workers(&shard) => {}
                    () = group_expiry::run(&self.node, &shard) => {}
                    () = losses::watch(&self.node, &shard) => {}
                }

                shard.deliveries().lock().retain(&BTreeSet::new());
                shard.sessions().lock().clear();
                *shard.kafka_timers().lock() = Timers::default();
                *shard.queue_sessions().lock() = QueueSessions::default();
                shard.canaries().lock().clear();
            }

            tokio::select! {
                alive = leadership.changed() => if !alive { return },
                seen = applied.changed() => if seen.is_err() { return },
            }
        }
    }

    /// Runs rounds while this node leads in `term`. A round starts after a change of the shard or the catalog, at the
    /// next deadline, or after [`TICK`].
    async fn run_term(&self, shard: &Shard, term: Term) {
        let mut leadership = shard.group().watch_leadership();
        let mut applied = shard.group().machine().watch();
        let mut catalog = self.node.catalog.group().machine().watch();
        let mut synced_version = None;
        let mut stalls = StallMeter::default();
        let mut assign_at = self.node.clock.now();
        let inherited = canary_members(shard);
        let mut configs = self.entity_configs();
        self.watch_members(shard);

        while shard.require_leading() == Ok(term) {
            let previous_configs = std::mem::replace(&mut configs, self.entity_configs());
            let has_shard_changed = shard.publish_changes();
            if has_shard_changed || !Arc::ptr_eq(&previous_configs, &configs) {
                // New members may subscribe to other topics, and new configs may change the timeouts.
                synced_version = None;
                self.watch_members(shard);
            }

            let maintained = self.maintain(shard, &inherited, &mut synced_version, &mut stalls).await;
            let pause = pause(shard);
            // Assign even if `maintain` has failed: a full shard may refuse one of its commands for a long time.
            let assigned = self.assign(shard, &mut assign_at, pause).await;
            if let Err(refusal) = maintained.and(assigned) {
                tracing::debug!(shard = %shard.partition(), %refusal, "group coordination failed; retrying");
                tokio::time::sleep(RETRY_DELAY).await;
                continue;
            }

            let next_assignment =
                shard.read().active_groups().any(|(_, it)| it.is_assignment_due()).then_some(assign_at);
            if pause >= PAUSE_MIN {
                tokio::time::sleep(pause).await;
            }

            let wait = self.time_until_next_round(shard, next_assignment);
            tokio::select! {
                alive = leadership.changed() => if !alive { return },
                seen = applied.changed() => if seen.is_err() { return },
                seen = catalog.changed() => if seen.is_err() { return },
                () = tokio::time::sleep(wait) => {}
            }
        }
    }

    /// The time until the earliest deadline, and at most [`TICK`].
    fn time_until_next_round(&self, shard: &Shard, next_assignment: Option<Instant>) -> Duration {
        let now = self.node.clock.now();
        let next_expiry = shard.sessions().lock().next_expiry();
        let next_kafka_check = shard.kafka_timers().lock().next_check();

        let mut wait = TICK;
        for deadline in [next_expiry, next_kafka_check, next_assignment].into_iter().flatten() {
            wait = wait.min(deadline.saturating_duration_since(now));
        }
        wait
    }

    /// Removes the silent workers of queues, once in a tick. Rounds are too frequent for this, as every commit starts
    /// one.
    async fn expire_workers(&self, shard: &Shard) {
        let mut stalls = StallMeter::default();
        loop {
            tokio::time::sleep(TICK).await;
            let now = self.node.clock.now();
            if let Some(stall) = stalls.measure(now, TICK) {
                shard.queue_sessions().lock().discount(stall, now);
            }
            let changes = {
                let machine = shard.read();
                shard.queue_sessions().lock().expire(&machine, now)
            };
            note_lost_workers(shard, &changes);

            let now_ms = self.node.clock.unix_ms();
            let command = |change| Command::Queue(Box::new(QueueCommand { now_ms, topics: None, change }));
            if let Err(refusal) = propose_all(shard, changes.into_iter().map(command).collect()).await {
                tracing::debug!(shard = %shard.partition(), %refusal, "silent workers stay until the next check");
            }
        }
    }

    /// Gives new targets to the large groups whose members have changed, unless it is before `not_before`.
    async fn assign(&self, shard: &Shard, not_before: &mut Instant, pause: Duration) -> Result<(), Refusal> {
        let now = self.node.clock.now();
        let mut commands = Vec::new();
        if now >= *not_before {
            for (name, _) in shard.read().active_groups().filter(|(_, group)| group.is_assignment_due()) {
                commands.push(Command::Assign { group: name.clone() });
                *not_before = now + pause * PAUSES_PER_ASSIGNMENT;
            }
        }
        propose_all(shard, commands).await
    }

    fn entity_configs(&self) -> Arc<EntityConfigs> {
        self.node.catalog.read(|catalog| catalog.entity_configs().clone())
    }

    /// Starts the deadlines of new members and rebalances.
    fn watch_members(&self, shard: &Shard) {
        let now = self.node.clock.now();
        let kafka = &self.node.config.kafka;
        shard.watch_members(now);

        let configs = self.entity_configs();
        let timeouts = |group: &GroupName| Timeouts {
            gathering: Duration::from_millis(kafka.initial_rebalance_delay_ms.get()),
            consumer_session: ConsumerTimes::of(group, &configs, &self.node.config).session_timeout,
        };
        let machine = shard.read();
        shard.kafka_timers().lock().update(&machine, timeouts, now);
    }

    /// Proposes what is due in the Kafka groups.
    async fn maintain_kafka_groups(&self, shard: &Shard) -> Result<(), Refusal> {
        let mut due = shard.kafka_timers().lock().due(self.node.clock.now());
        let before_ms = self.node.clock.older_than(UNUSED_KEPT_MS, Downtime::Ignored);

        for (name, group) in shard.read().active_groups() {
            let ignores_canary = Group::consumer(Some(group)).is_ok_and(|consumer| !consumer.follows_canary);
            if ignores_canary && group.canary().is_some() {
                due.push((name.clone(), Change::FollowCanary));
            }
            if group.idle_since_ms() < before_ms && group.is_unused_by_kafka() {
                due.push((name.clone(), Change::DeleteIfUnused));
            }
        }

        // A forced reset leaves a group without a time, so it would never expire. An empty commit gives it one.
        for (name, _) in shard.read().idle_groups().take_while(|(_, group)| group.idle_since_ms() == i64::MAX) {
            let committer = Committer { identity: Identity::default(), generation: -1, has_epoch: false };
            due.push((name.clone(), Change::Commit { committer, entries: Vec::new() }));
        }

        let mut commands = Vec::new();
        for (group, change) in due {
            let command = KafkaCommand { group, now_ms: self.node.clock.unix_ms(), topics: None, change };
            commands.push(Command::Kafka(Box::new(command)));
        }
        propose_all(shard, commands).await
    }

    /// Proposes one round's corrections. `inherited` has the canary members from the start of the term.
    /// `synced_version` is the catalog version whose topics the shard already knows.
    async fn maintain(
        &self,
        shard: &Shard,
        inherited: &Joins,
        synced_version: &mut Option<u64>,
        stalls: &mut StallMeter,
    ) -> Result<(), Refusal> {
        shard.reach_level_14().await?;
        let version = self.node.catalog.read(|catalog| catalog.version());
        if self.node.catalog.read(|catalog| catalog.feature_level() >= FeatureLevel::V15) {
            shard.reach_level_15().await?;
        }

        if *synced_version != Some(version) {
            self.update_topics(shard).await?;
            *synced_version = Some(version);
        }

        let now = self.node.clock.now();
        if let Some(stall) = stalls.measure(now, TICK) {
            shard.sessions().lock().discount(stall, now);
            shard.kafka_timers().lock().discount(stall, now);
        }
        self.expire_members(shard, inherited).await?;
        self.maintain_kafka_groups(shard).await?;
        self.update_canary_rules(shard).await
    }

    /// Passes the catalog's changes of topics to the shard, whose state machine can't read the catalog.
    async fn update_topics(&self, shard: &Shard) -> Result<(), Refusal> {
        let updates = self.node.catalog.read(|catalog| {
            let machine = shard.read();
            let names: BTreeSet<&TopicName> =
                machine.active_groups().flat_map(|(_, it)| machine.followed_topics(it)).collect();
            topic_updates(catalog, &machine, names, [])
        });
        if let Some(updates) = updates
            && (!updates.known.is_empty() || !updates.gone.is_empty())
        {
            let grown = growths(shard, &updates);
            shard.propose(&Command::UpdateTopics(updates)).await.map(drop)?;
            warn_of_unassigned_partitions(shard, &grown);
            warn_of_unstarted_groups(shard, &grown);
        }
        if let Some(command) = self.node.catalog.read(|catalog| forget_purged(catalog, &shard.read())) {
            shard.propose(&command).await.map(drop)?;
        }
        Ok(())
    }

    /// Removes the members whose sessions have expired. A canary member that still has its `inherited` join count has
    /// never reached this leader.
    async fn expire_members(&self, shard: &Shard, inherited: &Joins) -> Result<(), Refusal> {
        let due = shard.sessions().lock().due(self.node.clock.now());
        let mut removals = Vec::new();
        for (group, member, joins) in due {
            if inherited.get(&member) == Some(&joins) {
                note_lost_canary(shard, &group, member, self.node.clock.now());
            }
            let now_ms = self.node.clock.unix_ms();
            removals.push(Command::Remove { group, member, joins, now_ms });
        }
        propose_all(shard, removals).await
    }

    async fn update_canary_rules(&self, shard: &Shard) -> Result<(), Refusal> {
        let _changing = shard.lock_canary_changes().await;
        let policies = self.node.catalog.read(|catalog| catalog.policies().active().clone());
        let changes = canary_changes(&policies, shard, self.node.clock.now());
        for command in changes {
            shard.propose(&command).await.map(drop)?;
        }
        Ok(())
    }
}

async fn propose_all(shard: &Shard, commands: Vec<Command>) -> Result<(), Refusal> {
    let propose = |command: Command| async move {
        shard.propose(&command).await.map(drop)?;
        // Log only after the commit, because without a quorum each round proposes the command again.
        log_expiry(&command);
        Ok::<(), Refusal>(())
    };
    futures::future::join_all(commands.into_iter().map(propose)).await.into_iter().collect()
}

fn log_expiry(command: &Command) {
    if let Command::Remove { group, member, .. } = command {
        tracing::info!(%group, %member, "a member's session expired; reassigning its partitions");
    } else if let Command::Kafka(command) = command
        && let Change::Leave(members) = &command.change
    {
        let count = members.len();
        let members: Vec<&str> = members.iter().take(LOGGED_IDS_MAX).map(|member| member.member_id.as_str()).collect();
        tracing::info!(group = command.group.as_str(), count, ?members, "Kafka members timed out; removing them");
    }
}

/// The least time between two rounds.
fn pause(shard: &Shard) -> Duration {
    let visited: usize = shard.read().active_groups().map(|(_, group)| 1 + group.member_count()).sum();
    PAUSE_PER_MEMBER.saturating_mul(visited.try_into().unwrap_or(u32::MAX)).min(PAUSE_MAX)
}

fn canary_members(shard: &Shard) -> Joins {
    let machine = shard.read();
    let members = machine
        .active_groups()
        .flat_map(|(_, group)| group.members().iter().filter(move |(id, _)| group.is_canary(**id)));
    members.map(|(id, member)| (*id, member.joins)).collect()
}

/// Asks for a canary rollback, because the session of a canary member has expired before the member reached this
/// leader. Does nothing unless a stable member could take over.
fn note_lost_canary(shard: &Shard, name: &GroupName, id: MemberId, now: Instant) {
    let machine = shard.read();
    let group = machine.group(name).filter(|group| shard.sessions().lock().has_stable_member(name, group, now));
    if let Some(member) = group.and_then(|group| group.members().get(&id)) {
        shard.canaries().lock().entry(name.clone()).or_default().lost = Some((id, member.clone()));
    }
}

/// Asks for a canary rollback if a worker whose session has expired belongs to its queue's canary.
fn note_lost_workers(shard: &Shard, expiries: &[queue::Change]) {
    let mut states = shard.canaries().lock();
    for expiry in expiries {
        if let queue::Change::Leave { group, workers } = expiry
            && let Some(state) = states.get_mut(group)
        {
            workers.iter().for_each(|(id, _)| state.queue.note_expired_session(id));
        }
    }
}

/// The commands that give the shard's groups the canary rules of `policies`.
///
/// A rule gives a percentage of a group's work to one version. During a *pause*, `wanted_rule` sets that percentage to
/// 0, so that stable members can try the records that the canary has given up. The shard remembers the policies'
/// revision, so a leader whose catalog lags does not bring back older rules.
fn canary_changes(policies: &PolicySet, shard: &Shard, now: Instant) -> Vec<Command> {
    let mut rules: BTreeMap<_, _> =
        canary::rules(policies).map(|(rule, section)| (section.group.as_str(), rule)).collect();
    let revision = policies.revision();
    let machine = shard.read();
    let are_policies_stale = revision < machine.policies_revision();
    let has_never_had_rules = rules.is_empty() && machine.policies_revision() == 0;
    if are_policies_stale || has_never_had_rules {
        return Vec::new();
    }

    let mut states = shard.canaries().lock();
    let mut changes = Vec::new();
    states.retain(|name, _| machine.group(name).is_some_and(|group| group.canary().is_some()));
    let ruled = rules.keys().filter_map(|name| GroupName::from_free_text(name).ok());
    let running = machine.active_groups().filter(|(_, group)| group.canary().is_some()).map(|(name, _)| name.clone());
    // A queue with only HTTP workers is not among the active groups, but the reports about its canary give it a state.
    let names: BTreeSet<GroupName> = ruled.chain(running).chain(states.keys().cloned()).collect();

    for name in &names {
        let Some(group) = machine.group(name) else { continue };

        // A pause hands the canary's partitions to the stable members, so it needs such a member.
        let mut is_paused = false;
        if let Some(state) = states.get_mut(name) {
            let wants_pause = state.update_pause(|| canary_holds_partitions(group) && has_stable_member(group), now);
            is_paused = wants_pause && has_stable_member(group);
        }

        let rule = canary::wanted_rule(group.canary(), rules.remove(name.as_str()), is_paused);
        if group.canary().map(|canary| &canary.rule) != rule.as_ref() {
            changes.push(Command::SetCanary { group: name.clone(), revision, rule });
        }
    }
    changes
}

fn canary_holds_partitions(group: &Group) -> bool {
    group.partitions().values().filter_map(|position| position.holder).any(|id| group.is_canary(id))
}

fn has_stable_member(group: &Group) -> bool {
    group.members().keys().any(|id| group.is_stable_reader(*id))
}

/// The part of `updates` that adds partitions to topics which the shard knows. A rename or an undelete adds none.
fn growths(shard: &Shard, updates: &TopicView) -> TopicView {
    let machine = shard.read();
    let mut grown = updates.clone();
    grown.known.retain(|topic| machine.topics().get(&topic.id).is_some_and(|old| old.partitions < topic.partitions));
    grown
}

/// Logs the grown topics whose new partitions did not fit into the shard.
fn warn_of_unassigned_partitions(shard: &Shard, proposed: &TopicView) {
    let machine = shard.read();
    for topic in &proposed.known {
        if machine.topics().get(&topic.id).is_some_and(|known| known.partitions < topic.partitions) {
            tracing::warn!(
                shard = %shard.partition(),
                topic = %topic.name,
                "the consumer group shard is full: its groups will not read the topic's new partitions until it has room"
            );
        }
    }
}

/// Logs the idle groups that got no offset in a grown topic's new partitions, because the shard had no room for them.
fn warn_of_unstarted_groups(shard: &Shard, proposed: &TopicView) {
    let machine = shard.read();
    for topic in &proposed.known {
        let has_grown = machine.topics().get(&topic.id).is_some_and(|known| known.partitions == topic.partitions);
        let last = PartitionKey { topic: topic.id, partition: PartitionId::new(topic.partitions.saturating_sub(1)) };
        let is_unstarted =
            |group: &Group| !group.partitions().contains_key(&last) && group.topics().any(|id| id == topic.id);
        let unstarted = machine.idle_groups().filter(|(_, group)| has_grown && is_unstarted(group));
        let names: Vec<&str> = unstarted.map(|(name, _)| name.as_str()).collect();
        if !names.is_empty() {
            tracing::warn!(
                shard = %shard.partition(),
                topic = %topic.name,
                count = names.len(),
                groups = ?&names[..names.len().min(LOGGED_IDS_MAX)],
                "idle groups with generated names got no offsets in the topic's new partitions, for lack of room: \
                 delete them, or reset them before they return"
            );
        }
    }
}
