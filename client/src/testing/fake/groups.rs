//! Consumer groups: one coordinator for all of them, with the broker's rules for claims.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use busbar_proto::{
    NodeId, Reason, Refusal, TopicSelection,
    derived::ReplayTopic,
    filter::{StoredFilter, canonical},
    limits,
    v1::{
        self, Claim, Committed, describe_group_response,
        member_request::Join,
        member_response::{Assigned, Assignment},
    },
};
use bytes::Bytes;
use tokio::time::Instant;

use super::{State, access::unsupported, log::TransactionKey, state::Topic};

pub(super) type TopicPartition = (String, u32);

pub(crate) struct Coordinator {
    pub(crate) node: u64,
    pub(crate) groups: BTreeMap<String, Group>,
    pub(crate) next_member: u64,
    /// While set, every commit is refused with this reason.
    pub(crate) refuse_with: Option<Reason>,
    /// Commits of these partitions are refused with LIMIT_REACHED.
    pub(crate) full: BTreeSet<u32>,
    /// Counts commits refused because of `full`, and refused joins.
    pub(crate) refusals: usize,
    /// While set, releases of this partition are ignored.
    pub(crate) ignored_release: Option<u32>,
    /// While set, responses to heartbeats are withheld. They are sent after the first heartbeat once it is cleared.
    pub(crate) withhold_heartbeats: bool,
    /// While set, joins are refused with this reason.
    pub(crate) closed: Option<Reason>,
    pub(crate) commits: usize,
    /// The session timeout of members that ask for none.
    pub(crate) session_timeout_ms: u64,
}

impl Default for Coordinator {
    fn default() -> Self {
        let groups = BTreeMap::new();
        Self {
            node: 1,
            groups,
            next_member: 0,
            refuse_with: None,
            full: BTreeSet::new(),
            refusals: 0,
            ignored_release: None,
            withhold_heartbeats: false,
            closed: None,
            commits: 0,
            session_timeout_ms: 10_000,
        }
    }
}

#[derive(Default)]
pub(crate) struct Group {
    pub(crate) generation: u64,
    pub(crate) claims: u64,
    filter: Option<StoredFilter>,
    pub(crate) members: BTreeMap<u64, Member>,
    /// Each partition's owner and claim.
    pub(crate) held: BTreeMap<TopicPartition, (u64, u64)>,
    pub(crate) targets: BTreeMap<TopicPartition, u64>,
    pub(crate) committed: BTreeMap<TopicPartition, Committed>,
    /// The claim and the commit number of each partition's last commit.
    numbers: BTreeMap<TopicPartition, (u64, u64)>,
    /// The commits that wait for their transaction. Their partitions get no new owner meanwhile.
    pub(super) pending: BTreeMap<TopicPartition, (TransactionKey, Committed)>,
}

pub(crate) struct Member {
    name: String,
    pub(crate) instance: Bytes,
    pub(super) selection: TopicSelection,
    /// The named and the matched topics.
    pub(super) topics: Vec<String>,
    /// The canonical text of the member's filter.
    filter: String,
    fenced: BTreeSet<Bytes>,
    pub(super) session_timeout: Duration,
    pub(super) heard_at: Instant,
    /// The member's open streams.
    pub(super) streams: usize,
}

impl Member {
    /// An open stream in memory shows that the member is alive, so the timeout runs from the end of the last stream.
    pub(super) fn expires_at(&self) -> Option<Instant> {
        (self.streams == 0).then(|| self.heard_at + self.session_timeout)
    }
}

impl Coordinator {
    pub(super) fn require_node(&self, node: u64) -> Result<(), Refusal> {
        let leader = Some(NodeId::new(self.node)).filter(|leader| leader.get() > 0);
        if self.node == node { Ok(()) } else { Err(Refusal::new(Reason::NotLeader, "not here").led_by(leader)) }
    }
}

impl Group {
    /// Balances the partition counts to within one if the members read the same topics, and moves few partitions.
    fn rebalance(&mut self, name: &str, partition_keys: &BTreeSet<TopicPartition>) {
        self.generation += 1;
        self.held.retain(|partition_key, (member, _)| {
            partition_keys.contains(partition_key) && self.members.contains_key(member)
        });

        // A partition of a replay topic goes with its twin.
        let twin_of = |(topic, partition): &TopicPartition| {
            let twin = (ReplayTopic::origin_for(topic, name)?.to_owned(), *partition);
            partition_keys.contains(&twin).then_some(twin)
        };
        let (replays, partition_keys): (BTreeSet<_>, BTreeSet<_>) =
            partition_keys.iter().partition(|key| twin_of(key).is_some());

        let quota = partition_keys.len() / self.members.len().max(1);
        let mut load: BTreeMap<u64, usize> = self.members.keys().map(|&member| (member, 0)).collect();
        let mut targets = BTreeMap::new();

        // Each owner keeps its partitions, up to an even share.
        for (partition_key, &(owner, _claim)) in &self.held {
            let count = load.entry(owner).or_default();
            if *count < quota && !replays.contains(partition_key) && self.reads(owner, partition_key) {
                *count += 1;
                targets.insert(partition_key.clone(), owner);
            }
        }

        // The remaining partitions go to the members with the fewest.
        for partition_key in partition_keys {
            if targets.contains_key(partition_key) {
                continue;
            }
            let Some(member) = self.least_loaded_reader(partition_key, &load) else { continue };
            *load.entry(member).or_default() += 1;
            targets.insert(partition_key.clone(), member);
        }

        for partition_key in replays {
            if let Some(member) = twin_of(partition_key).and_then(|twin| targets.get(&twin).copied()) {
                targets.insert(partition_key.clone(), member);
            }
        }

        self.targets = targets;
        self.grant();
    }

    fn reads(&self, member: u64, (topic, _): &TopicPartition) -> bool {
        !self.waits_for_filter(member) && self.members.get(&member).is_some_and(|member| member.topics.contains(topic))
    }

    fn waits_for_filter(&self, member: u64) -> bool {
        self.members
            .get(&member)
            .zip(self.filter.as_ref())
            .is_some_and(|(member, stored)| member.filter != stored.current)
    }

    /// Checks a member's filter. A running member goes on waiting, however often the group's has changed.
    fn admit(&self, join: &Join, filter: &str) -> Result<(), Refusal> {
        let is_running = self.members.values().any(|member| member.instance == join.instance);
        self.filter.as_ref().filter(|_| !is_running).map_or(Ok(()), |stored| stored.admit(&join.group, filter))
    }

    /// Of the members that read the partition's topic, the one with the fewest partitions in `load`. The current owner
    /// wins a tie, which saves a move.
    fn least_loaded_reader(&self, partition_key: &TopicPartition, load: &BTreeMap<u64, usize>) -> Option<u64> {
        let owner = self.held.get(partition_key).map(|&(owner, _claim)| owner);
        let mut best = None;
        let mut fewest = usize::MAX;
        for (&member, &count) in load {
            let is_better = count < fewest || (count == fewest && owner == Some(member));
            if is_better && self.reads(member, partition_key) {
                best = Some(member);
                fewest = count;
            }
        }
        best
    }

    /// Gives the partitions without an owner to their targets.
    pub(super) fn grant(&mut self) {
        for (partition_key, &member) in &self.targets {
            if !self.held.contains_key(partition_key) && !self.pending.contains_key(partition_key) {
                self.claims += 1;
                self.held.insert(partition_key.clone(), (member, self.claims));
            }
        }
    }

    /// The partitions that a member owns: those that it keeps, and those that it must release to another target.
    pub(super) fn assignment(&self, member: u64, topics: &BTreeMap<String, Topic>) -> Assignment {
        let mut partitions = Vec::new();
        let mut to_release = Vec::new();
        let waits_for_filter = self.waits_for_filter(member);
        for (partition_key, &(owner, claim_number)) in &self.held {
            if owner != member {
                continue;
            }
            let target = self.targets.get(partition_key).copied();
            if target.is_none() && !waits_for_filter {
                continue;
            }

            let (topic_name, partition) = partition_key;
            let topic_id = topics.get(topic_name).map(|topic| topic.id.clone()).unwrap_or_default();
            let claim = Claim { topic_id, partition: *partition, claim: claim_number };
            if target == Some(member) {
                let committed = self.committed.get(partition_key).cloned();
                partitions.push(Assigned { claim: Some(claim), topic: topic_name.clone(), committed });
            } else {
                to_release.push(claim);
            }
        }
        Assignment { generation: self.generation, partitions, to_release, waits_for_filter }
    }
}

fn canonical_filter(text: &str) -> Result<String, Refusal> {
    canonical(text).map_err(|error| Refusal::new(Reason::InvalidArgument, error.to_string()))
}

impl State {
    fn partition_keys(&self, group: &str) -> BTreeSet<TopicPartition> {
        let members = self.coordinator.groups.get(group).into_iter().flat_map(|group| group.members.values());
        let topics: BTreeSet<_> = members.flat_map(|member| member.topics.clone()).collect();
        let partitions = |topic: String| {
            let count = self.topics.get(&topic).map_or(0, |topic| topic.partitions.len() as u32);
            (0..count).map(move |partition| (topic.clone(), partition))
        };
        topics.into_iter().flat_map(partitions).collect()
    }

    pub(crate) fn rebalance(&mut self, group: &str) {
        let partition_keys = self.partition_keys(group);
        self.group(group).rebalance(group, &partition_keys);
    }

    pub(crate) fn group(&mut self, group: &str) -> &mut Group {
        self.coordinator.groups.entry(group.to_owned()).or_default()
    }

    /// Removes members from a group, as if their sessions had expired.
    pub(crate) fn expel(&mut self, group: &str, members: &[u64]) {
        self.group(group).members.retain(|id, _| !members.contains(id));
        self.rebalance(group);
    }

    /// Returns the partition of a claim, if the claim is valid.
    pub(super) fn claimed_partition(&self, group: &str, member: u64, claim: &Claim) -> Option<TopicPartition> {
        let partition_key = (self.name_of(&claim.topic_id)?.clone(), claim.partition);
        let held = self.coordinator.groups.get(group)?.held.get(&partition_key)?;
        (*held == (member, claim.claim)).then_some(partition_key)
    }

    /// Adds a member or resumes a known one, and returns the member's id. A new instance of a known member fences the
    /// previous instance and ends its claims.
    pub(super) fn join(&mut self, join: &Join) -> Result<u64, Refusal> {
        if let Some(reason) = self.coordinator.closed {
            self.coordinator.refusals += 1;
            return Err(Refusal::new(reason, "scripted"));
        }

        let is_group = self.coordinator.groups.contains_key(&join.group);
        if !is_group && self.queues.get(&join.group).is_some_and(|queue| queue.has_settings()) {
            let message = format!("group '{}' has a queue's settings: join it as a worker", join.group);
            return Err(Refusal::new(Reason::GroupActive, message));
        }
        if self.queues.get(&join.group).is_some_and(|queue| queue.is_used()) {
            return Err(unsupported("a group with the name of a queue"));
        }

        let session_timeout = self.session_timeout(join);
        let selection = TopicSelection::parse(&join.topics)?;
        let filter = canonical_filter(join.filter.as_deref().unwrap_or_default())?;
        if let Some(group) = self.coordinator.groups.get(&join.group) {
            group.admit(join, &filter)?;
        }
        let topics = self.subscribe(&join.group, &selection, join.member_id > 0);
        let named = !join.member_name.is_empty();
        let group = self.group(&join.group);
        group.filter.get_or_insert_with(|| StoredFilter::new(filter.clone()));
        let known = group
            .members
            .iter_mut()
            .find(|(id, member)| **id == join.member_id || (named && member.name == join.member_name));
        if let Some((&id, member)) = known {
            let replaced = join.member_id > 0 && id != join.member_id;
            if replaced || member.fenced.contains(&join.instance) {
                return Err(Refusal::new(Reason::FencedMember, "another instance took over"));
            }

            member.streams += 1;
            member.session_timeout = session_timeout;
            if member.instance != join.instance {
                member.selection = selection;
                member.topics = topics;
                member.filter = filter;
                let former = std::mem::replace(&mut member.instance, join.instance.clone());
                member.fenced.insert(former);
                group.held.retain(|_, (holder, _)| *holder != id);
                self.rebalance(&join.group);
            }

            return Ok(id);
        }

        if join.member_id > 0 {
            return Err(Refusal::new(Reason::UnknownMember, "join again"));
        }

        self.coordinator.next_member += 1;
        let id = self.coordinator.next_member;
        let member = Member {
            name: join.member_name.clone(),
            instance: join.instance.clone(),
            selection,
            topics,
            filter,
            fenced: BTreeSet::new(),
            session_timeout,
            heard_at: Instant::now(),
            streams: 1,
        };

        self.group(&join.group).members.insert(id, member);
        self.rebalance(&join.group);
        Ok(id)
    }

    pub(super) fn set_filter(&mut self, name: &str, text: &str) -> Result<(), Refusal> {
        if self.queues.get(name).is_some_and(|queue| queue.is_used()) {
            return Err(unsupported("a filter for a queue"));
        }

        let filter = canonical_filter(text)?;
        self.group(name).filter.get_or_insert_with(|| StoredFilter::new(filter.clone())).change(filter);
        self.rebalance(name);
        Ok(())
    }

    pub(super) fn session_timeout(&self, join: &Join) -> Duration {
        Duration::from_millis(match join.session_timeout_ms {
            0 => self.coordinator.session_timeout_ms,
            asked => asked.clamp(limits::SESSION_TIMEOUT_MS_MIN, limits::SESSION_TIMEOUT_MS_MAX),
        })
    }

    pub(super) fn describe_group(&self, name: &str) -> Result<v1::DescribeGroupResponse, Refusal> {
        let unknown = || Refusal::new(Reason::UnknownGroup, format!("there is no group {name:?}"));
        if let Some(queue) = self.queues.get(name).filter(|queue| queue.is_used() || queue.has_begun) {
            let commits = queue.partitions.iter().map(|(key, leases)| (key, Some(leases.committed())));
            let partitions = commits.filter_map(|(key, committed)| self.describe_partition(key, committed)).collect();
            let leader = self.coordinator.node;
            return Ok(v1::DescribeGroupResponse {
                group: name.to_owned(),
                leader,
                partitions,
                is_queue: true,
                ..Default::default()
            });
        }

        let group = self.coordinator.groups.get(name).ok_or_else(unknown)?;
        let members = group.members.iter().map(|(&member_id, member)| describe_group_response::Member {
            member_id,
            member_name: member.name.clone(),
            topics: member.topics.clone(),
            session_timeout_ms: member.session_timeout.as_millis() as u64,
            silent_ms: if member.streams == 0 { member.heard_at.elapsed().as_millis() as u64 } else { 0 },
        });

        let partition_keys: BTreeSet<_> =
            group.targets.keys().chain(group.held.keys()).chain(group.committed.keys()).collect();
        let partitions = partition_keys.into_iter().filter_map(|partition_key| {
            let described = self.describe_partition(partition_key, group.committed.get(partition_key).cloned())?;
            let (member_id, claim) = group.held.get(partition_key).copied().unwrap_or_default();
            Some(describe_group_response::Partition { member_id, claim, ..described })
        });

        Ok(v1::DescribeGroupResponse {
            can_rewind: false,
            patterns: Vec::new(),
            is_queue: false,
            filter: group.filter.as_ref().map(|stored| describe_group_response::Filter {
                expression: Some(stored.current.clone()),
                waiting_members: group.members.keys().copied().filter(|id| group.waits_for_filter(*id)).collect(),
                unchecked_members: Vec::new(),
            }),
            group: name.to_owned(),
            shard: 0,
            leader: self.coordinator.node,
            generation: group.generation,
            members: members.collect(),
            partitions: partitions.collect(),
        })
    }

    pub(super) fn has_reader(&self, group: &str, topic: &str) -> bool {
        let members = self.coordinator.groups.get(group).into_iter().flat_map(|group| group.members.values());
        let workers = self.queues.get(group).into_iter().flat_map(|queue| queue.workers.values());
        let of_workers = workers.flat_map(|worker| &worker.described.topics);
        members.flat_map(|member| &member.topics).chain(of_workers).any(|read| read == topic)
    }

    fn describe_partition(
        &self,
        (name, partition): &TopicPartition,
        committed: Option<Committed>,
    ) -> Option<describe_group_response::Partition> {
        let topic = self.topics.get(name)?;
        let log = &topic.partitions.get(*partition as usize)?.log;
        let has_timers = topic.key_index && topic.compacted;
        Some(describe_group_response::Partition {
            topic_id: topic.id.clone(),
            topic: name.clone(),
            partition: *partition,
            log_start: Some(log.start),
            high_watermark: Some(log.end()),
            delayed: log.count_delayed(&committed.clone().unwrap_or_default(), has_timers, self.time_ms()),
            committed,
            ..Default::default()
        })
    }

    /// Commits one partition's offset, unless a later commit has overtaken this one. Only this crate's client can
    /// connect, so the assertions check the client's own rules.
    pub(super) fn commit(
        &mut self,
        group: &str,
        member: u64,
        number: u64,
        entry: v1::commit_request::Entry,
    ) -> Option<Refusal> {
        assert!(number > 0, "a member numbers its commits");
        let claim = entry.claim?;
        let committed = entry.committed?;
        let Some(partition_key) = self.claimed_partition(group, member, &claim) else {
            return Some(Refusal::new(Reason::StaleClaim, "another member owns the partition"));
        };

        if self.coordinator.full.contains(&partition_key.1) {
            self.coordinator.refusals += 1;
            return Some(Refusal::new(Reason::LimitReached, "the shard is full"));
        }

        let group = self.group(group);
        if let Some(&(last_claim, last_number)) = group.numbers.get(&partition_key)
            && last_claim == claim.claim
            && last_number >= number
        {
            return None;
        }

        let last = group.numbers.insert(partition_key.clone(), (claim.claim, number));
        let is_new_claim = last.is_none_or(|(last_claim, _)| last_claim != claim.claim);
        let former = group.committed.insert(partition_key, committed.clone());
        let back = former.is_some_and(|former| former.offset > committed.offset);
        // Only a stored offset moves a partition back, and such a member tags its commits.
        let has_stored_offset = committed.state.windows(8).any(|bytes| bytes == b"external");
        assert!(!back || (is_new_claim && has_stored_offset), "a commit goes back");
        assert!(committed.state.len() <= limits::COMMIT_STATE_BYTES_MAX);
        None
    }
}
