//! Consumer group administration. Any node accepts these requests and forwards them to the shard's leader. A `direct`
//! request is never forwarded.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use busbar_machine::group::{Command, Edit, PartitionKey, ResetEntry};
use busbar_proto::{
    GroupId, GroupName, MemberId, NodeId, Offset, PartitionId, Reason, Refusal, TopicId, TopicName, v1,
};
use bytes::Bytes;
use futures::future::join_all;

use super::{
    kafka_members::{self, Owners},
    lag, readers, rewind,
    router::{ShardRouter, unknown_group},
    stored_offsets::require_resettable,
};
use crate::{
    cluster::{LocalNode, losses, replay_topics, shard_topics::topic_updates},
    groups::{Shard, shard::no_leader},
    raft::network::rpc_client::Callee,
    service::{RequestContext, elections, replica_states, validate},
};

const LIST_TIMEOUT: Duration = Duration::from_secs(2);

/// Above this many topics, one request for all topics is cheaper than one for each.
const PER_TOPIC_REQUESTS_MAX: usize = 4;

/// A request to set a group's committed offsets.
pub struct ResetOffsets {
    pub group: GroupName,
    pub entries: Vec<ResetEntry>,
    /// Reset even if the group has members.
    pub force: bool,
    /// See [`busbar_delivery::progress::goes_back`].
    pub goes_back: Option<bool>,
    /// None, or for each entry the state to store beside its offset. An empty state leaves that to `goes_back`.
    pub states: Vec<Bytes>,
}

impl ResetOffsets {
    /// A reset to offsets alone.
    pub fn new(group: GroupName, entries: Vec<ResetEntry>, force: bool) -> Self {
        Self { group, entries, force, goes_back: None, states: Vec::new() }
    }

    /// Validates a request of a client or of another node.
    ///
    /// # Errors
    /// The group's name, a topic's id, or the number of entries or states is invalid.
    pub fn parse(request: &v1::ResetGroupRequest) -> Result<Self, Refusal> {
        let invalid = |message: String| Refusal::new(Reason::InvalidArgument, message);
        let group = validate::group_name(&request.group)?;
        validate::reset_size(request.entries.len())?;
        if ![0, request.entries.len()].contains(&request.states.len()) {
            return Err(invalid(format!("give no state or one for each entry, not {}", request.states.len())));
        }

        let mut entries = Vec::new();
        for entry in &request.entries {
            let topic = TopicId::from_slice(&entry.topic_id)
                .ok_or_else(|| invalid(format!("a topic id has 16 bytes, not {}", entry.topic_id.len())))?;
            let key = PartitionKey { topic, partition: PartitionId::new(entry.partition) };
            entries.push(ResetEntry { key, offset: Offset::new(entry.offset) });
        }
        Ok(Self { group, entries, force: request.force, goes_back: request.goes_back, states: request.states.clone() })
    }

    /// The entries that have a state.
    pub(super) fn stated(&self) -> impl Iterator<Item = (&ResetEntry, &Bytes)> {
        self.entries.iter().zip(&self.states).filter(|(_, state)| !state.is_empty())
    }
}

/// Lists, describes, resets and deletes consumer groups for clients.
pub(crate) struct GroupAdminHandler {
    node: Arc<LocalNode>,
    router: ShardRouter,
    led: LedGroups,
}

impl GroupAdminHandler {
    pub(crate) fn new(node: Arc<LocalNode>) -> Self {
        Self { router: ShardRouter::new(node.clone()), led: LedGroups::new(node.clone()), node }
    }

    /// Lists the groups of all shards or, with `direct`, of the shards that this node leads.
    pub(crate) async fn list(&self, _context: &RequestContext, direct: bool) -> v1::ListGroupsResponse {
        let is_complete = |listing: &v1::ListGroupsResponse| listing.unanswered_shards.is_empty();
        let mut listing = if direct {
            self.led.list()
        } else {
            elections::ask_leaders(&self.node, || self.list_all_shards(), is_complete).await
        };
        listing.groups.sort_by(|a, b| a.group.cmp(&b.group));
        listing
    }

    /// Lists the shards that this node leads, and asks the leaders of the others.
    async fn list_all_shards(&self) -> v1::ListGroupsResponse {
        let mut listing = self.led.list();
        let shards = all_shards(&self.node);
        let leader = |number: &u32| Some(self.node.leaders.leader(*shards.get(*number as usize)?)?.0);
        let leaders: BTreeSet<NodeId> = listing.unanswered_shards.iter().filter_map(leader).collect();
        let callees: Vec<Callee> = leaders.into_iter().filter_map(|node| self.node.callee(node)).collect();

        let requested = callees.iter().map(|callee| self.node.rpc.list_groups(callee, LIST_TIMEOUT));
        for (callee, response) in callees.iter().zip(join_all(requested).await) {
            match response {
                Ok(response) => {
                    let missing = &mut listing.unanswered_shards;
                    listing.groups.extend(response.groups.into_iter().filter(|group| missing.contains(&group.shard)));
                    missing.retain(|shard| response.unanswered_shards.contains(shard));
                }
                Err(refusal) => tracing::debug!(node = %callee.node, %refusal, "a node did not list its groups"),
            }
        }
        listing
    }

    /// Describes a group's members, assignments and committed offsets.
    pub(crate) async fn describe(
        &self,
        _context: &RequestContext,
        group: &GroupName,
        direct: bool,
    ) -> Result<v1::DescribeGroupResponse, Refusal> {
        let remote_call =
            |leader: Callee| async move { self.node.rpc.describe_group(&leader, group.as_str().to_owned()).await };
        self.router.at_leader(group, direct, || self.led.describe(group), remote_call).await
    }

    pub(crate) async fn watch_readers(
        &self,
        group: &GroupName,
        topic: &TopicName,
        request: &v1::WatchReadersRequest,
    ) -> Result<v1::WatchReadersResponse, Refusal> {
        readers::watch(&self.node, &self.router, group, topic, request).await
    }

    /// Sets a group's committed offsets. Idempotent.
    pub(crate) async fn reset(
        &self,
        _context: &RequestContext,
        request: ResetOffsets,
        direct: bool,
    ) -> Result<(), Refusal> {
        let request = &request;
        rewind::check_states(&self.node, request)?;
        let remote_call =
            |leader: Callee| async move { self.node.rpc.reset_group(&leader, forwarded_reset(request)).await };
        self.router.at_leader(&request.group, direct, || self.led.reset(request), remote_call).await
    }

    /// Deletes a group that has no members.
    pub(crate) async fn delete(
        &self,
        _context: &RequestContext,
        group: &GroupName,
        direct: bool,
    ) -> Result<(), Refusal> {
        let remote_call =
            |leader: Callee| async move { self.node.rpc.delete_group(&leader, group.as_str().to_owned()).await };
        self.router.at_leader(group, direct, || self.led.delete(group), remote_call).await
    }
}

/// The groups of the shards that this node leads. The node that a client called has authorized each request.
pub(crate) struct LedGroups {
    node: Arc<LocalNode>,
    router: ShardRouter,
}

impl LedGroups {
    pub(crate) fn new(node: Arc<LocalNode>) -> Self {
        Self { router: ShardRouter::new(node.clone()), node }
    }

    /// The shards that this node does not lead are reported as unanswered.
    pub(crate) fn list(&self) -> v1::ListGroupsResponse {
        let mut listing = v1::ListGroupsResponse::default();
        for (number, group) in (0..).zip(all_shards(&self.node)) {
            match self.node.replicas.shard(group).filter(|shard| shard.require_leading().is_ok()) {
                Some(shard) => listing.groups.extend(summaries(number, &shard)),
                None => listing.unanswered_shards.push(number),
            }
        }
        listing
    }

    /// Describes a group from the shard's state, and adds the offsets that the partitions' leaders report.
    ///
    /// Clients compute the lag from the response. So `exclude_unreadable` shows the markers and aborted records at a
    /// partition's end as finished, or a group that has read everything would seem to lag.
    pub(crate) async fn describe(&self, name: &GroupName) -> Result<v1::DescribeGroupResponse, Refusal> {
        let shard = self.router.led_shard_of_existing(name)?;
        let (mut response, owners) = self.describe_applied(&shard, name)?;
        lag::limit_states(&mut response.partitions);
        kafka_members::add_owners(&self.node, owners, &mut response);
        let is_kafka_group = shard.read().group(name).is_some_and(|group| group.kafka().is_some());
        self.node.catalog.read(|catalog| lag::add_missing_partitions(catalog, &mut response.partitions));

        self.add_log_bounds(&mut response).await;

        // A commit's state lists the finished records beyond its offset, and `exclude_unreadable` adds to that list.
        // Near the size limit there is no room for that.
        let commits = response.partitions.iter().filter_map(|partition| partition.committed.as_ref());
        let state_bytes: usize = commits.map(|committed| committed.state.len()).sum();
        if state_bytes < lag::WHOLE_STATES_BYTES_MAX / 2 {
            lag::exclude_unreadable(&self.node, &mut response.partitions).await;
        }
        lag::add_backlogs(&self.node, &mut response.partitions, is_kafka_group).await;
        Ok(response)
    }

    /// Adds the log start and the high watermark of each partition whose leader responds.
    async fn add_log_bounds(&self, response: &mut v1::DescribeGroupResponse) {
        let topics: BTreeSet<TopicId> =
            response.partitions.iter().filter_map(|partition| TopicId::from_slice(&partition.topic_id)).collect();
        let requested: Vec<Option<TopicId>> = match topics.len() {
            0 => Vec::new(),
            few if few <= PER_TOPIC_REQUESTS_MAX => topics.into_iter().map(Some).collect(),
            // `None` asks for all topics.
            _ => vec![None],
        };
        let mut states = BTreeMap::new();
        for gathered in join_all(requested.into_iter().map(|topic| replica_states::gather(&self.node, topic))).await {
            states.extend(gathered.states);
        }

        for partition in &mut response.partitions {
            let Some(id) = TopicId::from_slice(&partition.topic_id) else { continue };
            if let Some(state) = states.get(&(id, partition.partition)).filter(|state| state.is_leader) {
                partition.log_start = Some(state.log_start);
                partition.high_watermark = Some(state.high_watermark);
            }
        }
    }

    /// Describes a group from the shard's state alone.
    fn describe_applied(
        &self,
        shard: &Shard,
        name: &GroupName,
    ) -> Result<(v1::DescribeGroupResponse, Owners), Refusal> {
        let now = self.node.clock.now();
        let machine = shard.read();
        let group = machine.group(name).ok_or_else(|| unknown_group(name))?;

        let sessions = shard.sessions().lock();
        let members = group.members().iter().map(|(id, member)| {
            let silence = sessions.get(name, *id).map(|session| now.saturating_duration_since(session.last_seen));
            v1::describe_group_response::Member {
                member_id: id.get(),
                member_name: member.name.clone(),
                topics: member.topics.iter().map(|topic| topic.as_str().to_owned()).collect(),
                session_timeout_ms: member.session_timeout_ms,
                silent_ms: silence.map_or(0, |silent| u64::try_from(silent.as_millis()).unwrap_or(u64::MAX)),
            }
        });

        let partitions = group.partitions().iter().map(|(key, position)| v1::describe_group_response::Partition {
            topic_id: Bytes::copy_from_slice(key.topic.as_bytes()),
            topic: machine.topics().get(&key.topic).map_or_else(String::new, |topic| topic.name.as_str().to_owned()),
            partition: key.partition.get(),
            member_id: position.holder.map_or(0, MemberId::get),
            claim: position.claim.get(),
            committed: position.committed.as_ref().map(|committed| v1::Committed {
                offset: committed.offset.get(),
                state: committed.state.clone(),
                record_time_ms: committed.record_time_ms,
            }),
            log_start: None,
            high_watermark: None,
            read_end: None,
            delayed: 0,
            oldest_due: None,
            is_state_left_out: false,
            loss: position.loss.as_deref().map(losses::described),
        });

        let mut response = v1::DescribeGroupResponse {
            group: name.as_str().to_owned(),
            shard: shard.partition().get(),
            leader: self.node.id().get(),
            generation: group.generation().get(),
            is_queue: group.queue().is_some(),
            members: members.collect(),
            partitions: partitions.collect(),
            patterns: group.patterns().to_vec(),
            can_rewind: rewind::suits(group),
            filter: described_filter(group),
        };
        super::queue_workers::add_members(shard, (name, group), now, &mut response);
        let owners = kafka_members::add_members(&self.node, (shard, &machine), (name, group), &mut response);
        Ok((response, owners))
    }

    pub(crate) async fn reset(&self, request: &ResetOffsets) -> Result<(), Refusal> {
        let ResetOffsets { group, entries, force, .. } = request;
        let shard = self.router.led_shard_of_existing(group)?;
        require_resettable(&shard, group, entries.iter().map(|entry| entry.key))?;

        let partitions = entries.iter().map(|entry| (entry.key, Offset::ZERO)).collect();
        losses::record(&self.node, &shard, group, partitions).await;

        let ids: BTreeSet<TopicId> = entries.iter().map(|entry| entry.key.topic).collect();
        let topics = self.node.catalog.read(|catalog| topic_updates(catalog, &shard.read(), [], ids));
        let topics = topics.ok_or_else(no_leader)?;

        let kept = rewind::kept_commits(&self.node, &shard, request)?;
        let records = lag::skipped_by_reset(&self.node, &shard, group, entries, &kept);

        let command = if kept.is_empty() {
            Command::Reset { group: group.clone(), entries: entries.clone(), force: *force, topics }
        } else {
            let rewind = Edit::Rewind { group: group.clone(), entries: entries.clone(), kept, force: *force, topics };
            Command::Edit(Box::new(rewind))
        };
        shard.propose(&command).await.map(drop)?;

        if records > 0 {
            tracing::warn!(%group, records, "a reset has skipped records that the group had not finished");
            self.node.metrics.reset_skipped_records.fetch_add(records, Ordering::Relaxed);
        }
        Ok(())
    }

    pub(crate) async fn delete(&self, group: &GroupName) -> Result<(), Refusal> {
        let shard = self.router.led_shard_of_existing(group)?;
        let names = std::slice::from_ref(group);
        let waiting = replay_topics::count_waiting(&self.node, &shard, names);
        shard.propose(&Command::Delete { group: group.clone() }).await.map(drop)?;
        replay_topics::delete_of(&self.node, names, &waiting).await
    }
}

/// `None` for a new group, whose first member stores the filter.
fn described_filter(group: &busbar_machine::group::Group) -> Option<v1::describe_group_response::Filter> {
    let expression = group.filter().map(str::to_owned);
    let waiting = group.members().keys().filter(|id| group.waits_for_filter(**id));
    let unchecked = group.members().iter().filter(|(_, member)| member.filter.is_none());
    (expression.is_some() || group.has_unknown_filter()).then(|| v1::describe_group_response::Filter {
        expression,
        waiting_members: waiting.map(|id| id.get()).collect(),
        unchecked_members: unchecked.map(|(id, _)| id.get()).collect(),
    })
}

/// The Raft groups of the shards, by number.
fn all_shards(node: &LocalNode) -> Vec<GroupId> {
    node.catalog
        .read(|catalog| catalog.topics().groups_topic().map(|topic| topic.partitions.clone()))
        .unwrap_or_default()
}

/// The request that forwards a reset to the shard's leader.
fn forwarded_reset(request: &ResetOffsets) -> v1::ResetGroupRequest {
    let entry = |entry: &ResetEntry| v1::reset_group_request::Entry {
        topic_id: Bytes::copy_from_slice(entry.key.topic.as_bytes()),
        partition: entry.key.partition.get(),
        offset: entry.offset.get(),
    };
    v1::ResetGroupRequest {
        group: request.group.as_str().to_owned(),
        entries: request.entries.iter().map(entry).collect(),
        force: request.force,
        goes_back: request.goes_back,
        states: request.states.clone(),
        direct: true,
    }
}

fn summaries(number: u32, shard: &Shard) -> Vec<v1::list_groups_response::Summary> {
    let machine = shard.read();
    let topics_of = |group: &busbar_machine::group::Group| {
        let kafka = group.kafka().map(|kafka| kafka.members(machine.topics())).unwrap_or_default();
        let requested =
            group.subscriptions().chain(kafka.iter().flat_map(|member| &member.topics)).map(ToString::to_string);
        let names = group.topics().filter_map(|id| machine.topics().get(&id));
        let topics: BTreeSet<String> = requested.chain(names.map(|topic| topic.name.as_str().to_owned())).collect();
        topics.into_iter().collect()
    };

    let summary = |(name, group): (&GroupName, &busbar_machine::group::Group)| v1::list_groups_response::Summary {
        group: name.as_str().to_owned(),
        shard: number,
        members: u32::try_from(group.member_count()).unwrap_or(u32::MAX),
        generation: kafka_members::generation(group),
        topics: topics_of(group),
    };
    machine.groups().map(summary).collect()
}
