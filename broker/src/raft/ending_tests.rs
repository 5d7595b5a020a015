//! A group whose core has ended, and the same group started again in the same process: what was written before is still there,
//! and the log engine has gone on.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::Path,
    sync::Arc,
    time::Duration,
};

use busbar_machine::partition::{EntryHead, PartitionMachine};
use busbar_proto::{
    GroupId, LogIndex, NodeId, Offset,
    peer::{append_reply, frame::Body},
};
use busbar_storage::{Entry, GroupLog, LogEngine, LogOptions, Position, Threading, Vote, sim::SimVfs};
use bytes::Bytes;
use openraft::{EntryPayload, Membership, entry::RaftEntry as _, impls::EmptyNode, raft::AppendEntriesRequest};

use super::{
    Group, GroupOptions, Proposal, ProposeError, RaftTiming, Registry,
    adapter::convert,
    network::{AddressBook, Identity, Links, append_stream::append_stream},
    recovery::rebuild::StoredGroup,
    types::{LogId, RaftEntry, RaftVote, TypeConfig},
};
use crate::{
    env::{Tasks, Tcp, state::brittle::FaultyState},
    util::channel::channel,
};

pub(super) const NODE: NodeId = NodeId::new(1);

pub(super) struct World {
    pub(super) engine: LogEngine,
    store: Arc<FaultyState>,
    tasks: Tasks,
    lazy: bool,
}

impl World {
    pub(super) fn new(drive: Threading) -> Self {
        let options = LogOptions { file_bytes: 1 << 20, drive, ..LogOptions::default() };
        let (engine, _) = LogEngine::open(Arc::new(SimVfs::new()), Path::new("/log"), options).unwrap();
        Self { engine, store: Arc::default(), tasks: Tasks::new(), lazy: false }
    }

    pub(super) fn log(&self) -> GroupLog {
        self.engine.group(busbar_storage::GroupId(7)).unwrap()
    }

    pub(super) async fn start(&self) -> Group<PartitionMachine> {
        let identity = Arc::new(Identity::new("test".into(), String::new(), NODE));
        let (addresses, deadline) = (Arc::new(AddressBook::default()), Duration::from_secs(1));
        let options = GroupOptions {
            id: GroupId::new(7),
            node: NODE,
            log: self.log(),
            store: self.store.clone(),
            links: Arc::new(Links::new(identity, addresses, Arc::new(Tcp), self.tasks.child(), deadline)),
            registry: Arc::new(Registry::default()),
            timing: RaftTiming { heartbeat_ms: 20, election_min_ms: 100, election_max_ms: 200 },
            tasks: self.tasks.child(),
            lazy: self.lazy,
        };
        Group::start(options, PartitionMachine::new()).await.unwrap()
    }

    pub(super) async fn end(self, group: Group<PartitionMachine>) {
        group.stop().await;
        self.tasks.shutdown(Duration::from_secs(5)).await;
        self.engine.close();
    }
}

pub(super) async fn leads(group: &Group<PartitionMachine>) {
    let mut leadership = group.watch_leadership();
    while !leadership.current().is_self {
        assert!(leadership.changed().await);
    }
}

fn proposal() -> Proposal {
    let payload = EntryHead::Trim { log_start: Offset::new(0) }.encode();
    Proposal { mark: 0, time_ms: 0, head_len: payload.len() as u32, payload }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_core_that_has_ended_leads_nothing_and_its_group_goes_on_when_it_is_started_again() {
    let world = World::new(Threading::Threads);
    let group = world.start().await;
    group.initialize([NODE]).await.unwrap();
    leads(&group).await;
    group.propose(proposal()).await.unwrap();
    assert_eq!(group.failure(), None);
    let last = group.progress().last;

    world.store.fail_once();
    assert!(!group.reads_checkpoint().await);
    while group.failure().is_none() {
        tokio::task::yield_now().await;
    }
    let leadership = group.leadership();
    assert!(!leadership.is_self && leadership.leader.is_none(), "{leadership:?}");
    assert!(group.pulse.quiet().is_none(), "it would put its followers to sleep");
    assert!(matches!(group.propose(proposal()).await, Err(ProposeError::Stopped(_))));
    group.stop().await;
    assert!(group.failure().is_some(), "that it was stopped afterwards is not why");

    let group = world.start().await;
    leads(&group).await;
    assert!(group.progress().last >= last, "nothing is lost");
    group.propose(proposal()).await.unwrap();
    group.stop().await;
    assert_eq!(group.failure(), None, "it was stopped");
    world.end(group).await;
}

/// Another founder has got its vote, and was lost before it could send the group's first entry.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn who_has_voted_for_a_lost_founder_founds_the_group() {
    let world = World::new(Threading::Threads);
    let stored = StoredGroup { id: GroupId::new(7), log: world.log(), store: world.store.clone() };
    stored.found(&[NODE]).unwrap();
    assert_eq!(world.log().state().last, None, "without a vote openraft does it");
    world.log().save_vote(Vote { term: 1, node: 2, committed: false }, Box::new(drop)).unwrap();
    let group = world.start().await;
    group.initialize([NODE]).await.unwrap();
    assert_eq!(group.members_entry(), None, "with one it does not");
    group.stop().await;
    for _ in 0..2 {
        stored.found(&[NODE]).unwrap();
        assert_eq!(world.log().state().last, Some(Position { term: 0, index: 0 }));
    }
    let group = world.start().await;
    leads(&group).await;
    world.end(group).await;
}

/// openraft would tell the leader that this replica has it.
#[tokio::test]
async fn a_group_starts_only_when_all_of_its_log_is_durable() {
    let world = World::new(Threading::Manual);
    let entry = Entry { term: 1, index: 0, kind: 0, mark: 0, time_ms: 0, head_len: 0, payload: Bytes::new() };
    world.log().save_vote(Vote { term: 1, node: 2, committed: true }, Box::new(drop)).unwrap();
    world.log().append(vec![entry], Box::new(drop)).unwrap();
    let group = {
        let start = world.start();
        tokio::pin!(start);
        let started = tokio::time::timeout(Duration::from_millis(100), &mut start).await;
        assert!(started.is_err(), "the entry is in memory only");
        world.engine.drive();
        start.await
    };
    assert_eq!(world.log().durable_index(), Some(0));
    world.end(group).await;
}

/// What the group has of a leader's entries once it was sent these; `None` when it does not take them.
async fn takes(group: &Group<PartitionMachine>, request: AppendEntriesRequest<TypeConfig>) -> Option<Position> {
    let ((queue, requests), (output, mut answers)) = (channel(1), channel(1));
    assert!(queue.try_send((1, request)).is_ok());
    drop(queue);
    append_stream(group.id(), group.pulse.clone(), requests, output).await;
    match answers.recv().await.and_then(|frame| frame.body) {
        Some(Body::AppendReply(reply)) => match reply.result {
            Some(append_reply::Result::Matched(matched)) => {
                matched.log_id.map(|at| Position { term: at.term, index: at.index })
            }
            Some(append_reply::Result::HigherVote(_)) => None,
            other => panic!("{other:?}"),
        },
        Some(Body::Failed(_)) => None,
        other => panic!("{other:?}"),
    }
}

pub(super) fn blank(term: u64, index: u64) -> RaftEntry {
    RaftEntry::new(convert::log_id(term, index), EntryPayload::Blank)
}

/// The group has entries 0 to 5 of its first leader, and has applied them.
pub(super) async fn follow(group: &Group<PartitionMachine>) {
    let nodes: BTreeMap<u64, EmptyNode> = [1, 2, 3].map(|id| (id, EmptyNode {})).into();
    let membership = Membership::new(vec![BTreeSet::from([1, 2, 3])], nodes).unwrap();
    let mut entries = vec![RaftEntry::new(convert::log_id(1, 0), EntryPayload::Membership(membership))];
    entries.extend((1..=5).map(|index| blank(1, index)));
    let request = AppendEntriesRequest::<TypeConfig> {
        vote: RaftVote::new_committed(1, 2),
        prev_log_id: None,
        entries,
        leader_commit: Some(convert::log_id(1, 5)),
    };
    assert_eq!(takes(group, request).await, Some(Position { term: 1, index: 5 }));
    while group.progress().applied.is_none_or(|at| at.index < LogIndex::new(5)) {
        tokio::task::yield_now().await;
    }
}

/// The two others have lost entries 3 to 5, and elected one of them. So far they have agreed up to there.
fn of_others(leader_commit: LogId) -> AppendEntriesRequest<TypeConfig> {
    AppendEntriesRequest {
        vote: RaftVote::new_committed(2, 3),
        prev_log_id: Some(convert::log_id(1, 2)),
        entries: vec![blank(2, 3), blank(2, 4)],
        leader_commit: Some(leader_commit),
    }
}

/// Segments are never cut: however often it is opened, it has the old entries.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_replica_with_segments_of_what_a_majority_has_lost_begins_anew_once_it_can_be_spared() {
    let world = World { lazy: true, ..World::new(Threading::Threads) };
    let group = world.start().await;
    follow(&group).await;
    // As what has moved into a segment.
    world.log().save_committed(Some(Position { term: 1, index: 5 }));
    assert_eq!(takes(&group, of_others(convert::log_id(1, 2))).await, None);
    assert!(group.failure().is_some() && !group.needs_rebuild(), "it may be the only one with the rest");
    group.stop().await;

    let group = world.start().await;
    assert_eq!(takes(&group, of_others(convert::log_id(2, 3))).await, None);
    assert!(group.failure().is_some() && group.needs_rebuild());
    world.end(group).await;
}

/// openraft takes what is committed for the same everywhere: it would keep the old entries, and acknowledge the new ones that
/// it does not have.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_replica_that_was_spared_gives_up_what_a_majority_has_lost() {
    let world = World { lazy: true, ..World::new(Threading::Threads) };
    let group = world.start().await;
    follow(&group).await;
    group.checkpoint().await;
    while group.checkpoint_from(LogIndex::new(5)).unwrap().is_none() {
        tokio::task::yield_now().await;
    }

    let new = || of_others(convert::log_id(1, 2));
    assert_eq!(takes(&group, new()).await, None);
    assert!(group.failure().is_some(), "it is to be opened again");
    group.stop().await;

    let group = world.start().await;
    assert_eq!(takes(&group, new()).await, Some(Position { term: 2, index: 4 }));
    assert_eq!(world.log().state().last, Some(Position { term: 2, index: 4 }));
    assert_eq!(world.log().term_of(3).await.unwrap(), 2);

    // One that led before them, and was cut off since, has others there, too: but it is the one that is wrong.
    let commit = AppendEntriesRequest::<TypeConfig> {
        vote: RaftVote::new_committed(2, 3),
        prev_log_id: Some(convert::log_id(2, 4)),
        entries: Vec::new(),
        leader_commit: Some(convert::log_id(2, 4)),
    };
    assert_eq!(takes(&group, commit).await, Some(Position { term: 2, index: 4 }));
    while group.progress().applied.is_none_or(|at| at.index < LogIndex::new(4)) {
        tokio::task::yield_now().await;
    }
    let late = AppendEntriesRequest::<TypeConfig> {
        vote: RaftVote::new_committed(1, 2),
        prev_log_id: Some(convert::log_id(1, 2)),
        entries: vec![blank(1, 3), blank(1, 4)],
        leader_commit: None,
    };
    assert_eq!(takes(&group, late).await, None);
    assert_eq!(group.failure(), None);
    world.end(group).await;
}
