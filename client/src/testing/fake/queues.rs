//! A node's service `Queues`. A queue has no task: each call first does what is due in the partitions that it names.
//!
//! A job that is rejected or has failed too often is given up, and becomes a dead letter. Even a call that leases
//! nothing can store dead letters, whose readers must then be woken.

use std::{collections::BTreeMap, time::Duration};

use busbar_delivery::{outage::Detector, window::Clock};
use busbar_proto::{
    NodeId, Reason, Refusal,
    derived::{DerivedTopic, ReplayTopic},
    ops::{self, QueueStart, queues_server::Queues},
    partition_of_key,
};
use tokio::time::Instant;
use tonic::{Request, Response, Status};

use super::{
    Log, State,
    access::unsupported,
    env::{Entropy as _, SeededEntropy},
    groups::TopicPartition,
    leases::{Leases, Room},
    queue_settings::QueueSettings,
    service::Service,
    state::unknown_topic,
};

const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(5);
const SESSION_TIMEOUT: Duration = Duration::from_secs(45);
const RECORDS_MAX: u32 = 5_000;
const BYTES_MAX: u32 = 8 << 20;

pub(super) struct Queue {
    settings: QueueSettings,
    pub(super) workers: BTreeMap<String, Worker>,
    pub(super) partitions: BTreeMap<TopicPartition, Leases>,
    /// The queue exists even without offsets: a deleted topic took them with it, or its patterns have matched nothing.
    pub(super) has_begun: bool,
    /// The outage detector of each topic.
    outages: BTreeMap<String, Detector>,
    /// For lease ids and backoffs.
    entropy: SeededEntropy,
}

pub(super) struct Worker {
    pub(super) described: ops::QueueWorker,
    pub(super) listed_until: Instant,
}

impl Default for Queue {
    fn default() -> Self {
        let entropy = SeededEntropy::new(0);
        Self {
            settings: QueueSettings::default(),
            workers: BTreeMap::new(),
            partitions: BTreeMap::new(),
            has_begun: false,
            outages: BTreeMap::new(),
            entropy,
        }
    }
}

impl Queue {
    pub(super) fn has_settings(&self) -> bool {
        !self.settings.is_empty()
    }

    /// Whether the queue has a worker or a partition, and not only settings.
    pub(super) fn is_used(&self) -> bool {
        !self.workers.is_empty() || !self.partitions.is_empty()
    }
}

/// The result of one attempt to lease.
#[derive(Default)]
struct Round {
    leased: Vec<ops::LeasedPartition>,
    /// When a lease or a delay ends.
    wake_at: Option<Instant>,
}

impl State {
    fn queue(&mut self, name: &str) -> &mut Queue {
        self.queues.entry(name.to_owned()).or_default()
    }

    fn queue_clock(&mut self, name: &str) -> Clock {
        let time_ms = self.time_ms();
        Clock { now: Instant::now(), unix_ms: time_ms, shared_ms: time_ms, random: self.queue(name).entropy.next_u64() }
    }

    fn refuse_group(&self, name: &str) -> Result<(), Refusal> {
        if self.coordinator.groups.contains_key(name) {
            Err(unsupported("a queue with the name of a group"))
        } else {
            Ok(())
        }
    }

    fn leases(&mut self, group: &str, key: &TopicPartition) -> Option<(&mut Leases, &Log)> {
        let log = &self.topics.get(&key.0)?.partitions.get(key.1 as usize)?.log;
        Some((self.queues.get_mut(group)?.partitions.get_mut(key)?, log))
    }

    /// Starts the queue in a partition, unless it has started there.
    fn open(
        &mut self,
        node: u64,
        request: &ops::LeaseRequest,
        wire: &ops::QueuePartition,
    ) -> Result<TopicPartition, Refusal> {
        let settings = self.queue(&request.group).settings.clone();
        let partition = self.by_id(&wire.topic_id, wire.partition)?;
        if partition.leader != node {
            return Err(Refusal::new(Reason::NotLeader, "not here").led_by(Some(NodeId::new(partition.leader))));
        }

        let log = &partition.log;
        let start = match settings.start().unwrap_or(request.start()) {
            _ if request.from_first_record => log.start,
            QueueStart::Latest => log.stable_end(),
            QueueStart::Time => log.first_record_at(request.start_time_ms).unwrap_or(u64::MAX).min(log.stable_end()),
            _ => log.start,
        };

        let key = (self.name_of(&wire.topic_id).cloned().unwrap_or_default(), wire.partition);
        if let Some(name) = settings.dead_letter_topic(&key.0) {
            self.exclude_if_empty(&name);
        }
        self.start_queue(&request.group, key.clone(), start);
        Ok(key)
    }

    pub(super) fn start_queue(&mut self, name: &str, key: TopicPartition, start: u64) {
        let queue = self.queue(name);
        let rules = queue.settings.rules();
        queue.partitions.entry(key).or_insert_with(|| Leases::new(rules, start));
    }

    /// Does what is due in a partition. Fails if its dead letters can't be stored; they then wait.
    fn advance(&mut self, group: &str, key: &TopicPartition) -> Result<(), Refusal> {
        let clock = self.queue_clock(group);
        let is_replay = ReplayTopic::origin_for(&key.0, group).is_some();
        let has_timers = !is_replay && self.topics.get(&key.0).is_some_and(|topic| topic.key_index && topic.compacted);
        let Some((leases, log)) = self.leases(group, key) else { return Ok(()) };
        leases.advance(log, has_timers, &clock);
        if leases.has_given_up() { self.store_dead_letters(group, key, &clock) } else { Ok(()) }
    }

    /// Creates a missing dead-letter topic with as many partitions as `source`. Only the default name is created.
    fn ensure_dead_letter_topic(&mut self, source: &str, target: &str) -> Result<(), Refusal> {
        if self.topics.contains_key(target) {
            return Ok(());
        }
        if target != DerivedTopic::dead_letters_of(source) {
            return Err(unknown_topic(target));
        }

        let partitions = self.topics.get(source).ok_or_else(|| unknown_topic(target))?.partitions.len();
        self.create(target, partitions as u32, Default::default());
        Ok(())
    }

    /// Moves a partition's given-up jobs to the queue's dead-letter topic, or drops them if the queue has none.
    fn store_dead_letters(&mut self, group: &str, key: &TopicPartition, clock: &Clock) -> Result<(), Refusal> {
        let (topic, source_partition) = key;
        let source_topic = ReplayTopic::origin_for(topic, group).unwrap_or(topic);
        let topic_id = self.topics.get(source_topic).and_then(|topic| busbar_proto::TopicId::from_slice(&topic.id));
        let target_name = self.queue(group).settings.dead_letter_topic(source_topic);
        if let Some(name) = &target_name {
            self.ensure_dead_letter_topic(source_topic, name)?;
            self.exclude_if_empty(name);
        }

        let Some(leases) = self.queues.get_mut(group).and_then(|queue| queue.partitions.get_mut(key)) else {
            return Ok(());
        };
        let letters = leases.take_given_up(group, key, topic_id, clock);

        let Some(target) = target_name.and_then(|name| self.topics.get_mut(&name)) else {
            leases.dropped += letters.len() as u64;
            return Ok(());
        };
        leases.dead_letters += letters.len() as u64;

        let count = target.partitions.len() as u32;
        for letter in letters {
            let partition = match &letter.key {
                Some(record_key) => partition_of_key(record_key, count).get(),
                None => source_partition % count,
            };
            target.partitions[partition as usize].log.push_built(&letter.batch);
        }

        Ok(())
    }

    fn settle(
        &mut self,
        node: u64,
        request: &ops::LeaseRequest,
        all: &ops::PartitionSettlements,
    ) -> ops::SettledPartition {
        let mut settled = ops::SettledPartition::default();
        let key = match self.open(node, request, &all.partition.clone().unwrap_or_default()) {
            Ok(key) => key,
            Err(refusal) => {
                settled.error = Some(partition_error(refusal));
                return settled;
            }
        };

        // `DescribeQueue` reports why dead letters wait.
        self.advance(&request.group, &key).ok();
        let clock = self.queue_clock(&request.group);
        let queue = self.queue(&request.group);

        if let Some(leases) = queue.partitions.get_mut(&key) {
            let detector = queue.outages.entry(key.0.clone()).or_default();
            settled.results = all.settlements.iter().map(|it| leases.settle(it, detector, &clock).into()).collect();
        }

        self.advance(&request.group, &key).ok();
        settled
    }

    /// Under key order, a partition and its twin lease in turn, and the replays go first. If it is the twin's turn, the
    /// round wakes when a lease of the twin ends.
    fn has_turn(&mut self, group: &str, key: &TopicPartition, round: &mut Round) -> bool {
        let Some(twin_key) = self.twin_of(group, key) else { return true };
        self.advance(group, &twin_key).ok();
        let Some((twin, _)) = self.leases(group, &twin_key) else { return true };

        let is_origin = ReplayTopic::origin_for(&key.0, group).is_none();
        let must_wait = twin.rules.by_key && (twin.has_leases() || (is_origin && !twin.available().is_empty()));
        if must_wait {
            round.wake_at = round.wake_at.into_iter().chain(twin.wake_at()).min();
        }
        !must_wait
    }

    fn lease(&mut self, node: u64, request: &ops::LeaseRequest) -> Round {
        let bytes = if request.max_bytes == 0 { BYTES_MAX } else { request.max_bytes.min(BYTES_MAX) };
        let mut room = Room { records: request.max_records.min(RECORDS_MAX) as usize, bytes: bytes as usize };
        let mut round = Round::default();
        let mut partitions = request.partitions.clone();

        // Start at a random partition. Otherwise a backlog in the first partition would hold up the others.
        let first = self.queue_clock(&request.group).random as usize % partitions.len().max(1);
        partitions.rotate_left(first);

        let opened: Vec<_> = partitions.iter().map(|wire| self.open(node, request, wire)).collect();
        for key in opened.iter().flatten() {
            self.advance(&request.group, key).ok();
        }

        for (wire, opened) in partitions.into_iter().zip(opened) {
            let mut leased = ops::LeasedPartition::default();
            match opened {
                Ok(key) => {
                    if !self.has_turn(&request.group, &key, &mut round) {
                        continue;
                    }

                    let clock = self.queue_clock(&request.group);
                    let Some((leases, log)) = self.leases(&request.group, &key) else { continue };
                    leased = leases.lease(&mut room, &clock);
                    leased.erasure_count = log.erasure_count;
                    round.wake_at = round.wake_at.into_iter().chain(leases.wake_at()).min();
                }
                Err(refusal) => leased.error = Some(partition_error(refusal)),
            }

            if leased.error.is_some() || !leased.records.is_empty() {
                leased.partition = Some(wire);
                round.leased.push(leased);
            }
        }

        round
    }

    /// Grows with each record that is stored.
    fn stored(&self) -> u64 {
        self.topics.values().flat_map(|topic| &topic.partitions).map(|partition| partition.log.end()).sum()
    }

    fn heartbeat(&mut self, request: ops::WorkerHeartbeatRequest) -> Result<(), Refusal> {
        self.refuse_group(&request.group)?;
        let listed_until = Instant::now() + self.spanning_heartbeats(SESSION_TIMEOUT);
        let queue = self.queue(&request.group);
        queue.has_begun |= request.has_patterns;
        let workers = &mut queue.workers;
        if request.leave {
            workers.remove(&request.worker);
            return Ok(());
        }

        let mut described = ops::QueueWorker::default();
        described.id.clone_from(&request.worker);
        described.name = request.name;
        described.topics = [request.topics, request.matched_topics].concat();
        workers.insert(request.worker, Worker { described, listed_until });
        Ok(())
    }

    fn describe_queue(&mut self, name: &str) -> Result<ops::DescribeQueueResponse, Refusal> {
        let queue = self.queues.get(name).filter(|queue| queue.is_used() || queue.has_begun);
        let queue = queue.ok_or_else(|| Refusal::new(Reason::UnknownGroup, format!("there is no queue {name:?}")))?;
        let mut response = ops::DescribeQueueResponse::default();
        response.workers = queue.workers.values().map(|worker| worker.described.clone()).collect();

        for key in Vec::from_iter(queue.partitions.keys().cloned()) {
            let advanced = self.advance(name, &key);
            let Some((leases, log)) = self.leases(name, &key) else { continue };
            let mut status = leases.status(log);
            status.topic = key.0;
            status.partition = key.1;

            if let Err(refusal) = advanced {
                status.backlog.get_or_insert_default().dead_letter_error = refusal.message;
            }

            response.partitions.push(status);
        }

        Ok(response)
    }
}

fn partition_error(refusal: Refusal) -> ops::PartitionError {
    let mut error = ops::PartitionError::default();
    refusal.reason.as_str().clone_into(&mut error.reason);
    error.leader = refusal.leader.map_or(0, NodeId::get);
    error.message = refusal.message;
    error
}

#[tonic::async_trait]
impl Queues for Service {
    async fn lease(&self, request: Request<ops::LeaseRequest>) -> Result<Response<ops::LeaseResponse>, Status> {
        let request = request.into_inner();
        self.shared.state.lock().refuse_group(&request.group)?;
        let deadline = Instant::now() + Duration::from_millis(request.wait_ms.into());
        let mut response = ops::LeaseResponse::default();

        for all in &request.settlements {
            response.settled.push(self.shared.edit(|state| state.settle(self.node, &request, all)));
        }

        for wire in &request.log_starts_of {
            let mut state = self.shared.state.lock();
            let led = state.by_id(&wire.topic_id, wire.partition).ok().filter(|it| it.leader == self.node);
            response.log_starts.push(led.as_ref().map_or(0, |partition| partition.log.start));
            response.erasure_counts.push(led.map_or(0, |partition| partition.log.erasure_count));
        }

        let mut changes = self.shared.changes.subscribe();
        loop {
            changes.mark_unchanged();
            let (round, has_dead_letters) = {
                let mut state = self.shared.state.lock();
                response.new_replay_topics = state.new_replay_topics(&request);
                let stored = state.stored();
                let round = state.lease(self.node, &request);
                (round, state.stored() > stored)
            };

            // Calls that found nothing must not wake each other for ever.
            if has_dead_letters || !round.leased.is_empty() {
                self.shared.changed();
            }

            if !round.leased.is_empty() || !response.new_replay_topics.is_empty() || Instant::now() >= deadline {
                response.leased = round.leased;
                return Ok(Response::new(response));
            }

            let wake_at = round.wake_at.map_or(deadline, |at| at.min(deadline));
            tokio::time::timeout_at(wake_at, changes.changed()).await.ok();
        }
    }

    async fn worker_heartbeat(
        &self,
        request: Request<ops::WorkerHeartbeatRequest>,
    ) -> Result<Response<ops::WorkerHeartbeatResponse>, Status> {
        self.shared.edit(|state| state.heartbeat(request.into_inner()))?;
        let mut response = ops::WorkerHeartbeatResponse::default();
        let interval = self.shared.state.lock().heartbeat_interval.unwrap_or(HEARTBEAT_INTERVAL);
        response.interval_ms = interval.as_millis() as u64;
        Ok(Response::new(response))
    }

    async fn describe_queue(
        &self,
        request: Request<ops::DescribeQueueRequest>,
    ) -> Result<Response<ops::DescribeQueueResponse>, Status> {
        Ok(Response::new(self.shared.edit(|state| state.describe_queue(&request.get_ref().group))?))
    }

    async fn get_queue_settings(
        &self,
        request: Request<ops::GetQueueSettingsRequest>,
    ) -> Result<Response<ops::GetQueueSettingsResponse>, Status> {
        let mut response = ops::GetQueueSettingsResponse::default();
        response.settings = self.shared.state.lock().queue(&request.get_ref().group).settings.list();
        Ok(Response::new(response))
    }

    async fn set_queue_settings(
        &self,
        request: Request<ops::SetQueueSettingsRequest>,
    ) -> Result<Response<ops::SetQueueSettingsResponse>, Status> {
        let request = request.into_inner();
        self.shared.edit(|state| {
            let queue = state.queue(&request.group);
            queue.settings.change(request.settings)?;

            let rules = queue.settings.rules();
            queue.partitions.values_mut().for_each(|leases| leases.rules = rules);
            Ok(Response::new(ops::SetQueueSettingsResponse::default()))
        })
    }
}
