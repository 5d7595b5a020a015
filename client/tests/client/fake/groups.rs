//! The fake cluster's consumer groups: one coordinator for all groups, with the broker's rules for claims. Members
//! expire only when a test expels them.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use busbar_client::{Reason, Refusal};
use busbar_proto::{
    NodeId,
    v1::{
        self, Claim, Committed,
        groups_server::Groups,
        member_request::{Action, Join},
        member_response::{Alive, Assigned, Assignment, Event, Joined},
    },
};
use bytes::Bytes;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status, Streaming};

use super::{
    Shared, State,
    service::{Responses, Service},
};

type TopicPartition = (String, u32);

pub(crate) struct Coordinator {
    pub(crate) node: u64,
    pub(crate) groups: BTreeMap<String, Group>,
    next_member: u64,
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
    generation: u64,
    claims: u64,
    pub(crate) members: BTreeMap<u64, Member>,
    /// Each partition's owner and claim.
    pub(crate) held: BTreeMap<TopicPartition, (u64, u64)>,
    targets: BTreeMap<TopicPartition, u64>,
    pub(crate) committed: BTreeMap<TopicPartition, Committed>,
    /// The claim and the commit number of each partition's last commit.
    numbers: BTreeMap<TopicPartition, (u64, u64)>,
}

pub(crate) struct Member {
    name: String,
    instance: Bytes,
    topics: Vec<String>,
    fenced: BTreeSet<Bytes>,
}

impl Group {
    /// Balances the partition counts to within one, and moves as few partitions as possible.
    fn rebalance(&mut self, partition_keys: &BTreeSet<TopicPartition>) {
        self.generation += 1;
        self.held.retain(|partition_key, (member, _)| {
            partition_keys.contains(partition_key) && self.members.contains_key(member)
        });
        let quota = partition_keys.len().div_ceil(self.members.len().max(1));
        let mut load: BTreeMap<u64, usize> = self.members.keys().map(|&member| (member, 0)).collect();
        let mut targets = BTreeMap::new();
        for (partition_key, (member, _)) in &self.held {
            let count = load.get_mut(member).expect("a member");
            if *count < quota {
                *count += 1;
                targets.insert(partition_key.clone(), *member);
            }
        }
        for partition_key in partition_keys {
            if !targets.contains_key(partition_key) {
                let Some((&member, _)) = load.iter().min_by_key(|(_, count)| **count) else { break };
                *load.get_mut(&member).expect("a member") += 1;
                targets.insert(partition_key.clone(), member);
            }
        }
        self.targets = targets;
        for (partition_key, &member) in &self.targets {
            if !self.held.contains_key(partition_key) {
                self.claims += 1;
                self.held.insert(partition_key.clone(), (member, self.claims));
            }
        }
    }

    fn assignment(&self, member: u64, topic_id: impl Fn(&str) -> Bytes) -> Assignment {
        let of_member = self.held.iter().filter(|(partition_key, (holder, _))| {
            *holder == member && self.targets.get(*partition_key) == Some(&member)
        });
        let assigned = |(partition_key, (_, claim)): (&TopicPartition, &(u64, u64))| Assigned {
            claim: Some(Claim { topic_id: topic_id(&partition_key.0), partition: partition_key.1, claim: *claim }),
            topic: partition_key.0.clone(),
            committed: self.committed.get(partition_key).cloned(),
        };
        let owed = self.held.iter().filter(|(partition_key, (holder, _))| {
            *holder == member && self.targets.get(*partition_key).is_some_and(|target| *target != member)
        });
        let claim = |(partition_key, (_, claim)): (&TopicPartition, &(u64, u64))| Claim {
            topic_id: topic_id(&partition_key.0),
            partition: partition_key.1,
            claim: *claim,
        };
        let to_release = owed.map(claim).collect();
        Assignment { generation: self.generation, partitions: of_member.map(assigned).collect(), to_release }
    }

    /// Gives a partition to its owner under a new claim, and reassigns it before the owner learns of that. Returns the
    /// new claim.
    pub(crate) fn assign_and_withdraw(&mut self, partition_key: &TopicPartition) -> u64 {
        self.generation += 1;
        self.claims += 1;
        let (holder, claim) = self.held.get_mut(partition_key).expect("held");
        *claim = self.claims;
        let other = self.members.keys().copied().find(|member| member != holder).expect("another member");
        self.targets.insert(partition_key.clone(), other);
        self.claims
    }
}

impl State {
    fn partition_keys(&self, group: &str) -> BTreeSet<TopicPartition> {
        let members = self.coordinator.groups[group].members.values();
        let topics: BTreeSet<_> = members.flat_map(|member| member.topics.clone()).collect();
        let partitions = |topic: String| {
            let count = self.topics.get(&topic).map_or(0, |topic| topic.partitions.len() as u32);
            (0..count).map(move |partition| (topic.clone(), partition))
        };
        topics.into_iter().flat_map(partitions).collect()
    }

    pub(crate) fn rebalance(&mut self, group: &str) {
        let partition_keys = self.partition_keys(group);
        self.group(group).rebalance(&partition_keys);
    }

    pub(crate) fn group(&mut self, group: &str) -> &mut Group {
        self.coordinator.groups.entry(group.to_owned()).or_default()
    }

    /// Removes members from a group, as if their sessions had expired.
    pub(crate) fn expel(&mut self, group: &str, members: &[u64]) {
        self.group(group).members.retain(|id, _| !members.contains(id));
        self.rebalance(group);
    }

    /// Expires the only member, and lets another instance take its name before it can rejoin.
    pub(crate) fn replace_member(&mut self, group: &str) {
        self.coordinator.next_member += 1;
        let id = self.coordinator.next_member;
        let members = &mut self.group(group).members;
        let (_, gone) = members.pop_first().expect("a member");
        members.insert(id, Member { instance: Bytes::from_static(b"another"), fenced: BTreeSet::new(), ..gone });
        self.rebalance(group);
    }

    /// Returns the partition of a claim, if the claim is valid.
    fn claimed_partition(&self, group: &str, member: u64, claim: &Claim) -> Option<TopicPartition> {
        let (name, _) = self.topics.iter().find(|(_, topic)| topic.id[..] == claim.topic_id[..])?;
        let partition_key = (name.clone(), claim.partition);
        let held = self.coordinator.groups.get(group)?.held.get(&partition_key)?;
        (*held == (member, claim.claim)).then_some(partition_key)
    }

    fn join(&mut self, join: &Join) -> Result<u64, Refusal> {
        if let Some(reason) = self.coordinator.closed {
            self.coordinator.refusals += 1;
            return Err(Refusal::new(reason, "scripted"));
        }
        let named = !join.member_name.is_empty();
        let group = self.group(&join.group);
        let known = group
            .members
            .iter_mut()
            .find(|(id, member)| **id == join.member_id || (named && member.name == join.member_name));
        if let Some((&id, member)) = known {
            let replaced = join.member_id > 0 && id != join.member_id;
            if replaced || member.fenced.contains(&join.instance) {
                return Err(Refusal::new(Reason::FencedMember, "another instance took over"));
            }
            if member.instance != join.instance {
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
        let (name, instance) = (join.member_name.clone(), join.instance.clone());
        let member = Member { name, instance, topics: join.topics.clone(), fenced: BTreeSet::new() };
        self.group(&join.group).members.insert(id, member);
        self.rebalance(&join.group);
        Ok(id)
    }

    fn commit(&mut self, group: &str, member: u64, number: u64, entry: v1::commit_request::Entry) -> Option<Refusal> {
        assert!(number > 0, "a member numbers its commits");
        let (claim, committed) = (entry.claim?, entry.committed?);
        let Some(partition_key) = self.claimed_partition(group, member, &claim) else {
            return Some(Refusal::new(Reason::StaleClaim, "another member owns the partition"));
        };
        if self.coordinator.full.contains(&partition_key.1) {
            self.coordinator.refusals += 1;
            return Some(Refusal::new(Reason::LimitReached, "the shard is full"));
        }
        let (group, by) = (self.group(group), (claim.claim, number));
        if group.numbers.get(&partition_key).is_some_and(|last| last.0 == by.0 && last.1 >= by.1) {
            return None;
        }
        group.numbers.insert(partition_key.clone(), by);
        let former = group.committed.insert(partition_key, committed.clone());
        let back = former.is_some_and(|former| former.offset > committed.offset);
        assert!(!back, "a commit goes back");
        assert!(committed.state.len() <= 64 << 10);
        None
    }
}

/// The next message of a member's stream.
enum StreamEvent {
    Assignment(Assignment),
    Over(Refusal),
}

/// The state of one member's stream after its join.
struct MemberSession {
    node: u64,
    group: String,
    member: u64,
    instance: Bytes,
    last_sent: Option<Assignment>,
}

impl MemberSession {
    fn stream_event(&self, state: &mut State) -> Option<StreamEvent> {
        if state.coordinator.node != self.node {
            let leader = Some(NodeId::new(state.coordinator.node)).filter(|leader| leader.get() > 0);
            return Some(StreamEvent::Over(Refusal::new(Reason::NotLeader, "not here").led_by(leader)));
        }
        let topics: BTreeMap<_, _> = state.topics.iter().map(|(name, topic)| (name.clone(), topic.id)).collect();
        let group = state.group(&self.group);
        match group.members.get(&self.member) {
            None => return Some(StreamEvent::Over(Refusal::new(Reason::UnknownMember, "expired"))),
            Some(member) if member.instance != self.instance => {
                return Some(StreamEvent::Over(Refusal::new(Reason::FencedMember, "another instance took over")));
            }
            Some(_) => {}
        }
        let now = group.assignment(self.member, |name| Bytes::copy_from_slice(&topics[name]));
        (self.last_sent.as_ref() != Some(&now)).then_some(StreamEvent::Assignment(now))
    }
}

type Events = mpsc::Sender<Result<v1::MemberResponse, Status>>;

async fn send(events: &Events, event: Event) {
    events.send(Ok(v1::MemberResponse { event: Some(event) })).await.ok();
}

async fn serve(node: u64, shared: Arc<Shared>, mut requests: Streaming<v1::MemberRequest>, events: Events) {
    let Ok(Some(v1::MemberRequest { action: Some(Action::Join(join)) })) = requests.message().await else { return };
    let joined = {
        let mut state = shared.state.lock();
        match state.coordinator.node == node {
            true => state.join(&join),
            false => {
                let leader = Some(NodeId::new(state.coordinator.node)).filter(|leader| leader.get() > 0);
                Err(Refusal::new(Reason::NotLeader, "not here").led_by(leader))
            }
        }
    };
    shared.changed();
    let member = match joined {
        Ok(member) => member,
        Err(refusal) => return send(&events, Event::Ended(refusal.to_wire())).await,
    };
    let (session_timeout_ms, time_ms) = {
        let state = shared.state.lock();
        (state.coordinator.session_timeout_ms, state.time_ms())
    };
    let joined = Joined { member_id: member, session_timeout_ms, heartbeat_interval_ms: 100, time_ms };
    send(&events, Event::Joined(joined)).await;
    let mut session = MemberSession { node, group: join.group, member, instance: join.instance, last_sent: None };
    let mut unanswered = 0;
    loop {
        tokio::select! {
            stream_event = shared.until(|state| session.stream_event(state)) => match stream_event {
                StreamEvent::Over(refusal) => return send(&events, Event::Ended(refusal.to_wire())).await,
                StreamEvent::Assignment(assignment) => {
                    session.last_sent = Some(assignment.clone());
                    send(&events, Event::Assignment(assignment)).await;
                }
            },
            request = requests.message() => {
                let Ok(Some(v1::MemberRequest { action: Some(action) })) = request else { return };
                match action {
                    Action::Join(_) => panic!("a second join"),
                    Action::Heartbeat(_) => {
                        unanswered += 1;
                        let time_ms = shared.state.lock().time_ms();
                        while unanswered > 0 && !shared.state.lock().coordinator.withhold_heartbeats {
                            unanswered -= 1;
                            send(&events, Event::Alive(Alive { time_ms })).await;
                        }
                    }
                    Action::Released(released) => {
                        let mut state = shared.state.lock();
                        let ignored_release = state.coordinator.ignored_release;
                        for claim in released.claims.into_iter().filter(|claim| Some(claim.partition) != ignored_release) {
                            if let Some(partition_key) = state.claimed_partition(&session.group, member, &claim) {
                                state.group(&session.group).held.remove(&partition_key);
                            }
                        }
                        state.rebalance(&session.group);
                    }
                    Action::Leave(_) => {
                        shared.state.lock().expel(&session.group, &[member]);
                        shared.changed();
                        return;
                    }
                }
                shared.changed();
            }
        }
    }
}

#[tonic::async_trait]
impl Groups for Service {
    type MemberStream = Responses<v1::MemberResponse>;

    async fn find_group(&self, _: Request<v1::FindGroupRequest>) -> Result<Response<v1::FindGroupResponse>, Status> {
        let leader = self.shared.state.lock().coordinator.node;
        Ok(Response::new(v1::FindGroupResponse { shard: 0, leader, epoch: 1 }))
    }

    async fn member(
        &self,
        request: Request<Streaming<v1::MemberRequest>>,
    ) -> Result<Response<Self::MemberStream>, Status> {
        let (events, stream) = mpsc::channel(64);
        tokio::spawn(serve(self.node, self.shared.clone(), request.into_inner(), events));
        Ok(Response::new(Box::pin(ReceiverStream::new(stream))))
    }

    async fn commit(&self, request: Request<v1::CommitRequest>) -> Result<Response<v1::CommitResponse>, Status> {
        let v1::CommitRequest { group, member_id, entries, number } = request.into_inner();
        let mut state = self.shared.state.lock();
        if state.coordinator.node != self.node {
            return Err(Refusal::new(Reason::NotLeader, "not here").into());
        }
        if let Some(reason) = state.coordinator.refuse_with {
            return Err(Refusal::new(reason, "scripted").into());
        }
        if !state.group(&group).members.contains_key(&member_id) {
            return Err(Refusal::new(Reason::UnknownMember, "join again").into());
        }
        state.coordinator.commits += 1;
        let result = |entry| {
            let refusal = state.commit(&group, member_id, number, entry);
            v1::commit_response::Result { error: refusal.map(|refusal| refusal.to_wire()) }
        };
        let results = entries.into_iter().map(result).collect();
        drop(state);
        self.shared.changed();
        Ok(Response::new(v1::CommitResponse { results }))
    }

    async fn list_groups(&self, _: Request<v1::ListGroupsRequest>) -> Result<Response<v1::ListGroupsResponse>, Status> {
        Err(Status::unimplemented("not here"))
    }

    async fn describe_group(
        &self,
        _: Request<v1::DescribeGroupRequest>,
    ) -> Result<Response<v1::DescribeGroupResponse>, Status> {
        Err(Status::unimplemented("not here"))
    }

    async fn reset_group(&self, _: Request<v1::ResetGroupRequest>) -> Result<Response<v1::ResetGroupResponse>, Status> {
        Err(Status::unimplemented("not here"))
    }

    async fn delete_group(
        &self,
        _: Request<v1::DeleteGroupRequest>,
    ) -> Result<Response<v1::DeleteGroupResponse>, Status> {
        Err(Status::unimplemented("not here"))
    }
}
